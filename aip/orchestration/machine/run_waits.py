"""Reads from a run's state (`run_state.py`) which of its work sleeps, and which waits for a person."""

from __future__ import annotations

from math import inf

from ...runtime.waits import QuestionWait
from .run_lifecycle import RunState
from .run_state import Run
from .run_tasks import TaskRun


def sleepers(run: Run) -> dict[int, float]:
    """Return the earliest wake-up time of each task that has sleeping work, by task number."""
    wake_times: dict[int, float] = {}
    for (number, unit), repeat in run.repeats.items():
        if repeat.is_asleep and (units := run.order[number].units) is not None:
            wake_times[number] = min(units.delays[unit], wake_times.get(number, inf))
    return wake_times


def wakes_at_s(run: Run) -> float | None:
    """Return the time at which a sleeping run continues by itself; None if it is paused, working or not asleep."""
    if run.in_flight or run.state is RunState.PAUSED:
        return None
    return min(sleepers(run).values(), default=None)


def is_waiting(run: Run) -> bool:
    """Return whether the run is idle while it waits for approvals or for agents' sleeps to end.

    If another run's task started this run, idle time does not count against that task's timeout.
    """
    if run.in_flight:
        return all(attempt.waits_since_s is not None for attempt in run.in_flight.values())
    return any(
        repeat.is_asleep
        or any(not isinstance(asked, QuestionWait | None) for asked in map(run.asked_by, repeat.gates))
        for repeat in run.repeats.values()
    )


def awaits_approval(run: Run, task: TaskRun, unit: int) -> bool:
    """Return whether the task's delayed unit of work `unit` waits for a person's approval rather than for a time."""
    repeat = run.repeats.get((task.number, unit))
    return repeat is not None and bool(repeat.gates) and not repeat.is_asleep


def unapproved_count(run: Run) -> int:
    """Return the number of tasks or `for_each` items that can continue only after a person's decision."""
    waiting = (repeat.gates for repeat in run.repeats.values() if repeat.gates and not repeat.is_asleep)
    return sum(not any(run.tasks[name].state.terminal for name in gates) for gates in waiting)
