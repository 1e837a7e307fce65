"""The queue of a run's units that can start, which decides the unit to start next.

Tasks are ordered as in `ready_queue.py`. Within a task, a unit whose retry is due comes first, then the next unit that has
never started. A task is passed over while it has `max_parallel` units running, while one of its labels is at its limit, and
while it waits for budget that others have reserved. While too many of its units wait for people, it starts no new one.
"""

from __future__ import annotations

from collections.abc import Mapping
from heapq import heappop, heappush

from .graph import upward_ranks
from .ready_queue import ReadyQueue
from .run_state import Run
from .run_tasks import CALLS_CHARS_MAX, DELAYED, OPEN_GATES_MAX, TaskRun


class UnitQueue:
    __slots__ = ("_due", "_run", "_short", "_tasks")

    def __init__(self, run: Run, weights: Mapping[str, float] | None = None) -> None:
        """`weights` holds the expected duration of each task in seconds."""
        order, ranks = run.order, upward_ranks(run.plan, weights)
        if len(order) > len(ranks):  # Bids precede the auctioned task and all that depends on it.
            ranks |= {task.bids.name: 1.0 + ranks[task.name] for task in order if task.bids is not None}
        self._run = run
        self._tasks = ReadyQueue([ranks[task.name] for task in order], [task.spec.priority for task in order])
        self._due: dict[int, list[int]] = {}  # For each task, a heap of its delayed units that are due.
        self._short: list[TaskRun] = []  # Tasks that wait for budget.

    def __bool__(self) -> bool:
        return bool(self._tasks)

    # Tasks

    def add_new(self) -> list[TaskRun]:
        """Register and return the tasks that have joined the run. They start after tasks of equal rank, in order of arrival."""
        new = self._run.order[self._tasks.task_count :]
        for task in new:
            # Tasks that wait for the adding task also wait for this one, so it is as urgent as the adding task.
            rank = 0.0 if task.adder is None else self._tasks.rank(task.adder.number)
            self._tasks.add_task(rank, task.spec.priority)
        return new

    def remove_gone(self) -> None:
        """Forget tasks that were removed from the end of the run's order."""
        self._tasks.remove_tasks(len(self._run.order))

    # Work

    def push(self, task: TaskRun) -> None:
        """Queue a task that may have a unit to start."""
        self._tasks.push(task.number)

    def push_due(self, task: TaskRun, unit: int) -> None:
        """Queue a delayed unit whose time has come."""
        heappush(self._due.setdefault(task.number, []), unit)
        self._tasks.push(task.number)

    def started(self, task: TaskRun, unit: int) -> None:
        """Remove a started unit from the due units, since it may be delayed again before its task is next checked."""
        due = self._due.get(task.number)
        while due and due[0] == unit:
            heappop(due)

    def is_due(self, task: TaskRun, unit: int) -> bool:
        return unit in self._due.get(task.number, ())

    def forget(self, task: TaskRun) -> None:
        """Forget the due units of a task that has ended or restarts, and requeue the tasks that wait for budget."""
        if self._due:
            self._due.pop(task.number, None)
        if self._short:
            self.budget_returned()

    def next(self) -> tuple[TaskRun, int] | None:
        """Return the (task, unit) to start next, or None.

        The same unit is returned until it starts, fails or waits for budget.
        """
        tasks = self._tasks
        while tasks or tasks.aside:
            if tasks.aside:
                tasks.restore(self._room)
                if not tasks:
                    return None
            task = self._run.order[tasks.first()]
            unit = self._next_of(task)
            if unit is None:
                tasks.pop()
            elif task.limited_by and (
                full := next((label for label in task.limited_by if self._room(label) <= 0), None)
            ):
                tasks.set_aside(full)
            else:
                return task, unit
        return None

    def _room(self, label: str) -> int:
        """Return how many more attempts with this label may be in flight."""
        return self._run.plan.limits.concurrency_by_label[label] - self._run.label_loads[label]

    def _next_of(self, task: TaskRun) -> int | None:
        units = task.units
        if task.state.terminal or units is None or task.is_lost:
            return None
        limit = task.spec.max_parallel
        if limit is not None and units.running >= limit:
            return None  # The task is queued again when one of its running units ends.
        due = self._due.get(task.number)
        while due:
            if units.phases[due[0]] == DELAYED:
                return due[0]
            heappop(due)
        gates = self._run.open_gates.get(task.number)
        if gates and (len(gates) >= OPEN_GATES_MAX or sum(gates.values()) >= CALLS_CHARS_MAX):
            return None  # The task is queued again when one of its gates ends.
        return units.cursor if units.cursor < units.count else None

    # Budget

    def wait_for_budget(self) -> None:
        """Set aside the task of the next unit until `budget_returned` is called."""
        self._short.append(self._run.order[self._tasks.pop()])

    def budget_returned(self) -> None:
        for task in self._short:
            self._tasks.push(task.number)
        self._short.clear()
