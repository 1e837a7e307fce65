"""Failed turns and effects in doubt are reported truthfully to end users, to staff and in the application's log."""

import asyncio
import json
import signal
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path

import pytest
from click.testing import CliRunner
from fastapi import FastAPI
from fastapi.testclient import TestClient
from warm_python import WARM_PYTHON

import aip
from aip.actors.kill.waiting_work import _of_row
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.client import Place, RemotePlatform
from aip.client.end_user_view import for_end_user
from aip.errors import ApprovalNeeded, Denied, InvalidPayload, NotFound, PlatformUnavailable, UsageError
from aip.models.errors import Declined, Garbage
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.checkpoint_records import DoubtRecord
from aip.runtime.state.doubt import Doubt
from aip.runtime.state.doubt_index import DoubtIndex
from aip.runtime.state.open_doubts import Call
from aip.testing import ScriptedModel, application, tool_call

sys.path.append(str(Path(__file__).parent / "embedded_app"))
import refund_desk
from refund_desk import PLAN, paid


@pytest.fixture(autouse=True)
def fresh_bank(monkeypatch):
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
    paid.clear()
    refund_desk.unanswered.clear()
    refund_desk.unanswered.add(2)


def until(condition):
    while not (value := condition()):
        time.sleep(0.05)
    return value


def typed(platform, *words):
    done = CliRunner().invoke(command_line, words, obj=Session(home=platform.home))
    assert done.exit_code == 0, done.output
    return done.stdout


def staff_of(platform, id=8, app="help"):
    return platform.as_user(id, app=app, role="approver")


def ask(app, state="held", person=7):
    turn = app.platform.as_user(person, app="help").chat.send("Please", agent="help.desk")
    until(lambda: app.platform.message(turn["turn"])["state"] == state)
    return turn


def end_of(app, turn):
    return [*app.platform.as_user(7, app="help").chat.events(turn["conversation"], turn["turn"])][-1]


def approve_into_doubt(platform):
    """Approve the oldest request, and return the row of its effect in doubt, once the work waits for that."""
    staff = staff_of(platform)
    staff.decide_approval(until(staff.approvals)[0]["id"])
    return until(lambda: [row for row in staff.effects_in_doubt() if row["message"]])[0]


def notice(row, platform):
    index = DoubtIndex()
    for doubt in platform.get(platform.shard.doubts(with_closed=True)):
        index.put(doubt.id, doubt)
    return _of_row(row, index)


def warnings_in(caplog):
    return [record.getMessage() for record in caplog.records if record.name == "aip.effects"]


@pytest.mark.parametrize(("happened", "payments"), [(True, [2]), (False, [2, 2])])
def test_a_doubt_is_being_checked_until_staff_resolve_it(happened, payments, caplog):
    model = ScriptedModel("writer", tool_call("refund", invoice=2, reason="Ada's rash"), "Refunded.")
    with application(model, plan=PLAN) as app:
        turn, staff = ask(app), staff_of(app.platform)
        row = approve_into_doubt(app.platform)
        error = end_of(app, turn)["error"]
        assert (error["code"], error["retryable"]) == ("effect.in_doubt", False)
        assert "being checked" in error["message"]
        assert "again" not in error["hint"]
        said = app.platform.as_user(7, app="help").chat.conversation(turn["conversation"])["messages"]
        assert "being checked" in end_of(app, turn)["notice"] == said[-1]["notice"]
        assert row["arguments"] == {"invoice": 2, "reason": "Ada's rash"}
        assert staff.approvals(all=True) == []
        (warning,) = warnings_in(caplog)
        assert f"aip effects resolve {row['id']}" in warning
        assert "Ada" not in warning
        assert "help/7" not in warning

        with pytest.raises(InvalidPayload):
            staff.resolve_effect(row["id"], True, 5)
        with pytest.raises(UsageError):
            staff.resolve_effect(row["id"], "false")
        staff.resolve_effect(row["id"], happened, "paid" if happened else None)
        app.wait_for(turn["turn"])
        (shown,) = app.platform.as_user(7, app="help").chat.conversation(turn["conversation"])["turns"]
        assert (shown["answer"], shown["error"], staff.effects_in_doubt()) == ("Refunded.", None, [])
        assert "notice" not in shown
        assert staff.person in typed(
            app.platform, "audit", "query", "--kind", "effect.resolved", "-o", "json"
        )
    assert paid == payments


def test_an_approver_of_another_application_neither_sees_nor_decides_a_request():
    with application(ScriptedModel("writer", tool_call("refund", invoice=2), "Done."), plan=PLAN) as app:
        turn, stranger = ask(app), staff_of(app.platform, 8, "bank")
        (row,) = staff_of(app.platform).approvals()
        assert stranger.approvals() == stranger.approvals(all=True, id=row["id"]) == []
        assert stranger.inbox() == []
        with pytest.raises(NotFound):
            stranger.decide_approval(row["id"])
        deciding = app.platform.broker.decide(*row["id"].split("/"), True, stranger.person, "approver")
        with pytest.raises(Denied):
            app.platform.get(deciding)
        assert app.platform.message(turn["turn"])["state"] == "held"
    assert paid == []


def test_only_other_approvers_of_the_application_see_and_resolve_a_doubt():
    with application(ScriptedModel("writer", tool_call("refund", invoice=2), "Done."), plan=PLAN) as app:
        turn, platform = ask(app), app.platform
        id = approve_into_doubt(platform)["id"]
        for person, refusal in (
            (platform.as_user(7, app="help"), Denied),
            (platform.as_user(9, app="help"), Denied),
            (staff_of(platform, 7), NotFound),
            (staff_of(platform, 8, "bank"), NotFound),
        ):
            assert person.effects_in_doubt() == person.effects_in_doubt(id=id) == []
            with pytest.raises(refusal):
                person.resolve_effect(id, False)

        def resolve(person):
            with suppress(NotFound):
                return staff_of(platform, person).resolve_effect(id, False)

        with ThreadPoolExecutor(4) as threads:
            assert len([*filter(None, threads.map(resolve, range(10, 14)))]) == 1
        app.wait_for(turn["turn"])
    assert paid == [2, 2]


async def test_staff_see_neither_secrets_nor_effects_without_an_approval():
    with application(plan=PLAN) as app:
        app.platform.send("help.till/a", {"pin": "4711"}, "unlock")
        assert "4711" not in json.dumps(approve_into_doubt(app.platform)["arguments"])
        refund_desk.unanswered.add(3)
        with pytest.raises(aip.EffectInDoubt) as raised:
            app.platform.call("help.till/b", "credit", {"invoice": 3})
        async with aip.AsyncPlatform(lazy=True) as platform:
            staff = staff_of(platform)
            (row,) = await staff.effects_in_doubt()
            with pytest.raises(NotFound):
                await staff.resolve_effect(raised.value.details["doubt"], False)
            assert (await staff.resolve_effect(row["id"], True, "paid"))["continues"] == [row["message"]]


@pytest.mark.parametrize(("error", "is_warned"), [(KeyError, True), (aip.EffectFailed, False)])
def test_an_approval_mentions_an_earlier_act_that_has_raised(error, is_warned, monkeypatch):
    def pay_and_raise(invoice):
        raise error("no receipt")

    monkeypatch.setattr(refund_desk, "pay", pay_and_raise)
    with application(plan=PLAN) as app:
        platform, staff = app.platform, staff_of(app.platform)
        first = platform.send("help.till/a", {"invoice": 5}, "refund")
        staff.decide_approval(until(staff.approvals)[0]["id"])
        until(lambda: platform.message(first)["failures"])
        for invoice in (5, 6):
            app.wait_for(platform.send(f"help.till/{invoice}", {"invoice": invoice}, "refund"), "held")
        questions = {row["arguments"]["invoice"]: row["question"] for row in staff.approvals()}
        assert ("has failed after it began" in questions[5]) == is_warned
        assert ("Check first" in questions[6], staff.effects_in_doubt()) == (False, [])


def test_an_approval_mentions_a_doubt_about_the_same_act():
    calls = (tool_call("refund", invoice=invoice) for invoice in (2, 2, 3))
    with application(ScriptedModel("writer", *calls), plan=PLAN) as app:
        platform, staff = app.platform, staff_of(app.platform)
        _, asked_before, other = (ask(app)["turn"] for _ in range(3))
        id = approve_into_doubt(platform)["id"]
        of_till = platform.send("help.till/a", {"invoice": 2, "reason": "none"}, "refund")
        app.wait_for(of_till, "held")

        rows = {row["message"]: row for row in staff.approvals()}
        assert {message: row["doubts"] for message, row in rows.items()} == {
            asked_before: [id],
            other: [],
            of_till: [id],
        }
        assert rows[of_till]["question"].startswith("Check first")
        assert id not in rows[other]["question"]
        assert typed(platform, "approve", "--all").count("Check first") == 2
        assert (
            "Check first"
            in CliRunner()
            .invoke(command_line, ["approve", rows[of_till]["id"]], obj=Session(home=platform.home))
            .stderr
        )
        assert notice(rows[of_till], platform).facts["doubts"] == [id]
        assert id not in json.dumps(platform.as_user(7, app="help").approvals(all=True))


@pytest.mark.parametrize(("happened", "said"), [(True, "WAS CARRIED OUT"), (False, "carried out since")])
def test_the_warning_outlasts_the_resolution_and_a_restart(happened, said, tmp_path):
    def request(till, invoice=2):
        message = platform.send(f"help.till/{till}", {"invoice": invoice}, "refund")
        until(lambda: platform.message(message)["state"] == "held")
        return message

    def check(*warned):
        rows = {row["message"]: row for row in staff_of(platform, 9).approvals() if row["doubts"]}
        assert tuple(rows) == warned
        for row in rows.values():
            assert row["doubts"] == [id]
            for text in (row["question"], notice(row, platform).facts["warning"]):
                assert said in text
                assert staff_of(platform).person in text
                assert " UTC" in text
        assert staff_of(platform).effects_in_doubt() == []

    with aip.embed(PLAN, home=tmp_path) as platform:
        first, second, _ = request("a"), request("b"), request("c", 3)
        id = approve_into_doubt(platform)["id"]
        staff_of(platform).resolve_effect(id, happened, "paid" if happened else None)
        until(lambda: platform.message(first)["state"] == "done")
        check(second)
    with aip.embed(PLAN, home=tmp_path) as platform:
        check(second, request("d"))
        with pytest.raises(NotFound):
            staff_of(platform).resolve_effect(id, False)


def closed_in(table, id, **fields):
    doubt = Doubt(id, "till/a", f"refund:{id}", "refund", 1.0, "", person="user:ada", **fields)
    table.apply(DoubtRecord(doubt))
    table.apply(DoubtRecord(doubt, False))


@pytest.mark.parametrize(
    ("says", "days", "is_warned"),
    [
        ('{"usd": 5.0, "to": "Ada"}', 29, True),
        ('{"usd": 5, "to": "Ada"}', 31, False),
        ('{"usd": 6, "to": "Ada"}', 0, False),
        ("POST to Ada", 2, True),
        ("", 4, False),
    ],
)
def test_a_closed_doubt_keeps_only_digests_and_warns_for_a_limited_time(says, days, is_warned):
    closed_in(table := CheckpointTable(), "e-1", says=says, resolved_at=9.0)
    assert b"ada" not in table.snapshot().lower()
    row = {"kind": "approval", "capability": "refund", "question": "", "since_s": days * 86_400}
    row["arguments"] = {"to": "Ada", "usd": 5}
    closed = CheckpointTable.restore(table.snapshot()).closed_doubts.values()
    assert bool(Call.of(row).repeats(closed)) == is_warned


def test_doubts_that_end_by_themselves_do_not_displace_a_verdict(monkeypatch):
    monkeypatch.setattr("aip.runtime.state.checkpoint.CLOSED_MAX", 2)
    closed_in(table := CheckpointTable(), "e-1", resolved_at=9.0)
    for id in ("e-2", "e-3", "e-4"):
        closed_in(table, id)
    assert list(table.closed_doubts) == ["e-1", "e-4"]


def test_lists_and_warnings_read_every_page_of_doubts(monkeypatch):
    for module in ("clients.shard", "shard.doubts"):
        monkeypatch.setattr(f"aip.actors.{module}.DOUBTS_PAGE_MAX", 2)
    monkeypatch.setattr("aip.runtime.guard.row_index.FOUND_MAX", 2)
    with application(plan=PLAN) as app:
        staff = staff_of(app.platform)
        for till, invoice in enumerate([*[2] * 7, 3]):
            refund_desk.unanswered.add(invoice)
            app.platform.send(f"help.till/{till}", {"invoice": invoice}, "refund")
            staff.decide_approval(until(staff.approvals)[0]["id"])
            until(lambda count=till + 1: len(staff.effects_in_doubt()) == count)
        for invoice in (2, 3):
            app.wait_for(app.platform.send(f"help.till/z{invoice}", {"invoice": invoice}, "refund"), "held")
        of_many, of_newest = staff.approvals()
        assert "2 more are or were in doubt" in of_many["question"]
        assert of_newest["doubts"] == [staff.effects_in_doubt()[-1]["id"]]
        assert len(json.loads(typed(app.platform, "effects", "in-doubt", "-o", "json"))) == 8


def test_an_approval_mentions_a_doubt_under_the_same_key():
    with application(plan=PLAN) as app:
        for till, reason in (("a", "late"), ("b", "too late")):
            with pytest.raises(ApprovalNeeded):
                app.platform.call(
                    f"help.till/{till}", "refund", {"invoice": 2, "reason": reason}, idempotency_key="two"
                )
        id = approve_into_doubt(app.platform)["id"]
        assert staff_of(app.platform).approvals()[0]["doubts"] == [id]


@pytest.mark.parametrize(
    ("rule", "mentioned"),
    [
        pytest.param({"capability": "till.settle"}, [True, False], marks=pytest.mark.nightly),
        ({"capability": "till.transfer", "when": "effect.args.invoice > 0"}, [True, False]),
        # This approval has no arguments to compare.
        pytest.param({"capability": "till.transfer"}, [True, True], marks=pytest.mark.nightly),
    ],
)
def test_the_approvers_of_a_rule_resolve_its_effect(rule, mentioned, tmp_path):
    rules = {"rules": [{"name": "asks", "then": "approval", "approvers": ["role:approver"], **rule}]}
    (tmp_path / "rules.yaml").write_text(json.dumps(rules))
    typed_plan = {**PLAN, "apiVersion": "aip/v3"}
    with application(plan=typed_plan, policy=tmp_path / "rules.yaml") as app:
        staff = staff_of(app.platform)
        typed(app.platform, "project", "grant", "default", "user:mara", "approver")
        for till, invoice in (("a", 2), ("b", 2), ("c", 3)):
            app.wait_for(app.platform.send(f"help.till/{till}", {"invoice": invoice}, "settle"), "held")
        row = approve_into_doubt(app.platform)
        assert [bool(approval["doubts"]) for approval in staff.approvals()] == mentioned
        staff.resolve_effect(row["id"], True, "paid")
        assert app.wait_for(row["message"])["answer"] == "paid"
    assert paid == [2]


@pytest.mark.parametrize("untrusted", [{"untrusted": "allow"}, {}])
def test_the_approvers_of_a_call_resolve_the_request_of_its_connector(untrusted, tmp_path, monkeypatch):
    with socket.create_server(("127.0.0.1", 0)) as bank:
        monkeypatch.setenv("BANK_URL", url := f"http://127.0.0.1:{bank.getsockname()[1]}/wire")
        allowed = {
            "connector": "http",
            "allow": [{"url": url, "methods": ["POST"]}],
            "private": ["127.0.0.1/32"],
        }
        (tmp_path / "effects.yaml").write_text(json.dumps({"connectors": {"bank": allowed}}))
        plan = {
            **PLAN,
            **untrusted,
            "agents": {"till": {"use": refund_desk.Till, "effects": ["bank"]}},
        }
        with aip.embed(plan, home=tmp_path) as platform:
            staff, message = staff_of(platform), platform.send("help.till/a", {"invoice": 2}, "wire")
            staff.decide_approval(until(staff.approvals)[0]["id"])
            with bank.accept()[0] as connection:
                connection.recv(1)
            (row,) = until(staff.effects_in_doubt)
            platform.send("help.till/b", {"invoice": 2}, "wire")
            assert until(staff.approvals)[0]["doubts"] == [row["id"]]
            staff.resolve_effect(row["id"], True, {"status": 200})
            # The first try has read untrusted text, but the record answers its replay without a further approval.
            until(lambda: platform.message(message)["state"] == "done")
            bank.setblocking(False)
            with pytest.raises(BlockingIOError):
                bank.accept()


def test_a_turn_that_is_stopped_in_doubt_invites_no_retry_and_is_not_paid_again():
    with application(ScriptedModel("writer", tool_call("refund", invoice=2)), plan=PLAN) as app:
        turn, staff = ask(app), staff_of(app.platform)
        id = approve_into_doubt(app.platform)["id"]
        app.platform.as_user(7, app="help").chat.stop(turn["conversation"])
        assert "may already have been carried out" in end_of(app, turn)["notice"]
        staff.resolve_effect(id, False)
    assert paid == [2]


def test_a_customer_who_confirms_a_call_is_warned_only_of_their_own_doubt():
    with application(ScriptedModel("writer", *[tool_call("donate", invoice=2)] * 3), plan=PLAN) as app:
        customer, first = app.platform.as_user(7, app="help"), ask(app)
        customer.decide_approval(customer.approvals()[0]["id"])
        until(lambda: end_of(app, first)["error"])
        second, _ = ask(app), ask(app, person=9)
        view = customer.chat.conversation(second["conversation"])
        for shown in (end_of(app, second), view["turns"][0], view["messages"][1]):
            assert shown["interrupts"][0]["question"].count("Check first") == 1
        assert app.platform.as_user(9, app="help").approvals()[0]["doubts"] == []

        app.platform.resolve_effect(app.platform._doubts()[0].id, True, "paid")
        for shown in (end_of(app, second)["interrupts"][0], customer.approvals()[0]):
            assert "a person confirmed" in shown["question"]
        assert app.platform.as_user(9, app="help").approvals()[0]["doubts"] == []


def test_the_mounted_routes_tell_the_customer_and_let_staff_resolve():
    (web := FastAPI()).mount("/aip", aip.routes())
    model = ScriptedModel("writer", tool_call("refund", invoice=2), "Refunded.")
    with application(model, plan=PLAN) as app, TestClient(web, "http://localhost") as browser:
        typed(app.platform, "project", "grant", "default", "chat:help.desk")
        names = ["--for", "user:help", "--role", "user", "--names-users", "--names-approvers", "-o", "json"]
        key = json.loads(typed(app.platform, "project", "key", "default", *names))["key"]
        customer = {"Authorization": f"Bearer {key}", "AIP-User": "7"}
        staff = {**customer, "AIP-User": "8", "AIP-Role": "approver"}
        messages = []

        def say(text):
            messages.append({"role": "user", "content": text})
            body = {"model": "help.desk", "messages": messages}
            answer = browser.post("/aip/openai/v1/chat/completions", json=body, headers=customer).json()
            messages.append(answer["choices"][0]["message"])
            return messages[-1]["content"]

        say("Refund it")
        id = approve_into_doubt(app.platform)["id"]
        assert "being checked" in say("And?")
        assert browser.get("/aip/v1/approvals", headers=staff).json() == []
        assert browser.get("/aip/v1/approvals?kind=doubt", headers=customer).json() == []
        remote = RemotePlatform(Place("http://localhost/aip", key), transport=browser._transport)
        (row,) = staff_of(remote).effects_in_doubt()
        with pytest.raises(NotFound):
            staff_of(remote, 7).resolve_effect(id, False)
        with pytest.raises(Denied):
            remote.as_user(7, app="help").resolve_effect(id, False)
        path, body = f"/aip/v1/effects/{id}/resolve", {"happened": True, "result": "paid"}
        statuses = [
            browser.post(path, json=body, headers=who).status_code for who in (customer, staff, staff)
        ]
        assert statuses == [403, 200, 404]
        assert app.wait_for(row["message"])["answer"] == "Refunded."


def test_a_kill_between_payment_and_record_is_logged_listed_and_paid_once(tmp_path, monkeypatch, caplog):
    monkeypatch.setenv("PAYMENTS", str(tmp_path / "payments"))
    program = f"import refund_desk; refund_desk.call_and_die({str(tmp_path / 'home')!r})"
    killed = subprocess.run(
        [WARM_PYTHON, "-c", program], cwd=Path(refund_desk.__file__).parent, timeout=120, check=False
    )
    assert killed.returncode == -signal.SIGKILL
    with aip.embed(PLAN, home=tmp_path / "home") as platform:
        staff = staff_of(platform)
        (row,) = until(
            lambda: [row for row in staff.effects_in_doubt() if row["message"] and row["arguments"]]
        )
        assert row["arguments"] == {"invoice": 4711}
        staff.resolve_effect(row["id"], True, "paid")
        until(lambda: platform.message(row["message"])["state"] == "done")
    (warning,) = warnings_in(caplog)
    assert row["id"] in warning
    assert (tmp_path / "payments").read_text() == "4711\n"


def test_a_doubt_whose_work_does_not_run_again_says_what_identifies_it(tmp_path, monkeypatch):
    monkeypatch.setenv("PAYMENTS", str(tmp_path / "payments"))
    program = f"import refund_desk; refund_desk.call_and_die({str(tmp_path / 'home')!r})"
    subprocess.run(
        [WARM_PYTHON, "-c", program], cwd=Path(refund_desk.__file__).parent, timeout=120, check=False
    )

    async def never_begins(*_):
        await asyncio.Event().wait()

    monkeypatch.setattr("aip.runtime.turns.own_effect.OwnEffect._begin", never_begins)
    with aip.embed(PLAN, home=tmp_path / "home") as platform:
        (row,) = until(staff_of(platform).effects_in_doubt)
        assert row["arguments"] is None
        message = row["question"].partition(" during ")[2]
        assert platform.message(message)["capability"] == "pay_and_die"
        platform.cancel_message(message)


@pytest.mark.parametrize(
    ("tool", "hint"),
    [
        (tool_call("look_up"), "try again later"),
        (tool_call("decline"), "try again later"),
        (tool_call("mail"), "do not repeat"),
        (tool_call("credit", invoice=1), "do not repeat"),
    ],
)
def test_a_customer_may_try_again_only_if_the_failed_turn_has_not_acted(tool, hint):
    outage = Garbage("the endpoint broke off", hint="try again later", ends_chat_turn=True)
    with application(ScriptedModel("writer", tool, outage), plan=PLAN) as app:
        turn = ask(app, "failed")
        error = end_of(app, turn)["error"]
        assert error["hint"].startswith(hint)
        assert error["retryable"] == (hint == "try again later")


def test_a_final_refusal_invites_no_retry():
    with application(ScriptedModel("writer", Declined("it cannot help")), plan=PLAN) as app:
        assert end_of(app, ask(app, "failed"))["error"]["hint"] == "repeating the same request will not help"


@pytest.mark.parametrize(
    ("shown", "code", "retryable", "details", "may_try"),
    [
        ({"type": "retry"}, "model.unreachable", True, {}, False),
        ({"state": "failed"}, "model.unreachable", True, {}, True),
        ({"state": "failed"}, "effect.in_doubt", False, {}, False),
        ({"state": "refused"}, "refused.policy", False, {}, False),
        ({"state": "failed"}, "payload.invalid", False, {}, False),
        ({"state": "refused"}, "refused.budget", False, {"renews_at_s": 9, "wanted": 1, "limit": 5}, True),
        ({"state": "refused"}, "refused.budget", False, {"renews_at_s": 9, "wanted": 6, "limit": 5}, False),
        ({"state": "refused"}, "refused.budget", False, {"renews_at_s": 0}, False),
        ({"state": "refused"}, "refused.budget", False, {"renews_at_s": 9, "may_have_acted": True}, False),
    ],
)
def test_the_hint_follows_from_the_typed_error(shown, code, retryable, details, may_try):
    error = {
        "code": code,
        "message": "secret",
        "retryable": retryable,
        "hint": "try again",
        "details": details,
    }
    told = for_end_user({**shown, "error": error})["error"]
    assert ("again" in told["hint"], told["code"]) == (may_try, code)
    assert "secret" not in json.dumps(told)


def test_a_model_is_told_not_to_repeat_an_effect_that_raised_and_its_turn_replays():
    model = ScriptedModel("writer", tool_call("mail"), tool_call("refund", invoice=1), "Done.")
    with application(model, plan=PLAN) as app:
        turn, staff = ask(app), staff_of(app.platform)
        assert "do not advise or promise a retry" in model.requests[1]["messages"][-1]["content"]
        staff.decide_approval(staff.approvals()[0]["id"])
        assert app.wait_for(turn["turn"])["answer"] == "Done."


def test_a_message_that_may_have_been_taken_gives_its_key(tmp_path):
    with aip.connect(tmp_path, lazy=True) as platform, pytest.raises(PlatformUnavailable) as raised:
        platform.as_user(7, app="help").chat.send("Refund it", agent="help.desk")
    assert raised.value.details["idempotency_key"] in raised.value.hint
