"""An attempt whose agent asks a person: the run asks as at a gate, and the attempt goes on with the answer."""

from __future__ import annotations

import json
from typing import Any

import msgspec
import pytest
from run_kit import World, closing, plan, task

from aip.errors import ErrorRecord
from aip.orchestration.machine import run_events as ev, run_messages as inp
from aip.orchestration.plan import Tolerance
from aip.orchestration.views.run_view import view
from aip.runtime.guard.approval import label
from aip.runtime.guard.question import Question
from aip.runtime.guard.transitions import Decider, Decision

TABLE = {"type": "integer"}


def asking(id: str = "q-1", **fields: Any) -> ErrorRecord:
    """The error of an attempt whose agent asks."""
    known: dict[str, Any] = {"text": "Which ${{ table }}?", "schema": TABLE, **fields}
    questions = [msgspec.to_builtins(Question(id=id, **known))]
    return ErrorRecord("input.needed", "waiter/a asks", details={"questions": questions})


def say(world: World, gate: str, answer: Any = None, decision: str = "approve") -> None:
    world.tell(inp.Decide(gate, Decision(decision == "approve", answer=answer), Decider("user:ada")))


def test_the_run_asks_and_the_attempt_goes_on_with_the_answer() -> None:
    """R11‴."""
    world = World(plan(task("order"), task("after", "order")))
    first = world.asked("order")
    world.fail("order", asking())
    assert (world.state, world.open) == ("held", {})
    (gate,) = view(world.machine)["gates"]
    assert (gate["task"], gate["question"]) == ("order.question-1", "Which $ {{ table }}?")
    assert gate["schema"] == TABLE
    say(world, "order.question-1", 12)
    again = world.asked("order")
    assert (again.attempt, again.idempotency_key) == (first.attempt, first.idempotency_key)
    assert (first.answers, again.answers, label(again.approved)) == ({}, {"q-1": 12}, "")
    world.fail("order", asking("q-2"))
    say(world, "order.question-2", 13)
    assert world.asked("order").answers == {"q-1": 12, "q-2": 13}
    world.succeed("order")
    assert world.asked("after").answers == {}
    world.succeed("after")
    assert world.state == "succeeded"
    assert world.replayed().run.snapshot() == world.machine.run.snapshot()


def test_declined_question_gives_the_agent_none_and_does_not_fail() -> None:
    world = World(plan(task("order")))
    world.fail("order", asking())
    say(world, "order.question-1", decision="deny")
    assert world.asked("order").answers == {"q-1": None}
    world.succeed("order")
    assert world.state == "succeeded"


@pytest.mark.parametrize(
    ("answer", "decision", "code"),
    [
        (None, "approve", "user.usage"),
        ("twelve", "approve", "payload.invalid"),
        (12, "deny", "user.usage"),
    ],
)
def test_an_answer_that_does_not_fit_is_refused_and_the_question_stays(
    answer: Any, decision: str, code: str
) -> None:
    world = World(plan(task("order")))
    world.fail("order", asking())
    say(world, "order.question-1", answer, decision)
    assert (world.refusals[-1].error.code, world.state) == (code, "held")


def test_a_gate_that_asks_for_a_decision_takes_no_answer() -> None:
    details = {"approval": {"run": "r-1", "digest": "d", "question": "May I?", "approvers": []}}
    world = World(plan(task("send")))
    world.fail("send", ErrorRecord("refused.approval", "no", details=details))
    say(world, "send.approval-1", "yes")
    assert (world.refusals[-1].error.code, world.state) == ("user.usage", "held")


def test_each_item_has_its_own_answer() -> None:
    world = World(plan(task("order", for_each=[1, 2], allow_failures=Tolerance(1))))
    world.fail("order", asking("q-1"), unit=0)
    world.fail("order", asking("q-2"), unit=1)
    say(world, "order.question-1", 1)
    say(world, "order.question-2", 2)
    assert [world.asked("order", unit).answers for unit in (0, 1)] == [{"q-1": 1}, {"q-2": 2}]


@pytest.mark.parametrize(
    "error", [asking(kind="sample"), ErrorRecord("input.needed", "x", details={"questions": 1})]
)
def test_unanswerable_question_fails_the_attempt(error: ErrorRecord) -> None:
    world = World(plan(task("order")))
    world.fail("order", error)
    assert (world.state, world.error("order").code) == ("failed", "input.needed")


def test_finally_tasks_cannot_ask_questions() -> None:
    world = World(plan(task("a"), closing=[closing("tidy")]))
    world.succeed("a")
    world.fail("tidy", asking())
    assert world.state == "failed"


def test_the_journal_shows_question_and_answer() -> None:
    world = World(plan(task("order")))
    world.fail("order", asking())
    say(world, "order.question-1", 12)
    events = json.loads(json.dumps([ev.to_json(ev.decode(record)) for record in world.journal]))
    asked = next(one for one in events if one["event"] == "approval_asked")
    decided = next(one for one in events if one["event"] == "gate_decided")
    assert (asked["asked"]["schema"], decided["answer"]) == (TABLE, 12)
