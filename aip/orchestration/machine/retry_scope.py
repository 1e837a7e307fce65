"""Finds the tasks that a person's retry runs again, and the work that it can keep. `run_retries.py` carries the retry out."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from itertools import groupby
from typing import NamedTuple

from ...errors import UsageError
from ...runtime.waits import DIVERGED
from ..plan import Role
from .run_lifecycle import TaskState
from .run_tasks import COMPENSATION_SUFFIX, DONE, TaskRun, downstream_with_added

RANGES_MAX = 50  # The most ranges of items that a message lists.


def item_ranges(items: Iterable[int]) -> str:
    """Write indices as `--items` takes them: `3,7-9`. A list that is cut ends in `...`, which `--items` refuses."""
    groups = groupby(enumerate(sorted(items)), lambda pair: pair[1] - pair[0])
    spans = ([item for _, item in group] for _, group in groups)
    ranges = [f"{span[0]}-{span[-1]}" if len(span) > 1 else str(span[0]) for span in spans]
    return ",".join(ranges[:RANGES_MAX]) + ",..." * (len(ranges) > RANGES_MAX)


class RetryScope(NamedTuple):
    """Answers for a retry from a run's tasks, by name and in order."""

    tasks: Mapping[str, TaskRun]
    order: Sequence[TaskRun]

    def again_from(self, *names: str) -> list[TaskRun]:
        """Return the tasks that must run again if a person retries the tasks in `names`.

        These are those tasks, every task that a compensation has undone, and all their dependants. A compensation or a clean-up
        runs again alone.
        """
        if names and (first := self.tasks[names[0]]).spec.role is Role.UNDO:
            return [first]
        return downstream_with_added([*(self.tasks[name] for name in names), *self.undone()])

    def can_keep_items(self, name: str) -> bool:
        """Return whether a retry can keep the task's finished items. It cannot if the task or a dependency was compensated."""
        task = self.tasks[name]
        return bool(task.finished_units()) and task not in downstream_with_added(self.undone())

    def check_selection(self, name: str, items: Collection[int]) -> None:
        """Raise `UsageError` unless a retry of the task `name` can be limited to these items, if any are given."""
        task = self.tasks[name]
        if not items:
            return
        if task.spec.for_each is None or task.units is None:
            raise UsageError(f"{name} has no items to select", hint="retry it without a selection")
        if wrong := [item for item in items if not 0 <= item < task.units.count]:
            raise UsageError(f"{name} has the items 0 to {task.units.count - 1}, and no item {wrong[0]}")
        reasons = {
            "it is a vote": task.votes is not None,
            "its results were deleted after their `output.ttl`": task.expired,
            "its agents have added tasks": any(other.spec.role is not Role.APPROVAL for other in task.added),
            "a compensation has begun to undo it, or a task that it depends on": task
            in downstream_with_added(self.undone()),
        }
        if reason := next(filter(reasons.get, reasons), ""):
            raise UsageError(
                f"a retry of {name} cannot be limited to some items: {reason}", hint="retry the whole task"
            )

    def diverged_from(self, name: str) -> tuple[str, ...]:
        """Return the tasks in `again_from(name)` that failed because their agent's replay diverged from its recorded steps.

        These tasks keep their recorded steps, unless the retry sets `fresh`.
        """
        undone = self.undone()
        again = (task for task in self.again_from(name) if not task.spec.plan and task not in undone)
        return tuple(task.name for task in again if task.error and task.error.code == DIVERGED)

    def why_not_continued(self, name: str, only_failed: bool, items: Collection[int] = ()) -> str:
        """Return why a retry of the task `name` cannot keep its idempotency keys and its completed steps, or "" if it can."""
        task = self.tasks[name]
        for undone in self.undone():
            if not self.is_undone(undone) and task in downstream_with_added([undone]):
                return f"the compensation of {undone.name} has begun, but has not succeeded"
        if task in downstream_with_added(self.undone()):
            return f"a compensation has undone {name}, or a task that it depends on"
        if task.spec.agent is None and task.spec.plan is None:
            return f"{name} names no single agent, so the retry may go to an agent without its records"
        kept = task.finished_units(items) if only_failed else ()
        if task.units and task.units.done > sum(task.units.phases[unit] == DONE for unit in kept):
            return f"work of {name} that has succeeded would run again"
        return ""

    def is_undone(self, task: TaskRun) -> bool:
        """Return whether the task's compensation has succeeded."""
        undo = self.tasks.get(task.name + COMPENSATION_SUFFIX)
        return undo is not None and undo.state is TaskState.SUCCEEDED

    def is_unit_undone(self, task: TaskRun, unit: int | None) -> bool:
        """Return whether a compensation has undone what a unit of the task has done. None stands for any of its units.

        The compensation of a `for_each` leaves out the unfinished items, whatever they have done before they stopped.
        """
        if not self.is_undone(task):
            return False
        if unit is not None:
            return task.is_finished(unit)
        return task.units is not None and all(map(task.is_finished, range(task.units.count)))

    def undone(self) -> list[TaskRun]:
        return [
            self.tasks[task.name.removesuffix(COMPENSATION_SUFFIX)]
            for task in self.order
            if task.spec.role is Role.UNDO and task.started_at_s is not None and not task.is_clean_up
        ]
