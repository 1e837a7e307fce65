"""R6, R7: durable work that the end of a run cuts off is cancelled before the compensations and `finally`."""

from __future__ import annotations

import random
from typing import Any

import pytest
from hypothesis import given, settings, strategies as st
from msgspec import json
from run_kit import ONCE, PERMANENT, World, closing, plan, task, undo
from test_run_random import plans
from test_run_waits import DAY_S, asleep, decide, refund

from aip.errors import AgentLost, Cancelled, ErrorRecord, Killed
from aip.orchestration.machine import run_messages as msg
from aip.orchestration.plan import Plan
from aip.orchestration.views.drawing import drawing
from aip.orchestration.views.run_view import view
from aip.runtime.guard.approval import label

ENDS = ErrorRecord(Cancelled.code, "cancelled")
CANCEL = msg.Cancel("user:ada")


def saga(**fields: Any) -> World:
    book = task(
        "book", "seat", capability="book", with_={"seat": "${{ tasks.seat.output }}"}, retry=ONCE, **fields
    )
    world = World(plan(task("seat", compensate=undo()), book, closing=[closing("sweep")]), durable=["book"])
    world.succeed("seat", "12A")
    return world


def same(one: msg.Dispatch) -> tuple[Any, ...]:
    return (
        one.agent,
        one.replica,
        one.capability,
        one.arguments,
        one.idempotency_key,
        label(one.approved),
        one.answers,
    )


def cancelled_in_its_sleep() -> World:
    world = saga()
    world.fail("book", asleep(world.now_s + DAY_S))
    world.tell(CANCEL)
    return world


@pytest.mark.parametrize("wait", ["sleep", "approval", "work"])
def test_the_same_message_is_sent_again_before_compensations_and_finally(wait: str) -> None:
    world = saga()
    world.fail("book", refund())
    decide(world, "book.approval-1")
    sent = world.asked("book")
    if wait != "work":
        world.fail("book", asleep(world.now_s + DAY_S) if wait == "sleep" else refund("b"))
    world.tell(CANCEL)
    if wait == "work":
        world.fail("book", ENDS)
    (again,) = world.open.values()
    assert (same(again), again.cancels) == (same(sent), ("book", sent.attempt))
    assert (world.state, view(world.machine)["gates"]) == ("compensating", [])
    world.run_through(lambda one: ENDS if one.cancels else None)
    assert [one.task for one in world.dispatched[-3:]] == ["book.clean-up", "seat.compensate", "sweep"]
    assert (world.state, world.states()["book.clean-up"]) == ("cancelled", "succeeded")
    assert world.replayed().run.snapshot() == world.machine.run.snapshot()
    assert drawing(world.machine.run)["boxes"]


def test_a_crash_after_any_event_loses_no_clean_up() -> None:
    whole = cancelled_in_its_sleep()
    first = next(at for at, one in enumerate(whole.journal, 1) if b"run_ending" in one)
    for events in range(first, len(whole.journal) + 1):
        world = cancelled_in_its_sleep()
        world.crash(events)
        assert [one.task for one in world.open.values()] == ["book.clean-up"]


def test_only_unfinished_started_items_get_a_clean_up() -> None:
    world = World(plan(task("book", for_each="${{ [0, 1, 2, 3, 4] }}", max_parallel=1)), durable=["work"])
    world.succeed("book", unit=0)
    world.fail("book", refund(goes_on=False), unit=1)
    world.fail("book", asleep(world.now_s + DAY_S), unit=2)
    world.tell(CANCEL)
    world.succeed("book", unit=3)
    assert [one.task for one in world.open.values()] == ["book.clean-up-2"]


@pytest.mark.parametrize("is_killed", [False, True])
def test_killed_run_and_non_durable_work_get_no_clean_up(is_killed: bool) -> None:
    world = World(plan(task("book")), durable=["work"] if is_killed else [])
    world.fail("book", asleep(world.now_s + DAY_S))
    world.tell(msg.Kill("user:ada") if is_killed else CANCEL)
    assert (world.state, list(world.states())) == ("killed" if is_killed else "cancelled", ["book"])


def test_the_deadline_of_the_plan_cleans_up_too() -> None:
    world = World(plan(task("book"), deadline_s=60.0), durable=["work"])
    world.fail("book", asleep(world.now_s + DAY_S))
    world.wait(60.0)
    world.fail("book.clean-up", ENDS)
    assert world.state == "failed"


def test_a_clean_up_may_sleep_ask_be_lost_and_be_held_and_the_run_says_so() -> None:
    world = cancelled_in_its_sleep()
    world.fail("book.clean-up", asleep(world.now_s + 60))
    world.wait(60)
    world.fail("book.clean-up", refund("c"))
    world.crash()
    shown = view(world.machine)
    assert "waits for book.clean-up; `aip kill run/r-1` gives up" in shown["reason"]
    world.tell(CANCEL)
    assert not world.refusals
    decide(world, shown["gates"][0]["task"])
    assert "c" * 8 in label(world.asked("book.clean-up").approved)
    for error in (ErrorRecord(AgentLost.code, "gone", True), *[ErrorRecord(Killed.code, "a drill")] * 9):
        world.fail("book.clean-up", error)
        world.wait(3_600)
    assert "a drill" in view(world.machine)["tasks"]["book.clean-up"]["progress"]["text"]
    world.run_through(lambda one: ENDS if one.cancels else None)
    assert world.state == "cancelled"
    world.tell(msg.RetryFrom("book", "user:ada"))
    world.run_through()
    assert (world.state, list(world.states())) == ("succeeded", ["seat", "book", "sweep"])


def test_a_failed_clean_up_is_named_and_the_compensations_follow() -> None:
    world = cancelled_in_its_sleep()
    world.run_through(lambda one: PERMANENT if one.cancels else None)
    assert world.finish.error is not None
    assert world.finish.error.details["not_undone"] == ["book.clean-up"]
    assert world.states()["seat.compensate"] == "succeeded"


def test_kill_abandons_a_clean_up() -> None:
    world = cancelled_in_its_sleep()
    world.fail("book.clean-up", refund())
    world.tell(msg.Kill("user:ada"))
    assert (world.state, world.open) == ("killed", {})


@settings(max_examples=200, deadline=None)
@given(plans(), st.integers(0, 2**32))
def test_any_cancelled_run_ends_and_each_clean_up_repeats_a_message(a_plan: Plan, seed: int) -> None:
    world, rng = World(a_plan, durable=["work"]), random.Random(seed)
    for _ in range(2):
        cancel_at, kept = rng.randrange(12), len(world.journal)
        for step in range(2_000):
            if world.machine.run.has_ended:
                break
            gates, draw = view(world.machine)["gates"], rng.random()
            if step >= cancel_at and draw < 0.2:
                world.tell(CANCEL)
            elif draw < 0.3:
                world.crash(rng.randint(max(len(world.journal) - 3, kept), len(world.journal)))
            elif draw < 0.8 and world.open:
                one = world.open[rng.choice(list(world.open))]
                errors = [asleep(world.now_s + 20), refund(rng.choice("abc")), ENDS, PERMANENT]
                if error := rng.choice([None, None, *errors]):
                    world.fail(one.task, json.decode(json.encode(error), type=ErrorRecord), one.unit)
                else:
                    world.succeed(one.task, {"price": 1, "vote": "a"}, one.unit)
            elif gates and draw < 0.9:
                decide(world, rng.choice(gates)["task"], rng.choice(["approve", "deny"]))
            else:
                world.wait(11.0)
        assert world.machine.run.has_ended, world.states()
        assert world.replayed().run.snapshot() == world.machine.run.snapshot()
        world.tell(msg.RetryFrom(rng.choice(list(a_plan.tasks)), "user:ada"))
    sent = [(one.attempt, *same(one)[:5]) for one in world.dispatched]
    assert all((one.cancels[1], *same(one)[:5]) in sent for one in world.dispatched if one.cancels)
