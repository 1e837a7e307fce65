"""The expiry of results (`output.ttl`): a task's artifacts are released after their ttl, once no other task needs them.

A result that is read by the plan's outputs, a compensation or a `finally` task is kept as long as the run.
"""

from __future__ import annotations

from ..artifact import ArtifactRef
from ..plan import Plan, TaskSpec
from .run_tasks import TaskRun, tasks_read_late


class ResultExpiry:
    __slots__ = ("_plan", "_read_late", "is_used")

    def __init__(self, plan: Plan) -> None:
        self._plan = plan
        self._read_late: frozenset[str] = frozenset()
        self.is_used = False  # Most plans have no `ttl`, and can skip the search for expired results.
        for spec in plan.tasks.values():
            self.add(spec)

    def add(self, spec: TaskSpec) -> None:
        """Register a task of the plan, or one that joins the run."""
        if not self.is_used and spec.output is not None and spec.output.ttl_s is not None:
            self.is_used = True
            self._read_late = tasks_read_late(self._plan)

    def at_s(self, task: TaskRun) -> float | None:
        """Return when the artifacts of the task's result expire, or None if it has none or they are still needed."""
        rule, units = task.spec.output, task.units
        if rule is None or rule.ttl_s is None or task.finished_at_s is None or units is None:
            return None
        if task.expired or task.name in self._read_late:
            return None
        if not all(other.state.terminal for other in task.dependants):
            return None
        if not any(isinstance(value, ArtifactRef) for value in units.values):
            return None
        return task.finished_at_s + rule.ttl_s
