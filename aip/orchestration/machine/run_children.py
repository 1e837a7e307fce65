"""This module tracks a run's child runs. `Run` updates them as it applies the events of the tasks that run another plan.

The error of such a task's attempt says what became of the child:

    the error                                 the child
    has its id in the detail `run`            has ended, and the attempt has charged what it had spent
    has the detail `child_started`: false     was never submitted
    has the detail `child_started`: true      may still be at work, so the run's end cancels it in a clean-up task
    is another time-out or a cancellation     the same

If the child has succeeded, the attempt's last event has the child's id as its `agent`, and has charged what it had spent.
"""

from __future__ import annotations

from collections.abc import Container, Mapping
from dataclasses import dataclass, field

import msgspec

from ...errors import Cancelled, DeadlineExceeded, ErrorRecord
from ..budget import add
from .run_events import AttemptSucceeded
from .run_tasks import Attempt, TaskRun

ENDED_CHILD, CHILD_STARTED = "run", "child_started"


@dataclass(slots=True)
class Child:
    """The child run of one task or item."""

    # How often the unit has started over under the same key. Each time, its attempts are numbered from 1 again.
    round: int = 0
    resumes: bool = False  # Whether the first attempt of this round resumes the child, or only waits for it.
    may_be_removed: bool = False  # Whether the parent has ended since, which lets retention remove the child.


@dataclass(slots=True)
class Children:
    by_unit: dict[tuple[str, int, int], Child] = field(default_factory=dict)  # By task, generation and unit.
    charged: dict[str, dict[str, int]] = field(default_factory=dict)  # By the id of a child that has ended.

    def of(self, task: TaskRun, unit: int) -> Child:
        return self.by_unit.setdefault((task.name, task.generation_of(unit), unit), Child())

    def attempt_failed(self, attempt: Attempt, error: ErrorRecord, spent: Mapping[str, int]) -> bool:
        """Note a failed attempt, and return whether its child is known not to be at work."""
        if child := error.details.get(ENDED_CHILD):
            self.charge(child, spent)
            return True
        if (has_started := error.details.get(CHILD_STARTED)) is False:
            self._never_started(attempt.task, attempt.unit)
        return not has_started and error.code not in (DeadlineExceeded.code, Cancelled.code)

    def cleaned_up(self, task: TaskRun, unit: int, event: AttemptSucceeded) -> None:
        """Note the result of a clean-up, which is the id of the cancelled child, or "" if there was none."""
        if isinstance(event.value, bytes) and (child := msgspec.msgpack.decode(event.value)):
            self.charge(child, event.spent)
        else:
            self._never_started(task, unit)

    def _never_started(self, task: TaskRun, unit: int) -> None:
        if not self.of(task, unit).may_be_removed:
            del self.by_unit[task.name, task.generation_of(unit), unit]

    def charge(self, child: str, spent: Mapping[str, int]) -> None:
        if spent:
            add(self.charged.setdefault(child, {}), spent)

    def start_over(self, tasks: Container[str], *, resumes: bool, has_ended: bool) -> None:
        """Begin a new round for the children of `tasks`. `has_ended` says whether the parent had ended."""
        for (task, _, _), child in self.by_unit.items():
            child.may_be_removed |= has_ended
            if task in tasks:
                child.round, child.resumes = child.round + 1, resumes
