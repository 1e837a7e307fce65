"""A doubt says what is in doubt, takes only a result of its type, and asks nobody while AIP retries its effect (E3)."""

import asyncio
import json
import os
import signal
import subprocess
import sys
import time
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner
from warm_python import WARM_PYTHON

import aip
from aip.actors.kill.waiting_work import WaitingWork
from aip.actors.shard.retried_effects import RetriedEffects
from aip.cli.effects import read_result
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import InvalidPayload, UsageError
from aip.redaction import RESOLVED
from aip.runtime.guard.waiting import of_doubt
from aip.runtime.state.doubt import SAYS_CHARS_MAX, Doubt
from aip.runtime.state.effect_record import new_doubt
from aip.runtime.turns.effect_doubts import fit_to_show
from aip.storage.settings import Home
from aip.testing import ScriptedModel, application, tool_call

sys.path.append(APP := str(Path(__file__).parent / "embedded_app"))
from wire_office import PLAN, tries

TEXT = {"type": "string"}


@pytest.fixture(autouse=True)
def fresh_office(monkeypatch):
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
    monkeypatch.setattr("aip.actors.shard.retried_effects.EVERY_S", 0.05)
    tries.clear()


@pytest.fixture
def platform(tmp_path):
    with aip.embed(PLAN, home=tmp_path) as platform:
        yield platform


def until(condition):
    while not (value := condition()):
        time.sleep(0.05)
    return value


def doubts(platform):
    return platform.approvals(all=True, kinds=["doubt"])


def doubt_of(platform, capability, key="a", **arguments):
    message = platform.send(f"office.payer/{key}", arguments, capability)
    until(lambda: platform.message(message)["waits"])
    (row,) = (row for row in doubts(platform) if row["message"] == message)
    return row


def answer_to(platform, row):
    until(lambda: platform.message(row["message"])["state"] == "done")
    return platform.message(row["message"])["answer"]


def typed(platform, *words):
    return CliRunner().invoke(command_line, words, obj=Session(home=platform.home))


def test_a_doubt_shows_the_arguments_of_its_function_and_its_message_also_after_a_cancellation(platform):
    row = doubt_of(platform, "settle", invoice="INV-2", usd=502)
    assert row["arguments"] == {"invoice": "INV-2", "usd": 502, "note": "", "api_key": "[secret]"}
    platform.cancel_message(row["message"])
    until(lambda: platform.message(row["message"])["ended_at"])
    assert [(left["message"], left["arguments"]) for left in doubts(platform)] == [
        (row["message"], row["arguments"])
    ]
    (listed,) = json.loads(typed(platform, "effects", "in-doubt", "-o", "json").stdout)
    assert (listed["message"], listed["arguments"]) == (row["message"], row["arguments"])


def test_an_effect_within_an_approved_call_shows_the_arguments_of_both(platform):
    platform.send("office.payer/a", {"month": "May"}, "batch")
    staff = platform.as_user(8, app="shop", role="approver")
    staff.decide_approval(until(staff.approvals)[0]["id"])
    (row,) = until(staff.effects_in_doubt)
    assert (row["arguments"], row["effect_arguments"]) == ({"month": "May"}, {"invoice": "INV-9", "usd": 90})


def test_a_doubt_shows_no_secret(platform):
    RESOLVED.add("sk-live-77aa88bb", "bank")
    try:
        row = doubt_of(platform, "settle", invoice="INV-2", usd=5, note="sk-live-77aa88bb pg://bo:hunter2@db")
    finally:
        RESOLVED.clear()
    assert row["arguments"]["note"] == "[secret] pg://bo:[secret]@db"
    row = doubt_of(platform, "unlock", key="b", door="north", pin="4711-pin")
    assert row["arguments"]["door"] == "north"
    assert "4711-pin" not in str(row)


def test_a_conversation_shows_its_ids_and_amounts_to_a_resolver_but_not_its_words():
    model = ScriptedModel("writer", tool_call("refund", invoice="A17", reason="Ada has a rash"), "Refunded.")
    with application(model, plan=PLAN) as app:
        turn = app.platform.as_user(7, app="shop").chat.send("Please", agent="office.desk")
        (row,) = until(lambda: doubts(app.platform))
        assert row["arguments"] == {"invoice": "A17", "usd": 210, "note": "[private text of 14 characters]"}
        assert (row["is_private"], row["message"]) == (True, turn["turn"])
        (stored,) = app.platform._doubts()
        assert "rash" not in str(stored)
        assert "A17" not in str(of_doubt(stored, {}, is_mine=False))
        assert "A17" not in str(stored.blanked()) + str(stored.closed())


@pytest.mark.parametrize("said", ["hunter2", "我有皮疹", f"aip-file:{'a' * 64}", "two words"])
def test_a_conversation_shows_no_prompt_prose_or_file(said):
    assert said not in fit_to_show({"body": [{said: said}]}, True, "hunter2")


def test_an_erasure_lists_a_doubt_whose_arguments_name_the_person(platform):
    row = doubt_of(platform, "settle", invoice="INV-2", usd=5, note="for ada@example.org")
    kept = platform.erase("user:ada@example.org", dry_run=True)["kept"]
    assert f"the effect in doubt {row['id']}" in [entry["what"] for entry in kept]


def test_a_long_text_is_cut_with_a_mark_and_leaves_the_amount_in_sight():
    shown = json.loads(fit_to_show({"note": "x" * 9_000, "lines": [*range(5_000)], "usd": 502}, False))
    assert shown["note"].endswith("… [cut from 9,000 characters]")
    assert (shown["lines"][-1], shown["usd"]) == ("… [4,980 more]", 502)
    doubt = new_doubt("1", "payer/a", "k", "wire", 0.0, "y" * 600, says=json.dumps({"note": "x" * 9_000}))
    assert (len(doubt.says), doubt.digest()) == (SAYS_CHARS_MAX, "")
    assert doubt.says.endswith("characters]")
    assert doubt.why.endswith("characters]")


def test_a_request_with_other_arguments_does_not_describe_the_try_in_doubt(platform):
    first = doubt_of(platform, "settle", invoice="INV-2", usd=502)
    platform.cancel_message(first["message"])
    assert doubt_of(platform, "settle", invoice="INV-2", usd=9)["arguments"]["usd"] == 502


def test_happened_needs_a_result_of_the_type_that_the_function_declares(platform):
    row = doubt_of(platform, "settle", invoice="INV-2", usd=210)
    with pytest.raises(UsageError, match="returns a result") as refusal:
        platform.resolve_effect(row["id"], True)
    assert '"string"' in refusal.value.hint
    with pytest.raises(InvalidPayload):
        platform.resolve_effect(row["id"], True, 210)
    assert typed(platform, "effects", "resolve", row["id"], "--happened").exit_code == 2
    done = typed(platform, "effects", "resolve", row["id"], "--happened", "--result", "refunded 210 USD")
    assert (done.exit_code, answer_to(platform, row)) == (0, "refunded 210 USD")

    row = doubt_of(platform, "announce", key="b")
    with pytest.raises(InvalidPayload) as refusal:
        platform.resolve_effect(row["id"], True, "rung")
    assert "leave out" in refusal.value.hint
    platform.resolve_effect(row["id"], True)
    assert answer_to(platform, row) is None


def test_long_numbers_reach_the_work_exactly(platform):
    row = doubt_of(platform, "enter")
    with pytest.raises(InvalidPayload, match="usd"):
        platform.resolve_effect(row["id"], True, {"number": 1})
    result = '{"number": 9007199254740993, "usd": 12345678901234567.89}'
    assert typed(platform, "effects", "resolve", row["id"], "--happened", "--result", result).exit_code == 0
    assert answer_to(platform, row) == "Receipt(number=9007199254740993, usd=Decimal('12345678901234567.89'))"


@pytest.mark.parametrize(
    ("given", "schema", "value"),
    [
        ("refunded 210 USD", None, "refunded 210 USD"),
        ('"paid"', TEXT, "paid"),
        ("1.10", TEXT, "1.10"),
        ("[done]", TEXT, "[done]"),
        ("4711", {"anyOf": [TEXT, {"type": "null"}]}, "4711"),
        ("4711", None, 4711),
        ("0.1", None, 0.1),
        ("NaN", None, "NaN"),
        ("1e999", None, "1e999"),
        ("123456789012345678901234", None, "123456789012345678901234"),
    ],
)
def test_a_typed_result_is_json_or_else_a_text(given, schema, value):
    assert read_result(given, schema) == value


@pytest.fixture
def looks(monkeypatch):
    """Collect the shard's verdicts on whether work has given up an effect."""
    verdicts, is_given_up = [], RetriedEffects._is_given_up

    async def noted(self, doubt):
        verdicts.append(await is_given_up(self, doubt))
        return verdicts[-1]

    monkeypatch.setattr(RetriedEffects, "_is_given_up", noted)
    return verdicts


def warnings_in(caplog):
    return [record for record in caplog.records if record.name == "aip.effects"]


def test_an_idempotent_effect_asks_nobody_until_its_message_has_ended(platform, looks, caplog):
    message = platform.send("office.payer/a", {"invoice": "ada@example.org"}, "dun")
    until(lambda: len(tries) > 1 and looks)
    assert (doubts(platform), warnings_in(caplog), any(looks)) == ([], [], False)
    kept = platform.erase("user:ada@example.org", dry_run=True)["kept"]
    assert any("in doubt" in entry["what"] for entry in kept)
    platform.cancel_message(message)
    (row,) = until(lambda: doubts(platform))
    assert (row["message"], row["arguments"]) == (message, {"invoice": "ada@example.org"})
    assert len(warnings_in(caplog)) == 1


def test_an_idempotent_effect_asks_if_no_try_follows_in_time(platform, monkeypatch):
    monkeypatch.setattr("aip.actors.shard.retried_effects.RETRIED_S_MAX", 0.0)
    message = platform.send("office.payer/a", {"invoice": "INV-1"}, "dun")
    assert until(lambda: doubts(platform))[0]["message"] == message


def test_an_idempotent_effect_of_a_direct_call_asks_at_once(platform):
    with pytest.raises(aip.AIPError):
        platform.call("office.payer/a", "dun", {"invoice": "INV-1"})
    assert [row["arguments"] for row in doubts(platform)] == [{"invoice": "INV-1"}]


def test_a_crash_leaves_the_work_and_the_type_of_an_idempotent_effect_in_the_audit_log(
    tmp_path, caplog, looks
):
    program = f"import sys; sys.path.append({APP!r}); import wire_office; wire_office.dun_and_die({str(tmp_path)!r})"
    died = subprocess.run([WARM_PYTHON, "-c", program], env={**os.environ, "DIES": "1"}, check=False)
    assert died.returncode in (-signal.SIGKILL, 128 + signal.SIGKILL)
    with aip.embed(PLAN, home=tmp_path) as platform:
        until(lambda: tries and looks)
        assert (doubts(platform), warnings_in(caplog)) == ([], [])
        (first, *_) = json.loads(
            typed(platform, "audit", "query", "--kind", "effect.begun", "-o", "json").stdout
        )
        assert (first["detail"]["retried_by"][:2], first["detail"]["gives"]) == ("m-", "string")


def test_one_report_that_asks_a_person_is_enough():
    asking = Doubt("e-1", "payer/a", "k", "wire", 0.0, "lost")
    retried = Doubt("e-2", "payer/a", "k", "wire", 0.0, "lost", is_retried=True)
    assert [
        one.merged(other).is_retried
        for one, other in [(asking, retried), (retried, asking), (retried, retried)]
    ] == [False, False, True]


def test_nobody_is_notified_of_an_effect_that_is_being_retried(monkeypatch, tmp_path):
    listed = [Doubt(f"e-{n}", "payer/a", "k", "wire", 0.0, "lost", is_retried=n == 1) for n in (1, 2)]
    monkeypatch.setattr("aip.actors.kill.waiting_work.all_doubts", AsyncMock(return_value=listed))

    async def notified():
        return [wait.id async for wait in WaitingWork(Mock(site=Mock(home=Home(tmp_path))))._doubts()]

    assert asyncio.run(notified()) == ["e-2"]
