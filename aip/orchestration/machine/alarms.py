"""The alarms of a run: the times at which its state machine must check a task again. All alarms share one timer.

    alarms.set(at_s, task, unit)    check the task at that time; `unit` may be the index of a delayed work item of the task
    alarms.want(at_s)               wake the machine at that time, without naming a task
    alarms.timer()                  return a new time for the timer if it must fire earlier, or else None
    alarms.due(now_s)               yield the tasks to check now
    alarms.rang()                   record that the timer has fired; this forgets all times passed to `want`

An extra wake-up is harmless. An alarm is dropped if its task has left the run. It is also dropped if a person retried the task
after the alarm was set.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from math import inf

from ...errors import ErrorRecord, Sleeping
from .run_tasks import TaskRun

NO_UNIT = -1
# The minimum delay before a sleeping agent is woken. If the agent's clock is behind, it goes back to sleep at once. Without
# this delay, that would repeat in a tight loop.
SLEEP_S_MIN = 1.0
SLEEP_S_MAX = 367 * 86_400.0  # A day more than `ctx.sleep` allows, in case the agent's clock is ahead.


class Alarms:
    __slots__ = ("_heap", "_order", "_timer_at_s", "_wanted_at_s")

    def __init__(self, order: Sequence[TaskRun]) -> None:
        """`order` lists the run's tasks by task number. The caller may add and remove tasks later."""
        self._order = order
        # Each entry is (due time, task number, the task's retry generation, unit of work).
        self._heap: list[tuple[float, int, int, int]] = []
        self._timer_at_s = inf
        self._wanted_at_s = inf

    def want(self, at_s: float | None) -> None:
        if at_s is not None and at_s < self._wanted_at_s:
            self._wanted_at_s = at_s

    def set(self, at_s: float | None, task: TaskRun, unit: int = NO_UNIT) -> None:
        if at_s is not None:
            heappush(self._heap, (at_s, task.number, task.generation, unit))
            self.want(at_s)

    def timer(self) -> float | None:
        if self._wanted_at_s >= self._timer_at_s:
            return None
        self._timer_at_s = self._wanted_at_s
        return self._timer_at_s

    def due(self, now_s: float) -> Iterator[tuple[TaskRun, int]]:
        """Yield (task, unit or `NO_UNIT`) for each due alarm. New alarms may be set during the iteration."""
        while self._heap and self._heap[0][0] <= now_s:
            _, number, generation, unit = heappop(self._heap)
            if number < len(self._order) and self._order[number].generation == generation:
                yield self._order[number], unit

    def rang(self) -> None:
        self._timer_at_s = inf
        self._wanted_at_s = self._heap[0][0] if self._heap else inf


def wakes_at_s(error: ErrorRecord, now_s: float) -> float | None:
    """Return the wake-up time in a `Sleeping` error, or None for any other error."""
    until_s = error.details.get("until_s")
    if (
        error.code != Sleeping.code
        or not isinstance(until_s, int | float)
        or not until_s <= now_s + SLEEP_S_MAX
    ):
        return None
    return max(float(until_s), now_s + SLEEP_S_MIN)
