"""The queue of ready tasks, and the rule for when a task is ready. Tasks on the critical path start first.

A task's `when` setting says how its dependencies must end for it to start. A cancelled dependency counts as failed:

    when            starts                                          is skipped
    all_ok          when all have succeeded                         as soon as one has not succeeded
    none_failed     when all have ended and none failed             as soon as one has failed; a skipped one is no failure
    any_ok          when all have ended and one succeeded           when all have ended and none succeeded
    always          when all have ended                             never

`any_ok` waits for the slowest dependency too: a task's arguments must not depend on which dependency ended first, or the run
could not be repeated.

Order. Ready tasks start by priority (low, normal, high), then by *upward rank*: a task's own weight plus the largest rank among
the tasks that depend on it, which is the length of the longest path from the task to an end of the plan. This is list scheduling
as in HEFT (Topcuoglu, Hariri, Wu, "Performance-effective and low-complexity task scheduling for heterogeneous computing", IEEE
TPDS 13(3), 2002). On identical workers, a run takes at most twice the optimal time (Graham 1969), and usually within 10 % of it.
Tasks do not run in stages: a task is ready the moment its own dependencies have ended.

Weights are seconds. Without measurements every task weighs 1, so the rank counts tasks.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from enum import Enum
from heapq import heapify, heappop, heappush

from ..plan import When


class Release(Enum):
    WAIT = "wait"
    START = "start"
    SKIP = "skip"


def release(when: When, *, ok: int, failed: int, skipped: int, waiting: int) -> Release:
    """Decide whether a task starts, waits or is skipped, from the counts of its dependencies' outcomes."""
    if (when is When.ALL_OK and failed + skipped) or (when is When.NONE_FAILED and failed):
        return Release.SKIP
    if waiting:
        return Release.WAIT
    if when is When.ANY_OK and not ok and failed + skipped:
        return Release.SKIP
    return Release.START


class ReadyQueue:
    """A queue of tasks that are ready to start, identified by their task numbers.

    Tasks are ordered by priority, then by critical path, then by their order in the plan.

    A `for_each` task has a single entry, which stays queued until all its items have started. A plan can limit the concurrency
    of tasks with a given label. Tasks blocked by such a limit are set aside, so that they do not delay other tasks.
    """

    __slots__ = ("_heap", "_keys", "_queued", "aside")

    def __init__(self, ranks: Sequence[float] = (), priorities: Sequence[int] = ()) -> None:
        urgency = priorities or [0] * len(ranks)
        order = zip(urgency, ranks, range(len(ranks)), strict=True)
        self._keys = [(-int(priority), -rank, number) for priority, rank, number in order]
        self._heap: list[tuple[int, float, int]] = []
        self._queued: set[int] = set()
        # The tasks that are set aside, by the label that blocks them.
        self.aside: dict[str, list[tuple[int, float, int]]] = {}

    def __bool__(self) -> bool:
        return bool(self._heap)

    def __len__(self) -> int:
        return len(self._heap)

    # Tasks

    @property
    def task_count(self) -> int:
        return len(self._keys)

    def add_task(self, rank: float, priority: int = 0) -> None:
        """Register a new task under the next free task number, without queueing it. A higher `rank` starts earlier."""
        self._keys.append((-priority, -rank, len(self._keys)))

    def rank(self, number: int) -> float:
        return -self._keys[number][1]

    def remove_tasks(self, task_count: int) -> None:
        """Forget all tasks whose number is `task_count` or higher, so that their numbers can be reused."""
        del self._keys[task_count:]
        for heap in (self._heap, *self.aside.values()):
            heap[:] = [key for key in heap if key[2] < task_count]
            heapify(heap)
        self._queued = {number for number in self._queued if number < task_count}

    # Queue

    def push(self, number: int) -> None:
        if number not in self._queued:
            self._queued.add(number)
            heappush(self._heap, self._keys[number])

    def first(self) -> int:
        return self._heap[0][2]

    def pop(self) -> int:
        number = heappop(self._heap)[2]
        self._queued.discard(number)
        return number

    def set_aside(self, label: str) -> None:
        """Set the first task aside, because the concurrency limit for `label` is reached.

        The task still counts as queued. `restore` puts it back once the limit allows.
        """
        heappush(self.aside.setdefault(label, []), heappop(self._heap))

    def restore(self, room: Callable[[str], int]) -> None:
        """Requeue tasks that were set aside: up to `room(label)` for each label, the most urgent first."""
        for label in list(self.aside):
            waiting = self.aside[label]
            for _ in range(min(room(label), len(waiting))):
                heappush(self._heap, heappop(waiting))
            if not waiting:
                del self.aside[label]
