"""An attempt whose policy wants a person's yes: it waits behind a gate of its own, and goes on as the same piece of work."""

from __future__ import annotations

import json
import random
from typing import Any

import msgspec
import pytest
from run_kit import PERMANENT, World, closing, plan, task, undo

from aip.errors import EffectInDoubt, ErrorRecord, InputNeeded, Sleeping, from_record, to_record
from aip.orchestration.machine import decision, run_events as ev, run_messages as inp
from aip.orchestration.plan import Tolerance
from aip.orchestration.views.run_view import view
from aip.runtime.guard.approval import DIGEST_CHARS, label
from aip.runtime.guard.transitions import Decider, Decision
from aip.runtime.waits import WaitRequest, combined
from aip.telemetry.trace import trace_of

DIGEST = "a" * DIGEST_CHARS


def wanted(digest: str = DIGEST, **fields: Any) -> ErrorRecord:
    """The error of an attempt that needs a person's approval."""
    known = {"run": "r-1", "question": "May it ${{ inputs.x }} go out?", "approvers": ("user:ada",)}
    asked = WaitRequest(digest=digest, **{**known, **fields})
    return ErrorRecord(
        "refused.approval", "policy: a person must approve", details={"approval": msgspec.to_builtins(asked)}
    )


def decide(world: World, gate: str, decision: str = "approve", by: str = "user:ada") -> None:
    world.tell(inp.Decide(gate, Decision(decision == "approve"), Decider(by)))


def test_the_run_asks_and_the_attempt_goes_on_under_its_own_key() -> None:
    world = World(plan(task("send"), task("after", "send")))
    first = world.asked("send")
    world.fail("send", wanted())
    assert (world.state, world.open) == ("held", {})
    (gate,) = view(world.machine)["gates"]
    assert (gate["task"], gate["approvers"], gate["default"]) == ("send.approval-1", ["user:ada"], "deny")
    assert gate["question"] == "May it $ {{ inputs.x }} go out?"
    decide(world, "send.approval-1")
    again = world.asked("send")
    assert (again.attempt, again.idempotency_key, again.replica, again.arguments) == (
        first.attempt, first.idempotency_key, first.replica, first.arguments
    )  # fmt: skip
    assert (label(first.approved), label(again.approved)) == ("", f"{DIGEST}=user:ada")
    world.succeed("send")
    world.succeed("after")
    assert world.state == "succeeded"


def test_approved_attempt_carries_the_approvers_role() -> None:
    world = World(plan(task("send")))
    world.fail("send", wanted(approvers=("role:editor",)))
    world.tell(inp.Decide("send.approval-1", Decision(True), Decider("user:eve", frozenset({"editor"}))))
    assert label(world.asked("send").approved) == f"{DIGEST}=user:eve {DIGEST}=role:editor"


def test_only_approvers_named_by_the_policy_may_approve() -> None:
    world = World(plan(task("send")))
    world.fail("send", wanted())
    decide(world, "send.approval-1", by="user:eve")
    assert (world.refusals[-1].error.code, world.state) == ("refused.denied", "held")


@pytest.mark.parametrize("how", ["denied", "expired"])
def test_denied_or_expired_approval_fails_the_attempt(how: str) -> None:
    """R11″."""
    world = World(plan(task("send")))
    world.fail("send", wanted(expires_s=60.0))
    if how == "denied":
        decide(world, "send.approval-1", "deny")
    else:
        world.wait(61.0)
    assert (world.state, world.error("send").code) == ("failed", "gate.denied")
    assert world.error("send").details["by"] == ("user:ada" if how == "denied" else "aip")
    assert len(world.dispatched) == 1


def test_denial_of_one_item_does_not_block_the_others() -> None:
    items = task("send", for_each=[1, 2], allow_failures=Tolerance(1))
    world = World(plan(items))
    world.fail("send", wanted(), unit=0)
    world.succeed("send", unit=1)
    decide(world, "send.approval-1", "deny")
    assert world.state == "succeeded"


def test_approval_scope_once_covers_one_task_and_run_covers_all() -> None:
    other = "b" * DIGEST_CHARS
    world = World(plan(task("one"), task("two", "one")))
    world.fail("one", wanted())
    decide(world, "one.approval-1")
    world.fail("one", wanted(other, scope="run"))
    decide(world, "one.approval-2")
    assert label(world.asked("one").approved) == f"{DIGEST}=user:ada {other}=user:ada"
    world.succeed("one")
    assert label(world.asked("two").approved) == f"{other}=user:ada"


@pytest.mark.parametrize("decided", [False, True])
def test_a_crash_at_any_event_comes_to_the_same_end(decided: bool) -> None:
    def played(crash_after: int | None) -> World:
        world = World(plan(task("send"), task("beside")))
        world.succeed("beside")
        world.fail("send", wanted())
        if decided:
            decide(world, "send.approval-1")
        if crash_after is not None:
            world.crash(crash_after)
        while world.state != "succeeded":
            if world.open:
                name = next(iter(world.open.values())).task
                needs = name == "send" and not label(world.asked(name).approved)
                world.fail(name, wanted()) if needs else world.succeed(name)
            else:
                decide(world, view(world.machine)["gates"][0]["task"])
        return world

    events = len(played(None).journal)
    for crash_after in range(3, events):
        world = played(crash_after)
        assert world.replayed().run.snapshot() == world.machine.run.snapshot()


def test_a_run_that_waits_is_cancelled_with_its_question() -> None:
    world = World(plan(task("send")))
    world.fail("send", wanted())
    world.tell(inp.Cancel("ada"))
    assert (world.state, world.states()["send.approval-1"]) == ("cancelled", "cancelled")


def test_missed_task_deadline_withdraws_its_approval_gate() -> None:
    world = World(plan(task("send", deadline_s=60.0)))
    world.fail("send", wanted())
    world.wait(61.0)
    assert (world.state, view(world.machine)["gates"]) == ("failed", [])
    assert world.error("send").code == "undelivered.deadline"


def test_a_retry_by_a_person_asks_anew() -> None:
    world = World(plan(task("send")))
    world.fail("send", wanted(scope="run"))
    decide(world, "send.approval-1")
    world.fail("send", ErrorRecord("payload.invalid", "bad"))
    world.tell(inp.RetryFrom("send", "ada"))
    assert label(world.asked("send").approved) == ""
    world.fail("send", wanted())
    decide(world, "send.approval-2")
    world.succeed("send")
    assert world.state == "succeeded"
    assert world.replayed().run.snapshot() == world.machine.run.snapshot()


def test_compensations_and_finally_tasks_do_not_wait_for_approval() -> None:
    world = World(plan(task("a", compensate=undo()), task("b", "a"), closing=[closing("tidy")]))
    world.succeed("a")
    world.fail("b", ErrorRecord("payload.invalid", "bad"))
    world.fail("a.compensate", wanted())
    world.fail("tidy", wanted())
    assert world.state == "failed"


def test_approval_request_of_another_run_fails_the_task() -> None:
    world = World(plan(task("child")))
    world.fail("child", wanted(run="r-2"))
    assert (world.state, world.error("child").code) == ("failed", "refused.approval")


def test_approvals_per_run_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(decision, "APPROVALS_MAX", 2)
    world = World(plan(task("send")))
    for number in (1, 2):
        world.fail("send", wanted(str(number) * DIGEST_CHARS))
        decide(world, f"send.approval-{number}")
    world.fail("send", wanted())
    assert (world.state, world.error("send").code) == ("failed", "gate.limit")


def test_the_trace_of_the_run_shows_who_was_asked_and_who_approved() -> None:
    world = World(plan(task("send")))
    world.fail("send", wanted())
    decide(world, "send.approval-1")
    world.succeed("send")
    events = json.loads(json.dumps([ev.to_json(ev.decode(record)) for record in world.journal]))
    nodes = [trace_of("r-1", view(world.machine), events).root]
    nodes += (child for node in nodes for child in node.children)
    assert [node.outcome for node in nodes if node.kind == "attempt"] == ["waited", "succeeded"]
    (gate,) = (node for node in nodes if node.kind == "gate")
    assert (gate.name, gate.facts["by"], gate.outcome) == ("send.approval-1", "user:ada", "approve")
    (asked,) = (node for node in nodes if node.name == "approval_asked")
    assert asked.facts["asked"]["approvers"] == ["user:ada"]


def several(*digests: str, until_s: float = 0.0) -> ErrorRecord:
    sleeps = [Sleeping("", until_s=until_s)] if until_s else []
    return to_record(combined([*(from_record(wanted(one, goes_on=True)) for one in digests), *sleeps]))


def open_gates(world: World) -> list[str]:
    return [gate["task"] for gate in view(world.machine)["gates"]]


def test_the_earliest_sleep_wakes_work_and_a_gate_that_it_no_longer_needs_is_withdrawn() -> None:
    world = World(plan(task("send")))
    world.fail("send", several("a", "b", until_s=world.now_s + 60))
    world.crash()
    world.wait(59)
    assert not world.open
    world.wait(1)
    world.fail("send", several("b", until_s=world.now_s + 60))
    assert open_gates(world) == ["send.approval-2"]
    decide(world, "send.approval-2")
    world.fail("send", several("c"))
    world.wait(60)
    assert (world.state, world.open) == ("held", {})


@pytest.mark.parametrize("seed", range(40))
def test_gates_of_one_attempt_open_together_and_are_decided_in_any_order(seed: int) -> None:
    """Q10, with decisions during attempts, and crashes."""
    rng, is_resolved = random.Random(seed), False
    world = World(plan(task("send"), concurrency=1))

    def work() -> None:
        sent = world.asked("send")
        waits = [
            from_record(several(one))
            for one in "abc"
            if f"{one}=" not in label(sent.approved) and one not in sent.answers
        ]
        waits += [
            InputNeeded("?", questions=[{"id": one, "schema": {"type": "string"}}])
            for one in "pq"
            if one not in sent.answers
        ]
        waits += [] if is_resolved else [EffectInDoubt("?", doubt="e-1")]
        world.fail("send", to_record(combined(waits))) if waits else world.succeed("send")

    work()
    left = rng.sample(open_gates(world), 6)
    while left or world.open:
        assert sorted(open_gates(world)) == sorted(left)
        if rng.random() < 0.2:
            world.crash()
        elif world.open and (not left or rng.random() < 0.5):
            work()
        elif "doubt" in (gate := left.pop()):
            decide(world, gate, "deny")
            assert "neither approved nor denied" in world.refusals.pop().error.message
            is_resolved = True
            world.tell(inp.Resolved("e-1"))
        elif "question" in gate:
            world.tell(inp.Decide(gate, Decision(True, answer="yes"), Decider("user:ada")))
        else:
            decide(world, gate, rng.choice(["approve", "deny"]))
    assert (world.state, world.refusals) == ("succeeded", [])
    assert world.replayed().run.snapshot() == world.machine.run.snapshot()


@pytest.mark.parametrize("fresh", [False, True])
def test_a_retry_continues_work_whose_steps_have_diverged(fresh: bool) -> None:
    world = World(plan(task("send"), task("after", "send")))
    world.fail("send", wanted())
    decide(world, "send.approval-1")
    first = world.asked("send")
    world.fail("send", ErrorRecord("steps.diverged", "other steps"))
    world.tell(inp.RetryFrom("send", "user:ada", fresh=fresh))
    world.crash()
    for name in ("attempt", "idempotency_key", "approved"):
        assert (getattr(world.asked("send"), name) != getattr(first, name)) == fresh
    world.run_through()
    assert world.state == "succeeded"


def test_a_retry_that_keeps_the_records_has_their_key_and_approval() -> None:
    """R3."""
    world = World(plan(task("send"), task("after", "send")))
    world.fail("send", wanted())
    decide(world, "send.approval-1")
    first = world.asked("send")
    world.fail("send", PERMANENT)
    world.tell(inp.RetryFrom("send", "user:ada", keep=True))
    world.crash()
    assert (world.asked("send").idempotency_key, label(world.asked("send").approved)) == (
        first.idempotency_key,
        label(first.approved),
    )
    world.run_through()
    assert world.state == "succeeded"


@pytest.mark.parametrize("ending", ["deny", "cancel"])
def test_a_retry_that_keeps_the_records_asks_again_for_an_approval_that_was_not_given(ending: str) -> None:
    world = World(plan(task("send"), task("after", "send")))
    first = world.asked("send")
    world.fail("send", wanted())
    world.tell(
        inp.Decide("send.approval-1", Decision(False), Decider("user:ada"))
        if ending == "deny"
        else inp.Cancel("user:ada")
    )
    world.run_through()
    world.tell(inp.RetryFrom("send", "user:ada", keep=True))
    assert world.asked("send").idempotency_key == first.idempotency_key
    world.fail("send", wanted())
    (gate,) = view(world.machine)["gates"]
    decide(world, gate["task"])
    assert label(world.asked("send").approved)
    world.run_through()
    assert world.state == "succeeded"
    assert world.replayed().run.snapshot() == world.machine.run.snapshot()
