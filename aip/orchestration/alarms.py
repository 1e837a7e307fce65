"""The alarms of a run: when its machine looks at which task again, and the one timer that its shell keeps for all of them.

    alarms.set(at_s, task, unit)    look at this task, or at this delayed unit of it, at that time
    alarms.want(at_s)               wake the machine then; what is due follows from the run's state
    alarms.timer()                  the time for the shell's timer, if that has to ring earlier than it was told
    alarms.due(now_s)               what has to be looked at now
    alarms.rang()                   the timer has rung, and whoever needs another one wants it again

A timer too many does no harm. An alarm of an earlier generation of a task, or of a task that has left the run, is dropped.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from heapq import heappop, heappush
from math import inf

from ..errors import ErrorRecord, Sleeping
from .run_tasks import TaskRun

NO_UNIT = -1
# The clock of the agent's node may be behind: its sleep is then not over when it is due here.
SLEEP_S_MIN = 1.0
SLEEP_S_MAX = 367 * 86_400.0  # A day more than `ctx.sleep` takes, for a clock that is ahead.


class Alarms:
    __slots__ = ("_heap", "_order", "_timer_at_s", "_wanted_at_s")

    def __init__(self, order: Sequence[TaskRun]) -> None:
        """`order` has the run's tasks by number. It may grow and shrink."""
        self._order = order
        self._heap: list[tuple[float, int, int, int]] = []  # (when, task, generation, unit)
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
        """Tasks with the unit that was named, or `NO_UNIT`. New alarms may be set meanwhile."""
        while self._heap and self._heap[0][0] <= now_s:
            _, number, generation, unit = heappop(self._heap)
            if number < len(self._order) and self._order[number].generation == generation:
                yield self._order[number], unit

    def rang(self) -> None:
        self._timer_at_s = inf
        self._wanted_at_s = self._heap[0][0] if self._heap else inf


def wakes_at_s(error: ErrorRecord, now_s: float) -> float | None:
    """When to repeat an attempt whose work sleeps; None for any other error."""
    until_s = error.details.get("until_s")
    if (
        error.code != Sleeping.code
        or not isinstance(until_s, int | float)
        or not until_s <= now_s + SLEEP_S_MAX
    ):
        return None
    return max(float(until_s), now_s + SLEEP_S_MIN)
