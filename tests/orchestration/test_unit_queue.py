"""Which unit of a run starts next."""

from __future__ import annotations

from run_kit import plan, task

from aip.orchestration.machine.run_state import Run
from aip.orchestration.machine.unit_queue import UnitQueue


def queued(run: Run, **units: int) -> UnitQueue:
    queue = UnitQueue(run)
    for name, count in units.items():
        run.tasks[name].create_units(count)
        queue.push(run.tasks[name])
    return queue


def begun(queue: UnitQueue, most: int = 100) -> list[tuple[str, int]]:
    """Start units until none is left, as the machine does."""
    found = []
    while len(found) < most and (unit := queue.next()) is not None:
        one, number = unit
        assert one.units is not None
        one.units.start(number)
        found.append((one.name, number))
    return found


def test_task_with_dependents_goes_first_with_all_its_units() -> None:
    run = Run(plan(task("leaf"), task("root", for_each=[1, 2]), task("after", "root")))
    assert begun(queued(run, leaf=1, root=2)) == [("root", 0), ("root", 1), ("leaf", 0)]


def test_a_unit_whose_retry_is_due_goes_before_those_that_never_started() -> None:
    run = Run(plan(task("each", for_each=[1, 2, 3])))
    queue, each = queued(run, each=3), run.tasks["each"]
    assert begun(queue, 2) == [("each", 0), ("each", 1)]
    assert each.units is not None
    each.units.delay(0, 5.0, counted=True)
    queue.push_due(each, 0)
    assert queue.is_due(each, 0)
    assert begun(queue) == [("each", 0), ("each", 2)]


def test_a_task_waits_while_enough_of_its_units_are_at_work() -> None:
    run = Run(plan(task("each", for_each=[1, 2, 3], max_parallel=2)))
    queue, each = queued(run, each=3), run.tasks["each"]
    assert begun(queue) == [("each", 0), ("each", 1)]
    assert each.units is not None
    each.units.finish(0, b"")
    queue.push(each)
    assert begun(queue) == [("each", 2)]


def test_a_full_label_holds_up_no_other_task() -> None:
    run = Run(
        plan(
            task("slow", labels={"api": "x"}),
            task("free"),
            task("after", "slow"),
            concurrency_by_label={"api=x": 1},
        )
    )
    run.label_loads["api=x"] = 1
    queue = queued(run, slow=1, free=1)
    assert begun(queue) == [("free", 0)]
    run.label_loads["api=x"] = 0
    assert begun(queue) == [("slow", 0)]


def test_a_task_without_budget_waits_until_some_comes_back() -> None:
    run = Run(plan(task("dear"), task("after", "dear"), task("cheap")))
    queue = queued(run, dear=1, cheap=1)
    assert queue.next() == (run.tasks["dear"], 0)
    queue.wait_for_budget()
    assert begun(queue) == [("cheap", 0)]
    queue.budget_returned()
    assert begun(queue) == [("dear", 0)]
