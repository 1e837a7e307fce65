"""Attempts that wait and have not failed: for the approval that a capability demands, and for the end of a sleep."""

from __future__ import annotations

import json
from typing import Any

import msgspec
import pytest
from run_kit import ONCE, World, closing, plan, task

from aip.errors import ApprovalNeeded, ErrorRecord, Sleeping
from aip.identity.evidence import marks_of
from aip.orchestration.breaker import BreakerConfig, Judgement
from aip.orchestration.expressions.expression import Template
from aip.orchestration.machine import decision, run_events as ev, run_messages as msg, unit_queue
from aip.orchestration.machine.run_waits import wakes_at_s
from aip.orchestration.plan import Gate
from aip.orchestration.views.run_view import short_view, view
from aip.orchestration.views.task_detail import task_detail
from aip.runtime.guard.approval import DIGEST_CHARS, label
from aip.runtime.guard.transitions import Decider, Decision
from aip.runtime.state.canary import Tally
from aip.runtime.waits import WaitRequest

REFUND = {"order_id": "${{ A17 }} <b>", "usd": 80.5}
DAY_S = 86_400.0


def refund(letter: str = "a", **fields: Any) -> ErrorRecord:
    text = json.dumps(REFUND)
    known = {"agent": "support", "capability": "refund", "pieces": (text[:9], text[9:]), "goes_on": True}
    asked = WaitRequest(
        run="r-1",
        digest=letter * DIGEST_CHARS,
        question="May it?",
        approvers=("role:editor",),
        **known | fields,
    )
    return ErrorRecord(
        ApprovalNeeded.code, "needs an approval", details={"approval": msgspec.to_builtins(asked)}
    )


def asleep(until_s: Any) -> ErrorRecord:
    return ErrorRecord(Sleeping.code, "sleeps", details={"until_s": until_s})


def decide(world: World, gate: str, decision: str = "approve", note: str = "") -> None:
    world.tell(
        msg.Decide(gate, Decision(decision == "approve", note), Decider("user:eve", frozenset({"editor"})))
    )


def same(one: msg.Dispatch) -> tuple[Any, ...]:
    return one.attempt, one.number, one.idempotency_key, one.replica, one.arguments


def audited(world: World) -> list[dict[str, Any]]:
    return [decision.approval_record(world.machine.run, one.task) for one in world.issued(msg.ReportApproval)]


# Approvals


def test_the_gate_has_the_call_with_its_exact_arguments() -> None:
    world = World(plan(task("ask")))
    world.fail("ask", refund())
    world.crash()
    for shown in (view(world.machine), short_view(world.machine.run)):
        [gate] = shown["gates"]
        assert (gate["agent"], gate["capability"], gate["arguments"]) == ("support", "refund", REFUND)
        assert (shown["state"], gate["for_task"], gate["goes_on"]) == ("held", "ask", True)


def test_approvals_use_up_neither_timeout_nor_attempts() -> None:
    world = World(plan(task("ask", timeout_s=60.0, retry=ONCE)))
    first = world.asked("ask")
    for number, letter in enumerate("abc", 1):
        world.fail("ask", refund(letter))
        world.wait(3 * DAY_S)
        decide(world, f"ask.approval-{number}")
        assert (same(world.asked("ask")), world.asked("ask").deadline_s) == (same(first), world.now_s + 60.0)
    world.succeed("ask")
    assert world.state == "succeeded"
    assert [(one["decision"], one["by"], one["role"]) for one in audited(world)] == 3 * [
        ("approve", "user:eve", "role:editor")
    ]


@pytest.mark.parametrize("crashes", [False, True])
def test_durable_work_goes_on_with_a_denial_and_with_an_expiry(crashes: bool) -> None:
    world = World(plan(task("ask", retry=ONCE)))
    world.fail("ask", refund("a"))
    decide(world, "ask.approval-1", "deny", "too much")
    world.fail("ask", refund("b", expires_s=60.0))
    world.wait(61.0)
    if crashes:
        world.crash()
    again = world.asked("ask")
    assert (label(again.approved), again.number) == ("", 1)
    assert again.answers == {
        "a" * DIGEST_CHARS: {"denied_by": "user:eve", "comment": "too much"},
        "b" * DIGEST_CHARS: {"denied_by": "", "comment": ""},
    }
    world.succeed("ask")
    assert world.state == "succeeded"
    denied, expired = audited(world)
    assert denied["run"] == "r-1"
    assert (denied["decision"], denied["comment"], denied["capability"]) == ("deny", "too much", "refund")
    assert (expired["decision"], "by" in expired) == ("expired", False)


def test_a_denial_fails_work_that_is_not_durable() -> None:
    world = World(plan(task("ask")))
    world.fail("ask", refund(goes_on=False))
    decide(world, "ask.approval-1", "deny")
    assert world.error("ask").code == "gate.denied"


def test_a_decision_that_is_late_repeated_or_by_the_wrong_person_changes_nothing() -> None:
    world = World(plan(task("ask")))
    world.fail("ask", refund(expires_s=60.0))
    written = len(world.journal)
    world.tell(msg.Decide("ask.approval-1", Decision(True), Decider("user:bob", frozenset({"admin"}))))
    assert len(world.journal) == written
    world.wait(61.0)
    written = len(world.journal)
    decide(world, "ask.approval-1")
    assert (len(world.journal), len(world.refusals), label(world.asked("ask").approved)) == (written, 2, "")


def test_each_item_has_its_own_decision() -> None:
    world = World(plan(task("ask", for_each=[1, 2])))
    world.fail("ask", refund(), unit=0)
    world.fail("ask", refund(), unit=1)
    decide(world, "ask.approval-1")
    decide(world, "ask.approval-2", "deny")
    approved, denied = world.asked("ask", 0), world.asked("ask", 1)
    assert (bool(label(approved.approved)), approved.answers) == (True, {})
    assert (label(denied.approved), list(denied.answers)) == ("", ["a" * DIGEST_CHARS])


def open_gates(world: World) -> list[str]:
    return [gate["task"] for gate in short_view(world.machine.run)["gates"]]


def test_a_batch_gets_more_than_256_approvals() -> None:
    world = World(plan(task("pay", for_each=list(range(300)))))
    world.run_through(lambda _: refund())
    gates = open_gates(world)
    assert (world.state, len(gates)) == ("held", 300)
    assert world.machine.run.reason.endswith("and 280 more")
    for gate in gates:
        decide(world, gate)
        world.run_through(lambda one: None if label(one.approved).count("=user:eve") == 1 else refund())
    assert world.state == "succeeded"


@pytest.mark.parametrize(
    ("name", "most"), [("OPEN_GATES_MAX", 3), ("OPEN_CALLS_CHARS_MAX", 3 * len(json.dumps(REFUND)))]
)
def test_a_batch_starts_no_new_item_while_many_wait(
    monkeypatch: pytest.MonkeyPatch, name: str, most: int
) -> None:
    monkeypatch.setattr(unit_queue, name, most)
    world, seen = World(plan(task("pay", for_each=list(range(10))), concurrency=1)), []
    while (
        world.run_through(lambda one: None if label(one.approved) else refund()) or world.state != "succeeded"
    ):
        world.crash()
        seen.append(len(gates := open_gates(world)))
        decide(world, gates[-1])
    assert seen == [3] * 8 + [2, 1]


@pytest.mark.parametrize("text", ["{", "1" + "0" * 30, "[" * 3_000, '"\\ud800"'])
def test_arguments_that_no_view_can_hold_open_no_gate(text: str) -> None:
    world = World(plan(task("ask")))
    world.fail("ask", refund(pieces=(text,)))
    assert (world.error("ask").code, view(world.machine)["gates"]) == ("refused.approval", [])


# Sleeps


@pytest.mark.parametrize("crashes", [False, True])
def test_a_sleeping_attempt_is_made_again_when_it_is_due(crashes: bool) -> None:
    """R11⁗."""
    world = World(plan(task("nap", for_each=[1, 2], timeout_s=60.0, retry=ONCE)))
    first, due_s = world.asked("nap", 1), world.now_s + 3 * DAY_S
    world.succeed("nap", unit=0)
    world.fail("nap", asleep(due_s), unit=1)
    world.wait(3 * DAY_S - 1)
    if crashes:
        world.crash()
    shown = view(world.machine)
    assert (shown["state"], shown["wakes_at_s"], shown["tasks"]["nap"]["sleeps_until_s"]) == (
        "running",
        due_s,
        due_s,
    )
    assert shown["reason"] == "nap sleeps until 1970-01-04 00:01:40 UTC"
    assert (world.open, world.issued(msg.SetTimer)[-1].at_s) == ({}, due_s)
    world.wait(1)
    assert (first.replica, same(world.asked("nap", 1))) == (1, same(first))
    assert "wakes_at_s" not in view(world.machine)
    world.succeed("nap", unit=1)
    assert world.state == "succeeded"
    assert world.replayed().run.snapshot() == world.machine.run.snapshot()


def test_a_run_with_a_sleep_and_a_gate_is_held_once_only_the_gate_is_left() -> None:
    world = World(plan(task("nap"), task("ask")))
    world.fail("nap", asleep(world.now_s + 10))
    world.fail("ask", refund())
    assert world.state == "running"
    world.wait(10)
    world.succeed("nap")
    assert world.state == "held"


def test_a_sleep_ends_with_its_run_and_with_its_task_s_deadline() -> None:
    cancelled, late = World(plan(task("nap"))), World(plan(task("nap", deadline_s=5.0)))
    for world in (cancelled, late):
        world.fail("nap", asleep(world.now_s + DAY_S))
    cancelled.tell(msg.Cancel("user:ada"))
    late.wait(5)
    assert (cancelled.state, late.error("nap").code) == ("cancelled", "undelivered.deadline")
    assert wakes_at_s(cancelled.machine.run) is wakes_at_s(late.machine.run) is None


def test_a_task_of_finally_may_sleep() -> None:
    world = World(plan(task("work"), closing=[closing("last")]))
    world.succeed("work")
    world.fail("last", asleep(world.now_s + 10))
    world.wait(10)
    world.succeed("last")
    assert world.state == "succeeded"


def test_a_sleep_that_is_over_by_this_clock_is_not_repeated_at_once() -> None:
    world = World(plan(task("nap")))
    world.fail("nap", asleep(0))
    assert world.open == {}
    world.wait(1)
    assert world.asked("nap").number == 1


@pytest.mark.parametrize("until_s", [None, "soon", float("nan"), float("inf"), 1e12])
def test_a_sleep_without_a_time_is_a_failure(until_s: Any) -> None:
    world = World(plan(task("nap", retry=ONCE)))
    world.fail("nap", asleep(until_s))
    assert world.error("nap").code == "work.sleeping"


# Both


@pytest.mark.parametrize("error", [refund(), asleep(101.0)], ids=["approval", "sleep"])
def test_work_goes_on_at_the_agent_that_the_registry_chose(error: ErrorRecord) -> None:
    world = World(plan(task("ask", agent=None)))
    first = world.asked("ask")
    world.tell(msg.AgentFound(first.attempt, first.lease, "support/one"))
    world.fail("ask", error)
    world.crash()
    world.wait(1)
    if error.code == ApprovalNeeded.code:
        decide(world, "ask.approval-1")
    assert (first.found, world.asked("ask").found) == ("", "support/one")


def test_a_wait_is_no_failure_in_details_reputation_trials_and_breakers() -> None:
    world = World(plan(task("ask", with_={"n": 1})))
    world.fail("ask", asleep(world.now_s + 5))
    world.wait(5)
    world.fail("ask", refund())
    events = list(map(ev.decode, world.journal))
    detail = task_detail(world.machine, events, world.load, "ask")
    assert [one["state"] for one in detail["attempts"]] == ["waited", "waited"]
    assert json.loads(detail["input"]["text"]) == {"n": 1}
    assert marks_of(world.plan, events, lambda name, replica: f"{name}/{replica}", world.load) == {}
    for error in (Sleeping("sleeps"), ApprovalNeeded("asks")):
        tally = Tally()
        tally.add(0.1, error)
        assert (tally.failures, tally.turns) == (0, 0)
        assert BreakerConfig().judge(error) is not Judgement.FAILURE


def test_the_timeout_of_a_task_stops_while_the_run_that_it_started_waits() -> None:
    child = World(plan(task("ask")))
    assert "is_waiting" not in view(child.machine)
    child.fail("ask", refund())
    assert view(child.machine)["is_waiting"]

    world = World(
        plan(task("sub", agent=None, capability=None, plan="./other.yaml", timeout_s=60.0, retry=ONCE))
    )
    started = world.asked("sub")
    world.wait(40)
    world.tell(msg.Waiting(started.attempt, started.lease, True))
    world.wait(DAY_S)
    assert view(world.machine)["is_waiting"]  # For its own parent.
    world.tell(msg.Waiting(started.attempt, started.lease, False))
    assert world.issued(msg.SetTimer)[-1].at_s == world.now_s + 20
    world.wait(19)
    assert world.state == "running"
    world.wait(1)
    assert world.error("sub").code == "undelivered.deadline"


# Gates of the plan, and outside events


def test_a_gate_of_the_plan_excludes_its_requester_and_is_on_record() -> None:
    gate = Gate(Template("Publish?"), (), None, "deny", exclude_requester=True)
    world = World(plan(task("publish", agent=None, capability=None, gate=gate)))
    assert short_view(world.machine.run)["gates"][0]["excluded"] == "ada"
    world.tell(msg.Decide("publish", Decision(True), Decider("ada", is_owner=True)))
    assert (world.state, "requested this" in world.refusals[0].error.message) == ("held", True)
    decide(world, "publish")
    (record,) = audited(world)
    assert (world.state, record["by"], record["capability"], len(record["approvals"])) == (
        "succeeded",
        "user:eve",
        "publish",
        1,
    )


def for_event(wait: str) -> ErrorRecord:
    return ErrorRecord(Sleeping.code, "waits", details={"until_s": DAY_S, "event": "paid", "wait": wait})


def test_a_task_waits_for_any_number_of_events_which_no_person_decides() -> None:
    world = World(plan(task("collect")))
    for number in range(300):
        world.fail("collect", for_event(f"w{number}"))
        if number == 0:
            world.crash()
            decide(world, "collect.event-1")
            assert "neither approved nor denied" in world.refusals[0].error.message
            assert not world.open
        world.tell(msg.Resolved(f"w{number}"))
        assert (label(world.asked("collect").approved), world.asked("collect").answers) == ("", {})
    world.fail("collect", for_event("last"))
    world.wait(DAY_S)
    world.succeed("collect")
    assert (world.state, audited(world)) == ("succeeded", [])
