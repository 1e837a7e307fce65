"""Collects the events and commands that a run's state machine (`run.py`) produces for one batch of inputs.

It also has the operations that the `run_*` modules share.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping

import msgspec

from ...errors import AIPError, ErrorRecord, to_record
from ...storage.settings import Limits
from .. import vote
from ..artifact import ArtifactRef
from ..expressions.expression import EFFORT
from ..plan import Role
from . import run_events as ev, run_messages as msg
from .alarms import Alarms
from .result_expiry import ResultExpiry
from .run_lifecycle import TaskState
from .run_state import Run
from .run_tasks import TaskRun
from .run_values import Load, Scopes
from .unit_queue import UnitQueue

# After this many steps of expression evaluation (about 50 ms), a run yields to the other runs in its process.
STEP_EFFORT_MAX = 250_000

# Returns whether a capability is durable, given the agent's name in the plan (if any) and the capability's name.
IsDurable = Callable[[str | None, str], bool]


class RunStep:
    """Collects the events and commands that a `RunMachine` produces while it handles one batch of inputs (a *step*).

    Each machine has one instance. Its queues and alarms persist between steps, and are rebuilt from the state after a crash.
    """

    def __init__(
        self,
        run: Run,
        load: Load,
        limits: Limits,
        weights: Mapping[str, float] | None,
        is_durable: IsDurable | None,
    ) -> None:
        self.run = run
        self.limits = limits
        self.is_durable = is_durable
        # True if the run is a cancelled service whose unfinished messages must be cancelled too.
        self.has_messages = False
        self.scopes = Scopes(run, load, limits)
        self.queue = UnitQueue(run, weights)
        self.alarms = Alarms(run.order)
        self.expiry = ResultExpiry(run.plan)
        # Tasks whose new state has not been acted on yet.
        self.changed: deque[TaskRun] = deque()
        self.progress: dict[
            str, msg.AttemptProgress
        ] = {}  # Each task's latest progress report, for display only.
        self.gates: list[TaskRun] = []  # Gates that are ready to open.
        # Artifacts to release after this step, if still unreferenced.
        self.unneeded: set[ArtifactRef] = set()
        self.now_s = 0.0
        self.result = msg.Step()
        self._effort_max = 0

    def begin(self, now_s: float) -> None:
        # The journal's times never decrease, even if the clock was set back.
        self.now_s = max(self.now_s, now_s)
        self.result = msg.Step()
        self.unneeded.clear()
        self._effort_max = EFFORT.steps + STEP_EFFORT_MAX

    @property
    def is_long(self) -> bool:
        return EFFORT.steps > self._effort_max

    def emit(self, event: ev.AnyEvent) -> None:
        if self.run.approvals:
            self.queue.note(event)
        self.run.apply(event)
        self.result.events.append(event)

    def command(self, command: msg.Command) -> None:
        self.result.commands.append(command)

    def take_in_new_tasks(self) -> None:
        self.changed.extend(self.register_new_tasks())

    def register_new_tasks(self) -> list[TaskRun]:
        new = self.queue.add_new()
        for task in new:
            self.expiry.add(task.spec)
        return new

    def skip(self, task: TaskRun, reason: str) -> None:
        self.emit(ev.TaskSkipped(self.now_s, task.name, reason))
        self._after_end(task)

    def end(self, task: TaskRun, state: TaskState, error: ErrorRecord | None = None) -> None:
        self.emit(ev.TaskEnded(self.now_s, task.name, state, error))
        self._after_end(task)

    def _after_end(self, task: TaskRun) -> None:
        """Queue the dependants of an ended task for a check, cancel its open approvals, and schedule the expiry of results."""
        self.scopes.forget(task)
        self.queue.forget(task)
        self.changed.extend(task.dependants)
        if task.spec.role is Role.APPROVAL and task.adder is not None:
            self.changed.append(task.adder)
        for gate in task.added:
            if gate.spec.role is Role.APPROVAL and not gate.state.terminal:
                self.end(gate, TaskState.CANCELLED)  # Its answer is no longer needed.
        if self.expiry.is_used:
            self.set_expiry(task)
            for need in task.needs:
                self.set_expiry(need)

    def fail_unit(self, task: TaskRun, unit: int, error: AIPError) -> None:
        """Fail the task's unit of work `unit` with `error`, because no attempt can be started for it."""
        record = located(task, unit, to_record(error))
        self.emit(ev.UnitFailed(self.now_s, task.name, unit, record))
        self.changed.append(task)

    def delay(self, task: TaskRun, unit: int, until_s: float) -> None:
        if until_s <= self.now_s:
            self.queue.push_due(task, unit)
        else:
            self.alarms.set(until_s, task, unit)

    def charge(self, act: msg.Charge) -> None:
        if act.reservation and act.reservation not in self.run.calls_in_flight:
            return  # This charge is a duplicate.
        task, spent = self.run.tasks.get(act.task), self.run.countable(act.spent)
        if spent or act.reservation:
            name, in_report = (
                ("", False) if task is None else (task.name, task.is_in_flight and not act.is_restored)
            )
            self.emit(ev.CallsCharged(self.now_s, spent, None, name, act.reservation, in_report))

    def count_cost(self, act: msg.CountCost) -> None:
        is_new = act.number > self.run.costs_last.get(act.holder, 0)
        if is_new and act.task in self.run.tasks and not self.run.has_ended:
            self.emit(ev.CostCounted(self.now_s, act.task, act.unit, act.cost, act.holder, act.number))

    def set_expiry(self, task: TaskRun) -> None:
        at_s = self.expiry.at_s(task)
        if at_s is not None:
            self.alarms.set(max(at_s, self.now_s), task)

    def expire_output(self, task: TaskRun) -> None:
        """Release the artifacts of the task's result if they have expired."""
        at_s, run = self.expiry.at_s(task), self.run
        if run.unfinished and (run.ending or run.phase is not Role.WORK) and not run.has_ended:
            # The result must stay. Interrupted calls may be sent again to clean up, and their arguments may use this result.
            # The expiry is checked again when the run ends.
            return
        if at_s is not None and at_s <= self.now_s:
            assert task.units is not None
            refs = {value for value in task.units.values if isinstance(value, ArtifactRef)}
            self.emit(ev.OutputExpired(self.now_s, task.name))
            self.unneeded.update(refs)


def located(task: TaskRun, unit: int | None, error: ErrorRecord) -> ErrorRecord:
    """Return `error` with the task's name and position added to its details. `unit` adds the item's index or the voter's name."""
    if unit is not None and task.spec.vote is not None:
        voter = vote.voter_names(task.spec.vote)[task.spec.voter_of(unit)]
        error = msgspec.structs.replace(error, details={"voter": voter, **error.details})
    return located_item(task, None if unit is None else task.spec.item_of(unit), error)


def located_item(task: TaskRun, item: int | None, error: ErrorRecord) -> ErrorRecord:
    details = {"task": task.name, "position": str(task.spec.position), **error.details}
    if item is not None and task.spec.for_each is not None:
        details.setdefault("index", item)
    return msgspec.structs.replace(error, details=details)
