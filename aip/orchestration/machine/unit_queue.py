"""The queue that decides which unit of a run starts next. A unit is one call of a task, such as one item of a `for_each`.

Tasks are ordered as in `ready_queue.py`. Within a task, due retries come before units that have never started.

A task is skipped in three cases. It already has `max_parallel` running units. One of its labels is at the plan's
`concurrency_by_label` limit. Or it needs budget that other tasks have reserved.

A task also starts no new unit while too many of its units wait for people. Below that limit, waiting units cost the others
nothing: they take no slot, and their gates are looked at only after an event that concerns them (`note`).
"""

from __future__ import annotations

from collections.abc import Mapping
from heapq import heappop, heappush

from ..graph import upward_ranks
from . import run_events as ev
from .decision import unsettled_units
from .ready_queue import ReadyQueue
from .run_state import Run
from .run_tasks import DELAYED, TaskRun

# These limit the number of a task's open gates, and the total size of the call arguments that they show. At either limit, the
# task starts no more items. Every status report of a run includes all open gates, and must fit into one packet.
OPEN_GATES_MAX = 10_000
OPEN_CALLS_CHARS_MAX = 8 * 2**20


class UnitQueue:
    __slots__ = ("_changed", "_due", "_run", "_short", "_tasks")

    def __init__(self, run: Run, weights: Mapping[str, float] | None = None) -> None:
        """`weights` holds the expected duration of each task in seconds."""
        order, ranks = run.order, upward_ranks(run.plan, weights)
        # An auctioned task has a helper task that collects the bids. The helper is not in the plan, so it has no rank yet. Rank
        # it above the auctioned task, which waits for it.
        if len(order) > len(ranks):
            ranks |= {task.bids.name: 1.0 + ranks[task.name] for task in order if task.bids is not None}
        self._run = run
        self._tasks = ReadyQueue([ranks[task.name] for task in order], [task.spec.priority for task in order])
        self._due: dict[int, list[int]] = {}  # For each task, a heap of its delayed units that are due.
        self._short: list[TaskRun] = []  # Tasks that wait for budget.
        # For each task, the units whose waits may have changed. A task without an entry needs a look at all of them.
        self._changed: dict[int, set[int]] = {}

    def __bool__(self) -> bool:
        return bool(self._tasks)

    # Tasks

    def add_new(self) -> list[TaskRun]:
        """Register and return the tasks that were added to the run since the last call.

        Among tasks of equal priority and rank, the new tasks start last, in the order in which they were added.
        """
        new = self._run.order[self._tasks.task_count :]
        for task in new:
            # A running task (`adder`) can add new tasks to the run. Its dependents wait for the new tasks too, so the new tasks
            # inherit its rank.
            rank = 0.0 if task.adder is None else self._tasks.rank(task.adder.number)
            self._tasks.add_task(rank, task.spec.priority)
        return new

    def remove_gone(self) -> None:
        """Forget the tasks that a retry has removed from the end of the run's task list."""
        self._tasks.remove_tasks(len(self._run.order))

    # Queueing and starting units

    def push(self, task: TaskRun) -> None:
        """Queue a task that may have a unit to start."""
        self._tasks.push(task.number)

    def push_due(self, task: TaskRun, unit: int) -> None:
        """Queue a delayed unit whose time has come."""
        heappush(self._due.setdefault(task.number, []), unit)
        self._tasks.push(task.number)

    def started(self, task: TaskRun, unit: int) -> None:
        """Remove the task's call number `unit`, which has just started, from the queue of due retries.

        Otherwise, if that call failed again soon, the stale entry would make its next retry start without the delay.
        """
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
        """Return the task to start next and the number of its call (such as a `for_each` item), or None.

        The same call is returned until it starts, fails or waits for budget.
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
        """Return how many more attempts may start under the plan's `concurrency_by_label` limit for `label`."""
        return self._run.plan.limits.concurrency_by_label[label] - self._run.label_loads[label]

    def _next_of(self, task: TaskRun) -> int | None:
        units = task.units
        if task.state.terminal or units is None:
            return None
        limit = task.spec.max_parallel
        if limit is not None and units.running >= limit:
            return None  # The task is at `max_parallel`. It is queued again when one of its calls ends.
        if task.is_lost:
            return next((unit for unit, is_due in unsettled_units(self._run, task).items() if is_due), None)
        due = self._due.get(task.number)
        while due:
            if units.phases[due[0]] == DELAYED:
                return due[0]
            heappop(due)
        gates = self._run.open_gates.get(task.number)
        if gates and (len(gates) >= OPEN_GATES_MAX or sum(gates.values()) >= OPEN_CALLS_CHARS_MAX):
            return None  # Too many of the task's calls wait for people. It is queued again when a wait ends.
        return units.cursor if units.cursor < units.count else None

    # Units that wait for people

    def note(self, event: ev.AnyEvent) -> None:
        """Remember the unit whose wait an event may change. The event must not have been applied yet."""
        run = self._run
        if isinstance(event, ev.AttemptSucceeded | ev.AttemptFailed | ev.AttemptFenced):
            number, unit = run.in_flight[event.lease].task.number, run.in_flight[event.lease].unit
        elif isinstance(event, ev.UnitFailed | ev.ApprovalAsked):
            number, unit = run.tasks[event.task].number, event.unit
        elif isinstance(event, ev.TaskEnded) and (
            approval := run.approvals.get(run.tasks[event.task].number)
        ):
            _, number, unit = approval
        else:
            if isinstance(event, ev.RunRetried | ev.RunEnding):
                self._changed.clear()
            return
        if number in self._changed:
            self._changed[number].add(unit)

    def take_changed(self, task: TaskRun) -> list[int]:
        """Return the task's units with gates whose waits may have changed since the last call."""
        gates, changed = self._run.unit_gates, self._changed.get(task.number)
        self._changed[task.number] = set()
        if changed is None:
            return sorted(unit for number, unit in gates if number == task.number)
        return sorted(unit for unit in changed if (task.number, unit) in gates)

    # Budget

    def wait_for_budget(self) -> None:
        """Set aside the task of the next unit until `budget_returned` is called."""
        self._short.append(self._run.order[self._tasks.pop()])

    def budget_returned(self) -> None:
        for task in self._short:
            self._tasks.push(task.number)
        self._short.clear()
