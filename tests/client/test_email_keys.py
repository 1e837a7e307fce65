"""E-mail addresses as keys: their encoding, triggers, and the state that earlier releases have stored under them."""

import sys

import pytest
from address_kit import until
from finding_kit import ADA, write_shop
from hypothesis import given, strategies as st

import aip
from aip.base.ids import check_address, child_key, escaped, key_as_written, served_key
from aip.cli.agents import split_target
from aip.client import local
from aip.runtime.addresses import AddressBook
from aip.runtime.work_filter import AgentPattern

RUN = "r-0123456789abcdefgh"
TYPE = "customer@0123456789ab"
PARTS = st.lists(st.sampled_from([*"aZ0._+-='ü@/", "=40", "=2E"]), min_size=1, max_size=5).map("".join)
EMAILS = st.builds("{}@{}.org".format, PARTS, PARTS)
PLAIN = st.from_regex(r"[A-Za-z0-9][A-Za-z0-9_.:+-]{0,20}", fullmatch=True)


def spellings(key: str) -> list[str]:
    stored = escaped(f"customer/{key}").partition("/")[2]
    return [f"{TYPE}/{stored}", f"shop.{TYPE}/{stored}", f"{TYPE}/{served_key(RUN, 'customer', stored)}"]


@given(EMAILS | PLAIN)
def test_each_address_of_an_agent_gives_its_key_back(key):
    for address in spellings(key):
        assert key_as_written(check_address(address)) == key
        assert escaped(address) == address


@given(EMAILS | PLAIN, EMAILS | PLAIN)
def test_two_keys_share_no_agent_and_no_filter(first, second):
    pattern = AgentPattern.of(f"customer/{first}")
    assert [pattern.fits(address) for address in spellings(second)] == [first == second] * 3
    assert (spellings(first)[2] == spellings(second)[2]) == (first == second)


@given(EMAILS)
def test_the_command_line_finds_the_capability_after_an_email_address(key):
    assert split_target(f"shop.customer/{key}.greet", None) == (f"shop.customer/{key}", "greet")


@pytest.mark.parametrize("key", ["a=41", "a=3Db", "a=40b=41", "=FF=40"])
def test_other_escapes_in_a_key_stay_as_they_were_written(key):
    assert {key_as_written(address) for address in spellings(key)} == {key}


@pytest.mark.parametrize(
    "key", [f"{RUN}.customer.0", child_key(RUN, "customer", 1, "0" * 16), f"{RUN}.customer:ada.1-2"]
)
def test_an_agent_that_its_run_has_named_has_no_key(key):
    assert key_as_written(f"{TYPE}/{key}") == ""


@pytest.mark.parametrize("address", ["https://ada@example.org/hook", "queue/a@b", f"{TYPE}/ada", TYPE])
def test_only_the_keys_of_agents_are_escaped(address):
    assert escaped(address) == address


@pytest.mark.parametrize("name", ["kiosk.customer", "guest"], ids=["service", "standing"])
def test_a_state_under_an_unescaped_address_is_kept_and_a_trigger_reaches_it(tmp_path, monkeypatch, name):
    plan = write_shop(tmp_path / "app", "kiosk")
    with (plan.parent / "kiosk_agents.py").open("a") as code:
        code.write("class Guest(Customer):\n    pass\n")
    with plan.open("a") as text:
        # No service owns a class that its plan has under two other names.
        text.write('  one: {use: "kiosk_agents:Guest"}\n  two: {use: "kiosk_agents:Guest"}\n')
        text.write(
            f'triggers:\n  new: {{cron: "0 0 1 1 *", agent: customer, capability: greet, key: {ADA}}}\n'
        )
    with aip.embed(plan, home=tmp_path / "home") as platform, monkeypatch.context() as earlier:
        earlier.setattr(local, "escaped", str)
        earlier.setattr(AddressBook, "check_key_fits", lambda *_: None)
        assert platform.call(f"{name.rpartition('.')[2]}/{ADA}", "greet") == ADA
    with aip.embed(plan, home=tmp_path / "home") as platform:
        assert platform.call(f"{name}/{ADA}", "count") == 1
        platform.call(f"{name}/{ADA}", "greet")
    with aip.embed(plan, home=tmp_path / "home") as platform:
        assert platform.call(f"{name}/{ADA}", "count") == 2
        id = platform.get(
            platform.broker.trigger("", "kiosk", "new", {"id": "1", "type": "cron", "data": {}})
        )
        assert until(lambda: platform.message(id)["answer"]) == ADA
    sys.modules.pop("kiosk_agents", None)
