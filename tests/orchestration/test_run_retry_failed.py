"""A person's retry of a `for_each`: what had finished keeps its result, the others run again."""

from __future__ import annotations

import random
from typing import Any

import msgspec
import pytest
from run_kit import ONCE, PERMANENT, World, agent, plan, task, undo

from aip.orchestration.artifact import ArtifactRef
from aip.orchestration.machine import run_events as ev, run_messages as inp
from aip.orchestration.parse.plan_file import added_source
from aip.orchestration.plan import OutputRule, Plan, Position, Tolerance, Vote
from aip.orchestration.views.run_view import view

AGAIN = inp.RetryFrom("m", "ada", only_failed=True)


def fan(count: int = 5, **fields: Any) -> Plan:
    mapped = task("m", for_each=list(range(count)), with_={"n": "${{ item }}"}, retry=ONCE, **fields)
    return plan(mapped, task("sum", "m", with_={"all": "${{ tasks.m.outputs }}"}))


def failing(*units: int) -> Any:
    return lambda one: PERMANENT if one.task == "m" and one.unit in units else f"{one.task}{one.unit}"


def asked(world: World) -> list[tuple[str, int]]:
    return [(one.task, one.unit) for one in world.dispatched]


def test_only_the_failed_items_run_again_and_the_output_is_whole() -> None:
    world = World(fan())
    world.run_through(failing(1, 3))
    assert world.state == "failed"
    world.dispatched.clear()
    world.tell(AGAIN)
    assert view(world.machine)["tasks"]["m"]["items"] == {
        "total": 5,
        "done": 3,
        "failed": 0,
        "running": 2,
        "waiting_for_retry": 0,
        "kept": 3,
    }
    world.run_through(failing())
    assert asked(world) == [("m", 1), ("m", 3), ("sum", 0)]
    assert world.dispatched[0].idempotency_key == "r-1/m/1/g2"
    assert world.dispatched[2].arguments == {"all": ["m0", "m1", "m2", "m3", "m4"]}
    assert world.state == "succeeded"
    assert world.replayed().run.snapshot() == world.machine.run.snapshot()


def test_items_that_never_started_run_too_and_a_retry_of_a_retry_keeps_more() -> None:
    """R8′."""
    world = World(fan(6, max_parallel=2))
    world.run_through(failing(1))
    done = {unit for name, unit in asked(world) if name == "m" and unit != 1}
    assert len(done) < 5, "the task gave up before it had begun all"
    world.dispatched.clear()
    world.tell(AGAIN)
    world.run_through(failing(5))
    assert asked(world) == [("m", unit) for unit in range(6) if unit not in done]
    world.dispatched.clear()
    world.tell(AGAIN)
    world.run_through(failing())
    assert asked(world) == [("m", 5), ("sum", 0)]
    assert world.state == "succeeded"


@pytest.mark.parametrize("seed", range(20))
def test_an_item_gets_an_unused_key_exactly_if_it_starts_anew(seed: int) -> None:
    """R8′."""
    rng, world = random.Random(seed), World(fan(6, max_parallel=2))
    keys: dict[int, list[str]] = {unit: [] for unit in range(6)}
    anew = set(keys)
    for _ in range(12):
        world.run_through(failing(*rng.sample(range(6), 2)))
        for one in (one for one in world.dispatched if one.task == "m"):
            used = keys[one.unit]
            assert one.idempotency_key not in used if one.unit in anew else one.idempotency_key == used[-1]
            used.append(one.idempotency_key)
            anew.discard(one.unit)
        world.dispatched.clear()
        items, keep = tuple(rng.sample(range(6), rng.randint(0, 2))), rng.random() < 0.4
        world.tell(inp.RetryFrom("m", "ada", True, fresh=not keep, keep=keep, items=items))
        anew.update(() if keep else items or keys)
        assert world.replayed().run.snapshot() == world.machine.run.snapshot()


def test_a_crash_after_the_retry_begins_no_finished_item() -> None:
    world = World(fan())
    world.run_through(failing(1, 3))
    world.tell(AGAIN)
    world.dispatched.clear()
    world.crash()
    world.run_through(failing())
    assert asked(world) == [("m", 1), ("m", 3), ("sum", 0)]


@pytest.mark.parametrize("bad", [(), (0, 1, 2, 3, 4)])
def test_retry_runs_every_item_if_none_or_all_failed(bad: tuple[int, ...]) -> None:
    world = World(fan())
    world.run_through(failing(*bad))
    world.dispatched.clear()
    world.tell(AGAIN)
    world.run_through(failing())
    assert asked(world) == [*(("m", unit) for unit in range(5)), ("sum", 0)]


def test_a_retry_of_all_and_one_in_an_older_journal_run_each_item() -> None:
    world = World(fan())
    world.run_through(failing(1))
    world.dispatched.clear()
    world.tell(inp.RetryFrom("m", "ada"))
    assert len(world.open) == 5
    older = msgspec.msgpack.encode(["run_retried", 1.0, "m", "ada"])
    assert ev.decode(older) == ev.RunRetried(1.0, "m", "ada", only_failed=False)


def test_tolerated_failed_items_can_be_retried() -> None:
    world = World(fan(allow_failures=Tolerance(2)))
    world.run_through(failing(1, 3))
    assert world.state == "succeeded"
    world.dispatched.clear()
    world.tell(AGAIN)
    world.run_through(failing(3))
    assert asked(world) == [("m", 1), ("m", 3), ("sum", 0)]
    assert world.machine.output("m") == ["m0", "m1", "m2", None, "m4"]


def test_retry_of_a_vote_repeats_only_undecided_items() -> None:
    judge = task("m", vote=Vote(("worker",) * 3, quorum=3), for_each=["a", "b", "c"], retry=ONCE)
    world = World(plan(judge, agents=[agent("worker", 9)]))
    world.run_through(lambda one: {"vote": str(one.unit) if one.unit // 3 == 1 else "yes"})
    assert world.error("m").code == "vote.undecided"
    world.dispatched.clear()
    world.tell(AGAIN)
    world.run_through(lambda _: {"vote": "no"})
    assert asked(world) == [("m", 3), ("m", 4), ("m", 5)]
    assert [one["decision"] for one in world.machine.output("m")] == ["yes", "no", "yes"]


def test_retry_reruns_all_items_only_if_a_dependency_was_compensated() -> None:
    before, beside = task("before", compensate=undo()), task("beside", compensate=undo())
    for needs, units in (("before",), [0, 1, 2]), ((), [1]):
        world = World(plan(before, beside, task("m", *needs, for_each=[0, 1, 2], retry=ONCE)))
        world.run_through(lambda one: PERMANENT if one.unit == 1 else "x")
        assert {"before.compensate", "beside.compensate"} < {one.task for one in world.dispatched}
        world.dispatched.clear()
        world.tell(AGAIN)
        world.run_through(lambda _: "y")
        assert sorted(asked(world)) == [("before", 0), ("beside", 0), *(("m", unit) for unit in units)]
        assert world.state == "succeeded"


def test_retry_keeps_finished_artifacts_and_recomputes_expired_ones() -> None:
    for expired in (False, True):
        rule = OutputRule(schema=None, ttl_s=10.0, position=Position("plan.yaml", 1, 1))
        world = World(fan(2, output=rule) if expired else fan(2))
        ref = ArtifactRef("a" * 64, 5_000)
        world.artifacts[ref.sha256] = "large"
        one = world.open.pop(world.asked("m", 0).lease)
        world.tell(inp.Succeeded(one.attempt, one.lease, ref))
        world.fail("m", PERMANENT, unit=1)
        if expired:
            world.crash()
            world.now_s += 20
            world.crash()
        world.dispatched.clear()
        world.tell(AGAIN)
        assert asked(world) == ([("m", 0), ("m", 1)] if expired else [("m", 1)])
        assert (ref in world.machine.run.refs) is not expired


def test_a_task_whose_agents_added_tasks_runs_whole() -> None:
    """Which item added which is not known, and one that runs again may add something else."""
    mapped = task("m", for_each=[0, 1], retry=ONCE)
    world = World(plan(mapped, dynamic_tasks=5))
    extra = added_source({"extra": {"agent": "worker", "capability": "work"}})
    world.tell(inp.AddTasks(world.asked("m", 0).attempt, extra))
    world.run_through(failing(1))
    world.dispatched.clear()
    world.tell(AGAIN)
    assert asked(world) == [("m", 0), ("m", 1)]


def test_failed_items_that_keep_their_records_have_their_keys_and_replicas() -> None:
    world = World(fan())
    world.run_through(failing(1, 3))
    before = [(one.idempotency_key, one.replica) for one in world.dispatched if one.unit in (1, 3)]
    world.dispatched.clear()
    world.tell(inp.RetryFrom("m", "ada", only_failed=True, keep=True))
    assert [(one.idempotency_key, one.replica) for one in world.dispatched] == before
    world.run_through(failing())
    assert world.state == "succeeded"
    assert world.replayed().run.snapshot() == world.machine.run.snapshot()


def test_records_are_not_kept_for_work_that_has_succeeded_or_rests_on_undone_work() -> None:
    world = World(fan())
    world.run_through(failing(1))
    assert "has succeeded" in world.machine.run.retry_scope.why_not_continued("m", only_failed=False)
    world = World(plan(task("seat", compensate=undo()), task("m", "seat", retry=ONCE)))
    world.run_through(failing(0))
    (refusal,) = world.machine.handle(inp.RetryFrom("m", "ada", keep=True), 10**6).refusals
    assert "a compensation has undone" in refusal.error.message
