"""Work is found by agent and key, person, state and time, on the embedded host."""

import sys
import time

import pytest
from address_kit import until
from finding_kit import ADA, check_keys, printed, typed, write_shop

import aip
import aip.testing
from aip.client.interface import whoami
from aip.errors import Killed, UsageError
from aip.orchestration.stored_runs.transcripts import transcript_reader


@pytest.fixture(scope="module")
def home(tmp_path_factory):
    return tmp_path_factory.mktemp("shop") / "home"


@pytest.fixture(scope="module")
def shop(home):
    """The shop in its second release. Order A17 was placed under the first, and A170 is another order."""
    with aip.embed(write_shop(home.parent / "app", "shop"), home=home) as platform:
        assert platform.call("shop.order/A17", "place", {"customer": ADA}) == "A17"
        platform.call("shop.order/A170", "place", {"customer": "bob"})
        until(lambda: len(platform.messages("done")) == 2)
    sys.modules.pop("shop_agents", None)
    with aip.embed(write_shop(home.parent / "app", "shop", release=2), home=home) as platform:
        for address in ("order/A17", "shop.order/A17"):
            id = platform.send(address, {}, "remind")
            until(lambda id=id: platform.message(id)["state"] == "done")
        # A transcript moves to the front of the list when it is filed, shortly after its work has ended.
        until(lambda: not transcript_reader(platform.home)._table.logs)
        yield platform
    sys.modules.pop("shop_agents", None)


def test_one_command_shows_what_happened_to_an_order_under_all_releases(shop, home):
    rows = printed(home, "agents", "history", "shop.order/A17")
    assert [(row["kind"], row["capability"], row["state"]) for row in rows] == [
        ("transcript", "place", "succeeded"),
        ("message", "greet", "done"),
        ("timer", "remind", "scheduled"),
        *[("message", "remind", "done"), ("transcript", "remind", "succeeded")] * 2,
    ]
    assert len({row["to"] for row in rows if row["kind"] == "transcript"}) == 2
    assert printed(home, "agents", "history", "order/A17") == rows
    assert f"customer/{ADA}.greet" in typed(home, "agents", "history", "shop.order/A17").stdout
    latest = printed(home, "agents", "history", "shop.order/A17", "--limit", "2")
    assert latest == [{**rows[-2], "has_earlier": True}, rows[-1]]
    assert printed(home, "agents", "history", "other.order/A17") == []


def test_both_lists_take_the_same_filters(shop):
    def counts(**filters):
        return len(shop.messages(**filters)), len(shop.transcripts(**filters)["transcripts"])

    release_s = shop.messages(agent="shop.order/A17")[1]["accepted_at"]
    assert counts(agent="shop") == counts() == counts(agent="shop.order")
    assert counts(agent="shop.order/A17") == (4, 3)
    assert counts(agent="shop.order/A17", since_s=release_s) == (2, 2)
    assert counts(agent="shop.order/A17", until_s=release_s - 0.001) == (2, 1)
    assert counts(agent="shop/A170") == (2, 1)
    assert counts(agent=f"customer/{ADA}") == (1, 0)
    assert counts(agent="sho") == counts(person="nobody") == counts(since_s=time.time() + 60) == (0, 0)
    assert len(shop.messages(agent="order/A17", person=whoami().removeprefix("user:"))) >= 2
    (timer,) = shop.messages("scheduled", agent="order/A17")
    assert counts(agent=timer["recipient"]) == (4, 3)


@pytest.mark.parametrize(("group", "id"), [("messages", "message"), ("transcript", "id")])
def test_a_list_that_is_cut_says_how_to_continue(shop, home, group, id):
    words = group, "list", "--agent", "shop.order/A17"
    first = printed(home, *words, "--limit", "2")
    rest = printed(home, *words, "--before", first[-1]["next"])
    assert [row[id] for row in first + rest] == [row[id] for row in printed(home, *words)]
    assert "next" not in rest[-1]
    assert f"--before {first[-1]['next']}" in typed(home, *words, "--limit", "2").stderr


@pytest.mark.parametrize(
    ("wrong", "cause"),
    [
        ({"agent": "order/"}, "key is missing"),
        ({"agent": "/A17"}, "name is missing"),
        ({"before": "x"}, "invalid cursor"),
        ({"since_s": 2.0, "until_s": 1.0}, "not a period"),
        ({"since_s": float("nan")}, "not a period"),
    ],
)
def test_a_wrong_filter_is_refused_with_its_cause(shop, wrong, cause):
    for listing in (shop.messages, shop.transcripts):
        with pytest.raises(UsageError, match=cause) as caught:
            listing(**wrong)
        assert caught.value.hint


def test_an_email_address_is_a_key_wherever_an_address_is_written(shop, home):
    check_keys(shop, "shop")
    assert printed(home, "agents", "call", "shop.customer/o'neil@example.com.greet") == "o'neil@example.com"
    assert "capability is missing" in typed(home, "agents", "call", "shop.customer/eve@example.com").stderr
    until(
        lambda: (
            typed(
                home, "audit", "query", "--agent", "shop.customer/o'neil@example.com", "-o", "ndjson"
            ).stdout
        )
    )
    with pytest.raises(UsageError, match="too long"):
        shop.call(f"shop.customer/{'two words' * 30}", "greet")


def test_the_audit_log_has_the_plain_calls_from_within_the_service(shop, home):
    shop.call("shop.order/B4", "reach", {"key": "cy@example.com"})
    until(lambda: "spell" in str(printed(home, "audit", "query", "--agent", "customer/cy@example.com")))


def test_a_kill_order_names_an_agent_by_its_email_address(shop, home):
    assert typed(home, "kill", "shop.customer/eve@example.com", "--reason", "a test").exit_code == 0
    with pytest.raises(Killed):
        shop.call("customer/eve@example.com", "greet")
    assert shop.call("customer/eve@example.org", "greet") == "eve@example.org"


async def test_an_agent_knows_its_key_in_a_test(tmp_path):
    async with aip.testing.platform(plan=write_shop(tmp_path / "app", "stall")) as platform:
        assert await platform.call("order/A17", "place", customer=ADA) == "A17"
        assert await platform.call(f"customer/{ADA}", "greet") == ADA
        assert await platform.call("order/A17", "reach", key=ADA) == [ADA] * 3
        assert await platform.call("order/A17", "keyless") == ["", ""]
    sys.modules.pop("stall_agents", None)
