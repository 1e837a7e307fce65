"""Last phases of a run: compensations after a failure, then the tasks of `finally` in every case."""

from __future__ import annotations

from typing import Any

import pytest
from run_kit import ONCE, PERMANENT, QUICK, TRANSIENT, World, closing, plan, task, undo

from aip.errors import EffectInDoubt, ErrorRecord, to_record
from aip.orchestration.expressions.expression import Template
from aip.orchestration.machine import run_events as ev, run_messages as cmd, run_messages as inp
from aip.orchestration.plan import OnExceeded, Plan
from aip.orchestration.views.run_view import view


def started(world: World) -> list[str]:
    return [one.task for one in world.dispatched]


def saga(**limits: Any) -> Plan:
    """Three steps that can be undone, and one that fails."""
    return plan(
        task("a", compensate=undo({"slot": "${{ tasks.a.output }}"})),
        task("b", "a", compensate=undo()),
        task("c", "b"),
        task("d", "c", compensate=undo(), retry=ONCE),
        **limits,
    )


def fails(*names: str) -> Any:
    return lambda one: PERMANENT if one.task in names else f"did {one.task}"


# Undoing


def test_a_failed_run_is_undone_in_reverse_order_of_success() -> None:
    """R6."""
    world = World(saga())
    world.run_through(fails("d"))
    assert started(world) == ["a", "b", "c", "d", "b.compensate", "a.compensate"]
    last = world.dispatched[-1]
    assert (last.capability, last.arguments) == ("undo", {"slot": "did a"})
    assert world.state == "failed"
    assert world.finish.error is not None
    assert (world.finish.error.code, "not_undone" in world.finish.error.details) == ("payload.invalid", False)
    assert world.states()["a.compensate"] == "succeeded"


def test_the_order_is_that_of_success_not_of_the_plan() -> None:
    world = World(plan(*(task(name, compensate=undo()) for name in "abc"), task("end", *"abc", retry=ONCE)))
    for name in "cab":
        world.succeed(name)
    world.fail("end", PERMANENT)
    world.run_through()
    assert started(world)[-3:] == ["b.compensate", "a.compensate", "c.compensate"]


def test_a_run_that_succeeds_undoes_nothing() -> None:
    world = World(saga())
    world.run_through()
    assert world.state == "succeeded"
    assert set(world.states()) == {"a", "b", "c", "d"}


def test_compensations_run_one_at_a_time() -> None:
    world = World(saga())
    for name in "abc":
        world.succeed(name)
    world.fail("d", PERMANENT)
    assert [one.task for one in world.open.values()] == ["b.compensate"]
    assert len(world.open) == 1
    assert world.state == "compensating"


def test_failed_compensation_is_recorded_and_the_others_continue() -> None:
    world = World(saga())
    world.run_through(fails("d", "b.compensate"))
    assert world.states()["b.compensate"] == "failed"
    assert world.states()["a.compensate"] == "succeeded"
    assert world.finish.error is not None
    assert world.finish.error.details["not_undone"] == ["b"]


def test_undoing_is_retried_like_any_work() -> None:
    world = World(plan(task("a", compensate=undo(retry=QUICK)), task("b", "a", retry=ONCE)))
    world.succeed("a")
    world.fail("b", PERMANENT)
    first = world.asked("a.compensate")
    world.fail("a.compensate", TRANSIENT)
    world.wait(1.0)
    again = world.asked("a.compensate")
    assert (again.number, again.idempotency_key) == (2, first.idempotency_key)
    world.succeed("a.compensate")
    assert world.state == "failed"
    assert world.states()["a.compensate"] == "succeeded"


def test_a_cancelled_run_is_undone_once_its_attempts_have_stopped() -> None:
    world = World(saga())
    world.succeed("a")
    world.tell(inp.Cancel("ada"))
    assert world.state == "running"
    world.fail("b", ErrorRecord("undelivered.cancelled", "stopped"))
    assert world.state == "compensating"
    world.run_through()
    assert world.state == "cancelled"
    assert started(world) == ["a", "b", "a.compensate"]


def test_a_killed_run_does_nothing_more() -> None:
    """R7."""
    world = World(plan(task("a", compensate=undo()), task("b", "a"), closing=[closing("tidy")]))
    world.succeed("a")
    world.tell(inp.Kill("ada"))
    assert world.state == "killed"
    assert started(world) == ["a", "b"]


def test_a_kill_ends_undoing_too() -> None:
    world = World(saga())
    for name in "abc":
        world.succeed(name)
    world.fail("d", PERMANENT)
    world.tell(inp.Kill("ada"))
    assert world.state == "killed"
    assert world.states()["b.compensate"] == world.states()["a.compensate"] == "cancelled"


def test_neither_pause_nor_cancel_stops_undoing() -> None:
    world = World(saga())
    for name in "abc":
        world.succeed(name)
    world.fail("d", PERMANENT)
    world.tell(inp.Pause("ada"), inp.Cancel("ada"), inp.RetryFrom("d", "ada"))
    assert [refusal.error.code for refusal in world.refusals] == ["user.usage"] * 3
    assert "aip kill run/r-1" in world.refusals[1].error.hint
    world.run_through()
    assert world.state == "failed"


def test_a_paused_run_begins_to_undo_when_it_is_resumed() -> None:
    world = World(saga())
    for name in "abc":
        world.succeed(name)
    world.tell(inp.Pause("ada"))
    world.fail("d", PERMANENT)
    assert (world.state, len(world.open)) == ("paused", 0)
    world.tell(inp.Resume("ada"))
    assert world.state == "compensating"
    world.run_through()
    assert world.state == "failed"


def test_the_plans_deadline_bounds_the_work_and_not_its_undoing() -> None:
    world = World(saga(deadline_s=30.0))
    for name in "abc":
        world.succeed(name)
    world.wait(30.0)
    world.fail("d", ErrorRecord("undelivered.cancelled", "stopped"))
    assert world.asked("b.compensate").deadline_s == world.now_s + 60.0
    world.wait(40.0)
    world.run_through()
    assert world.states()["a.compensate"] == "succeeded"
    assert world.finish.error is not None
    assert world.finish.error.code == "undelivered.deadline"


def test_undoing_that_takes_too_long_fails_and_the_run_comes_to_its_end() -> None:
    world = World(saga())
    for name in "abc":
        world.succeed(name)
    world.fail("d", PERMANENT)
    world.wait(60.0)
    world.wait(60.0)
    assert world.state == "failed"
    assert world.finish.error is not None
    assert world.finish.error.details["not_undone"] == ["b", "a"]


def test_a_run_out_of_budget_is_undone_all_the_same() -> None:
    world = World(saga(budget={"tokens": 10}, on_exceeded=OnExceeded.FAIL))
    world.succeed("a", tokens=4)
    world.succeed("b", tokens=9)
    assert world.state == "compensating"
    world.run_through()
    assert started(world) == ["a", "b", "b.compensate", "a.compensate"]
    assert world.finish.error is not None
    assert world.finish.error.code == "refused.budget"


def test_run_whose_outputs_fail_to_evaluate_is_compensated() -> None:
    a_plan = plan(task("a", compensate=undo()), outputs={"n": "${{ tasks.a.output.missing }}"})
    world = World(a_plan)
    world.run_through(lambda _: {"n": 1})
    assert started(world) == ["a", "a.compensate"]
    assert world.state == "failed"


def test_map_task_is_compensated_once_with_all_outputs() -> None:
    mapped = task("m", for_each=[1, 2], compensate=undo({"ids": "${{ tasks.m.outputs }}"}))
    world = World(plan(mapped, task("end", "m", retry=ONCE)))
    world.run_through(lambda one: PERMANENT if one.task == "end" else one.unit)
    assert [one.arguments for one in world.dispatched if one.task == "m.compensate"] == [{"ids": [0, 1]}]


def batch(with_: Any = None, **fields: Any) -> Plan:
    with_ = with_ or {"ids": "${{ tasks.m.outputs }}"}
    mapped = task("m", for_each=["a", "b", "c", "d"], compensate=undo(with_), retry=ONCE, **fields)
    return plan(mapped, concurrency=1)


def third_fails(one: cmd.Dispatch) -> Any:
    return PERMANENT if (one.task, one.unit) == ("m", 2) else one.unit


def undone_with(world: World) -> list[Any]:
    return [one.arguments for one in world.dispatched if one.task == "m.compensate"]


def test_a_failed_map_task_undoes_its_finished_items() -> None:
    world = World(batch())
    world.run_through(third_fails)
    assert undone_with(world) == [{"ids": [0, 1, None, None]}]
    assert (world.state, "not_undone" in world.finish.error.details) == ("failed", False)


def test_a_cancelled_map_task_undoes_an_item_that_finishes_in_time() -> None:
    world = World(batch())
    world.tell(inp.Cancel("ada"))
    world.succeed("m", "receipt")
    world.run_through()
    assert (undone_with(world), world.state) == ([{"ids": ["receipt", None, None, None]}], "cancelled")


IN_DOUBT = to_record(EffectInDoubt("unknown", doubt="e-1"))


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@pytest.mark.parametrize("happened", [True, False])
def test_a_failed_map_task_waits_for_the_verdict_on_an_item(happened, order) -> None:
    mapped = task("m", for_each=[*"abcd"], compensate=undo({"ids": "${{ tasks.m.outputs }}"}))
    world = World(plan(mapped, concurrency=4))
    world.fail("m", TRANSIENT, 3)
    world.succeed("m", "c", 2)
    for unit in order:
        world.fail("m", (IN_DOUBT, PERMANENT)[unit], unit)
    world.crash()
    world.wait(60)
    assert (world.state, world.open) == ("held", {})
    world.tell(inp.Resolved("e-1", happened))
    world.crash()
    world.run_through(lambda one: "a")
    assert undone_with(world)[-1] == {"ids": ["a" if happened else None, None, "c", None]}
    assert (world.state, world.finish.error.code) == ("failed", PERMANENT.code)


def test_a_failed_map_task_finishes_and_undoes_an_item_that_a_crash_has_cut_off() -> None:
    world = World(
        plan(task("m", for_each=[*"abc"], compensate=undo({"ids": "${{ tasks.m.outputs }}"})), concurrency=2)
    )
    world.fail("m", PERMANENT, 1)
    world.crash()
    world.run_through(lambda one: "a")
    assert undone_with(world) == [{"ids": ["a", None, None]}]


def test_a_map_task_without_a_finished_item_is_not_undone() -> None:
    world = World(batch())
    world.run_through(fails("m"))
    assert started(world) == ["m"]


def test_other_compensations_see_no_output_of_a_failed_map_task() -> None:
    first = task("a", compensate=undo({"ids": "${{ tasks.m.outputs }}"}))
    world = World(plan(first, task("m", "a", for_each=[1, 2, 3], compensate=undo(), retry=ONCE)))
    world.run_through(third_fails)
    undoing = [(one.task, one.arguments) for one in world.dispatched[-2:]]
    assert undoing == [("m.compensate", {}), ("a.compensate", {"ids": None})]


@pytest.mark.parametrize(
    ("with_", "result"),
    [
        ({"all": ["a", "b", "c", "d"]}, 1),
        ({"copy": {"ids": ["D", "C", "B", "A"]}}, 1),
        ({"amounts": {"a": 1, "b": 2, "c": 3, "d": 4}}, 1),
        ({"copy": ["d", "c", "b", "a"], "ids": "${{ tasks.m.output }}"}, None),
        ({"all": ["a", "b", "c", "d"], "ids": "${{ tasks.m.output }}"}, None),
    ],
)
def test_a_compensation_that_cannot_tell_the_finished_items_is_left_to_a_person(with_, result) -> None:
    world = World(batch(with_))
    world.run_through(lambda one: PERMANENT if one.unit == 2 else result)
    assert (undone_with(world), world.finish.error.details["not_undone"]) == ([], ["m"])


@pytest.mark.parametrize("own_key", [None, Template("${{ item }}")])
@pytest.mark.parametrize(
    "retry", [inp.RetryFrom("m", "ada", only_failed=True), inp.ResumeChild("run/r", "2", {})]
)
def test_a_retry_runs_undone_items_under_new_keys(retry, own_key) -> None:
    world = World(batch(idempotency_key=own_key))
    world.run_through(third_fails)
    before = {one.idempotency_key for one in world.dispatched}
    del world.dispatched[:]
    world.tell(retry)
    world.run_through(third_fails)
    assert started(world) == ["m", "m", "m", "m.compensate"]
    assert before.isdisjoint(one.idempotency_key for one in world.dispatched)


@pytest.mark.parametrize("name", ["b.compensate", "last"])
def test_work_in_doubt_at_the_end_of_a_run_waits_for_its_verdict(name) -> None:
    tasks = task("a", compensate=undo()), task("b", "a", compensate=undo()), task("c", "b", retry=ONCE)
    world = World(plan(*tasks, closing=(closing("last", retry=ONCE),)))
    for done in ("a", "b", "c", "b.compensate", "a.compensate", "last"):
        if done == name:
            world.fail(name, IN_DOUBT)
            world.crash()
            assert (world.open, world.states()[f"{name}.doubt-1"]) == ({}, "waiting")
            world.tell(inp.Resolved("e-1"))
            assert world.dispatched[-1].idempotency_key == world.dispatched[-2].idempotency_key
        world.fail(done, PERMANENT) if done == "c" else world.succeed(done)
    assert (world.state, "not_undone" in world.finish.error.details) == ("failed", False)


def test_retry_reruns_compensated_tasks() -> None:
    """R8."""
    world = World(saga())
    world.run_through(fails("d"))
    before = [one.idempotency_key for one in world.dispatched]
    del world.dispatched[:]
    world.tell(inp.RetryFrom("d", "ada"))
    assert set(world.states()) == {"a", "b", "c", "d"}
    world.run_through(fails("d"))
    assert started(world) == ["a", "b", "c", "d", "b.compensate", "a.compensate"]
    assert not set(before) & {one.idempotency_key for one in world.dispatched}, "all of it is new work"
    world.tell(inp.RetryFrom("d", "ada"))
    world.run_through()
    assert world.state == "succeeded"
    assert world.replayed().run.snapshot() == world.machine.run.snapshot()


def test_a_compensation_that_has_succeeded_cannot_be_retried() -> None:
    world = World(saga())
    world.run_through(fails("d"))
    world.tell(inp.RetryFrom("a.compensate", "ada"))
    assert world.refusals[0].error.code == "user.usage"


@pytest.mark.parametrize("fresh", [False, True])
def test_a_failed_compensation_is_retried_alone_and_with_its_key(fresh: bool) -> None:
    steps = task("a", compensate=undo()), task("b", "a", compensate=undo()), task("c", "b", retry=ONCE)
    world = World(plan(*steps, closing=[closing("tidy")]))
    world.run_through(fails("c", "b.compensate", "a.compensate"))
    keys = {one.task: one.idempotency_key for one in world.dispatched}
    assert "has not succeeded" in world.machine.run.retry_scope.why_not_continued("b", False)
    for name, left in ("b.compensate", ["a"]), ("a.compensate", None):
        del world.dispatched[:]
        world.tell(inp.RetryFrom(name, "ada", fresh=fresh))
        world.run_through()
        assert [(one.task, one.idempotency_key) for one in world.dispatched] == [(name, keys[name])]
        assert (world.state, world.machine.run.error.details.get("not_undone")) == ("failed", left)
    world.tell(inp.RetryFrom("c", "ada"))
    world.run_through()
    assert (world.state, started(world)[1:]) == ("succeeded", ["a", "b", "c", "tidy"])
    assert world.replayed().run.snapshot() == world.machine.run.snapshot()


# Finally


@pytest.mark.parametrize(("bad", "end"), [((), "succeeded"), (("a",), "failed")])
def test_finally_comes_last_whatever_happened(bad: tuple[str, ...], end: str) -> None:
    """R7."""
    tidy = closing(
        "tidy", with_={"how": "${{ run.state }}", "why": "${{ run.error }}", "a": "${{ tasks.a.status }}"}
    )
    world = World(plan(task("a", retry=ONCE), closing=[tidy, closing("tell", "tidy")]))
    world.run_through(fails(*bad))
    assert started(world) == ["a", "tidy", "tell"]
    why = {"code": "payload.invalid", "message": "bad input"} if bad else None
    assert world.dispatched[1].arguments == {"how": end, "why": why, "a": end}
    assert world.state == end


def test_finally_comes_after_undoing_and_after_a_cancellation() -> None:
    world = World(plan(task("a", compensate=undo()), task("b", "a"), closing=[closing("tidy")]))
    world.succeed("a")
    world.tell(inp.Cancel("ada"))
    world.fail("b", ErrorRecord("undelivered.cancelled", "stopped"))
    world.run_through()
    assert started(world) == ["a", "b", "a.compensate", "tidy"]
    assert world.state == "cancelled"


def test_a_closing_task_that_fails_makes_a_success_a_failure_and_undoes_nothing() -> None:
    world = World(plan(task("a", compensate=undo()), closing=[closing("tidy", retry=ONCE)]))
    world.run_through(fails("tidy"))
    assert started(world) == ["a", "tidy"]
    assert world.finish.error is not None
    assert (world.state, world.finish.error.details["task"]) == ("failed", "tidy")


def test_task_error_takes_precedence_over_a_finally_error() -> None:
    world = World(plan(task("a", retry=ONCE), closing=[closing("tidy", retry=ONCE)]))
    world.run_through(fails("a", "tidy"))
    assert world.finish.error is not None
    assert world.finish.error.details["task"] == "a"


def test_closing_tasks_wait_for_each_other_and_may_map() -> None:
    shelf = closing("shelf", for_each=Template("${{ tasks.a.output }}"), with_={"n": "${{ item }}"})
    world = World(plan(task("a"), closing=[closing("end", "shelf"), shelf]))
    world.run_through(lambda one: [1, 2] if one.task == "a" else None)
    assert started(world) == ["a", "shelf", "shelf", "end"]


def test_outputs_are_evaluated_after_finally() -> None:
    world = World(plan(task("a"), closing=[closing("tidy")], outputs={"a": "${{ tasks.a.output }}"}))
    world.succeed("a", 7)
    assert not world.issued(cmd.Finish)
    world.succeed("tidy")
    assert world.finish.outputs == {"a": 7}


# Crashes


def test_a_crash_at_every_event_comes_to_the_same_end() -> None:
    a_plan = plan(
        task("a", compensate=undo({"slot": "${{ tasks.a.output }}"})),
        task("b", "a", compensate=undo(retry=QUICK)),
        task("c", "b", retry=ONCE),
        closing=[closing("tidy", with_={"how": "${{ run.state }}"})],
    )
    world = World(a_plan)
    world.run_through(fails("c"))
    whole, done = list(world.journal), world.states()
    for boundary in range(1, len(whole)):
        again = World(a_plan, start=False)
        again.now_s = ev.decode(whole[boundary - 1]).at_s
        again.journal = whole[:boundary]
        again.crash()
        again.run_through(fails("c"))
        assert (again.state, again.states()) == ("failed", done)
        undone = [one.task for one in map(ev.decode, again.journal) if isinstance(one, ev.TaskEnded)]
        assert [name for name in undone if name.endswith(".compensate")] == ["b.compensate", "a.compensate"]
        assert again.replayed().run.snapshot() == again.machine.run.snapshot()


def test_view_shows_compensations_and_finally_tasks() -> None:
    world = World(plan(task("a", compensate=undo()), task("b", "a", retry=ONCE), closing=[closing("tidy")]))
    assert set(view(world.machine)["tasks"]) == {"a", "b"}
    world.run_through(fails("b"))
    shown = view(world.machine)["tasks"]
    assert [(name, one.get("role")) for name, one in shown.items()] == [
        ("a", None),
        ("b", None),
        ("a.compensate", "undo"),
        ("tidy", "close"),
    ]
