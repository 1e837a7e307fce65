"""The state of a run, computed by applying the events of its journal in order.

Only `Run.apply(event)` changes this state. It makes no decisions, but takes each event as true. It changes task states as the
table in `run_lifecycle.py` allows; a forbidden change means that the journal is corrupt. It also updates the counters on which
`RunMachine` bases its decisions. Equal journals give equal states (`Run.snapshot`).

    event               change of the task's state
    TaskReady           PENDING -> READY
    MapExpanded         PENDING -> READY, or RUNNING if the `for_each` list is empty
    TaskSkipped         PENDING -> SKIPPED
    GateOpened          READY -> WAITING
    AttemptStarted      READY -> RUNNING
    AttemptFailed …     RUNNING -> READY if no other attempt of the task is running and some work remains
    TaskEnded           -> SUCCEEDED, FAILED or CANCELLED
    RunRetried          any state -> PENDING, or READY if finished items keep their results

A run begins with the tasks of its plan, in the list `Run.order`. Four events append further tasks: TasksAdded
(`added_tasks.py`), ApprovalAsked, CompensationBegan and ClosingBegan. When a person retries the run, its compensation and
`finally` tasks are removed from the list.
"""

from __future__ import annotations

import json
from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import replace
from typing import Any, NoReturn

from ...errors import BudgetExceeded, Cancelled, Corrupt, ErrorRecord, Sleeping
from ...runtime.waits import AnyWait, ApprovalWait
from ..artifact import ArtifactRef
from ..budget import AMOUNT_MAX, UNITS_MAX, Ledger, account_of, add, positive, task_of
from ..parse.plan_file import added_entries
from ..plan import Plan, Role, TaskSpec
from . import run_events as ev
from .added_tasks import added_specs
from .replica_loads import ReplicaLoads
from .retry_scope import RetryScope
from .run_children import Children
from .run_lifecycle import RUN_TRANSITIONS, TASK_TRANSITIONS, RunState, TaskState
from .run_tasks import (
    BIDS_SUFFIX,
    DELAYED,
    IDLE,
    Approval,
    Attempt,
    GateState,
    Repeat,
    TaskRun,
    Unfinished,
    Units,
    approval_task,
    clean_up_task,
    compensation_task,
    messages_task,
    task_snapshot,
    with_bids,
)

# The key in `Run.unit_gates` for approvals that cover the whole run, instead of one task or item.
RUN_WIDE = -1, -1


class Run:
    """The state of one run, folded from its journal."""

    def __init__(self, plan: Plan) -> None:
        self.plan = plan
        self.id = ""
        self.state: RunState | None = None
        self.reason = ""
        self.moved_by = ""  # The `by` of the last RunMoved: a person, or "budget".
        self.moved_at_s = 0.0
        self.retried_undoings: set[str] = set()  # The compensations and clean-ups that a person has retried.
        self.accepted_at_s = 0.0
        # The time from which the plan's deadline counts: the run's acceptance, or the last retry by a person.
        self.counted_from_s = 0.0
        self.released_at_s = (
            0.0  # When a person last retried the run, or let it continue after a restore from a backup.
        )
        self.finished_at_s: float | None = None
        self.submitted_by = ""
        # The `submitted_by` of a child run's outermost ancestor. It is not journaled: the run's process sets it.
        self.requester = ""
        self.inputs: ev.Value = b""
        self.outputs: ev.Value | None = None
        self.error: ErrorRecord | None = None
        self.ending: ev.RunEnding | None = None
        # Which tasks run now: those of the plan, those that undo work, or those of `finally`.
        self.phase = Role.WORK
        # The state and error that the plan's main tasks ended with, before any compensation or `finally`; None until then.
        self.verdict: tuple[RunState, ErrorRecord | None] | None = None
        self.verdict_at_s: float | None = None
        self.ended_tasks: list[int] = []  # Numbers of tasks, in the order in which they ended.
        self.generation = 1  # Each retry by a person begins a new generation.
        self.lease_last = 0
        self.in_flight: dict[int, Attempt] = {}  # The attempts in flight, by lease.
        # The run's budget ledger. It is built only from journaled values: the tasks' reservations and the reported spending.
        self.ledger = Ledger()
        # The id of a budget reservation that reserves nothing. The ledger records all spending under reservations, so tasks
        # without their own budget use this one.
        self.unreserved = ""
        self.unreserved_spent: dict[str, int] = {}
        self.spent: dict[str, int] = {}
        self.costs: dict[
            str, dict[str, int]
        ] = {}  # This has the cost of each task's work, over all generations.
        self.costs_last: dict[str, int] = {}  # The number of the last cost that each cell has reported.
        self.calls_in_flight: dict[str, ev.BudgetReserved] = {}  # The open reservations, by id.
        self.shares: dict[str, ev.ShareChanged] = {}  # The last event of each share, by account.
        self.refs: dict[ArtifactRef, int] = {}  # Needed artifacts, and how many values refer to each.
        self.replica_loads: defaultdict[str, ReplicaLoads] = defaultdict(ReplicaLoads)
        self.label_loads = dict.fromkeys(plan.limits.concurrency_by_label, 0)  # Attempts in flight by label.
        # What each interrupted unit of work needs in order to resume, by (task number, unit number).
        self.repeats: dict[tuple[int, int], Repeat] = {}
        # The replica of the last attempt, by (task number, unit number). A successful attempt removes its entry.
        self.replicas_last: dict[tuple[int, int], int] = {}
        # The work that has begun and not ended, by (task number, unit number). While the run is ending, entries are kept so
        # that their work can be cleaned up.
        self.unfinished: dict[tuple[int, int], Unfinished] = {}
        self.children = Children()
        self.times_undone: dict[str, int] = {}  # How often each task has run again after its compensation.
        self.resumed_for = ""  # The attempt of the parent's task that has last resumed this run.
        self.is_retried_by_hand = False  # Whether the last retry was a person's, of this run or of a child.
        self.approvals: dict[int, Approval] = {}  # The requests, by the task number of their gate.
        # Maps (task number, unit number), or `RUN_WIDE`, to the task numbers of the gates opened for that work.
        self.unit_gates: dict[tuple[int, int], list[int]] = {}
        # Maps a task's number to {number of an open approval gate: size of its request in characters}.
        self.open_gates: dict[int, dict[int, int]] = {}
        self.added_count = 0  # Tasks that agents have added, including withdrawn ones.
        self.promised_credits = 0  # The credits owed to auction winners whose attempts are in flight.
        self.delayed_count = 0  # The number of tasks or items that wait to start another attempt.
        self.waiting_count = 0  # Tasks whose gate is open.
        self.order = [
            TaskRun(spec, number, self._limited_labels(spec) if spec.labels else ())
            for number, spec in enumerate(with_bids(plan.tasks))
        ]
        self.tasks = {task.name: task for task in self.order}
        self.open_count = len(self.order)  # Tasks that have not ended.
        for task in self.order:
            self._link(task)

    def apply(self, event: ev.AnyEvent) -> None:
        """Apply one event. Raises `Corrupt` if it contradicts the events before it."""
        try:
            _APPLY[type(event)](self, event)
        except (KeyError, IndexError, AttributeError) as error:
            raise Corrupt(f"the journal of run {self.id} does not fit its plan at {event!r}") from error

    # Queries

    @property
    def has_ended(self) -> bool:
        return self.state is not None and self.state.terminal

    @property
    def deadline_at_s(self) -> float | None:
        """The time of the plan's deadline. It limits only the work: compensations and `finally` have their own timeouts."""
        deadline_s = self.plan.limits.deadline_s
        return None if deadline_s is None or self.phase is not Role.WORK else self.counted_from_s + deadline_s

    def open_clean_ups(self) -> list[TaskRun]:
        if self.phase is not Role.UNDO:
            return []
        return [task for task in self.order if task.is_clean_up and not task.state.terminal]

    def countable(self, spent: Mapping[str, int]) -> dict[str, int]:
        """Return the part of `spent` that the ledger can count: positive amounts, capped by `AMOUNT_MAX` and `UNITS_MAX`."""
        room = UNITS_MAX - len({*self.spent, *self.plan.limits.budget})
        counted: dict[str, int] = {}
        for unit, amount in spent.items():
            known = unit in self.spent or unit in self.plan.limits.budget
            amount = min(amount, AMOUNT_MAX - self.spent.get(unit, 0))
            if amount > 0 and (known or room > 0):
                counted[unit] = amount
                room -= not known
        return counted

    def asked_by(self, gate: str) -> AnyWait | None:
        """Return the request, such as for an approval, that made an attempt open the gate named `gate`.

        Return None if no attempt has opened a gate with this name.
        """
        task = self.tasks.get(gate)
        approval = None if task is None else self.approvals.get(task.number)
        return None if approval is None else approval.asked

    def expiry_s(self, task: TaskRun, counted_from_s: float | None) -> float | None:
        """Return an attempt's earliest deadline. Its timeout counts from `counted_from_s`, or is suspended if that is None."""
        timeout_s = task.spec.timeout_s
        late_at_s = None if timeout_s is None or counted_from_s is None else counted_from_s + timeout_s
        ends = (late_at_s, task.deadline_at_s, self.deadline_at_s)
        return min((at_s for at_s in ends if at_s is not None), default=None)

    def _close_gate(self, gate: TaskRun) -> None:
        if (approval := self.approvals.get(gate.number)) and (numbers := self.open_gates.get(approval.task)):
            numbers.pop(gate.number, None)
            if not numbers:
                del self.open_gates[approval.task]

    def _units_served(self, approval: Approval) -> list[tuple[int, int]]:
        return [
            (approval.task, approval.unit),
            *(
                [RUN_WIDE]
                if isinstance(approval.asked, ApprovalWait) and approval.asked.scope == "run"
                else []
            ),
        ]

    # The run

    def _run_accepted(self, event: ev.RunAccepted) -> None:
        if self.state is not None or (event.plan_digest != self.plan.digest and not self.plan.serves):
            raise Corrupt(
                f"the journal of run {event.run_id} starts the run twice, or belongs to another plan"
            )
        self.state = RunState.ACCEPTED
        self.id = event.run_id
        self.accepted_at_s = self.counted_from_s = event.at_s
        self.submitted_by = event.submitted_by
        self.inputs = event.inputs
        if isinstance(event.inputs, ArtifactRef):
            self.refs[event.inputs] = 1
        self.ledger.open(self.id, self.plan.limits.budget)
        self.unreserved = self._reserve(self.id, {})

    def _run_moved(self, event: ev.RunMoved) -> None:
        self._move(event.state, event)
        self.reason = event.reason
        self.moved_by, self.moved_at_s = event.by, event.at_s

    def _run_ending(self, event: ev.RunEnding) -> None:
        self.ending = event
        self.reason = event.error.message

    def _compensation_began(self, event: ev.CompensationBegan) -> None:
        self._begin_phase(Role.UNDO, event)
        self._move(RunState.COMPENSATING, event)
        before = [self._append(messages_task(), 1, event)] if event.has_messages else []
        for name, unit in event.clean_ups:
            task = self.tasks[name]
            before.append(self._append(clean_up_task(task, unit), task.generation_of(unit), event))
            before[-1].cleans = self.unfinished[task.number, unit]
        for name in event.tasks:
            undone = self.tasks[name]
            spec = compensation_task(undone.spec, tuple(task.name for task in before))
            before = [self._append(spec, undone.generation, event)]
            self._link(before[0])

    def _closing_began(self, event: ev.ClosingBegan) -> None:
        self._begin_phase(Role.CLOSE, event)
        self._move(RunState.CLOSING, event)
        for task in [self._append(spec, self.generation, event) for spec in self.plan.closing.values()]:
            self._link(task)

    def _begin_phase(self, phase: Role, event: ev.CompensationBegan | ev.ClosingBegan) -> None:
        if self.open_count or self.in_flight:
            self._corrupt(f"phase {phase} began before the work had ended", event)
        self.phase = phase
        self.verdict, self.verdict_at_s = (event.state, event.error), self.verdict_at_s or event.at_s
        self.ending = None

    def _run_finished(self, event: ev.RunFinished) -> None:
        if self.open_count or self.in_flight:
            self._corrupt("the run finished before its tasks had ended", event)
        self._move(event.state, event)
        self.finished_at_s = event.at_s
        self.outputs = event.outputs
        self.error = event.error

    def _run_released(self, event: ev.RunReleased) -> None:
        self.released_at_s = event.at_s
        self.counted_from_s += event.held_s
        for task in (task for task in self.order if not task.state.terminal):
            if task.deadline_at_s is not None:
                task.deadline_at_s += event.held_s
            if task.spec.vote is not None and task.started_at_s is not None:
                task.started_at_s += event.held_s
            if task.gate is not None and task.gate.expires_at_s is not None:
                task.gate.expires_at_s += event.held_s

    def _budget_raised(self, event: ev.BudgetRaised) -> None:
        self.ledger.replace_limits(self.id, {**self.ledger.statement(self.id).limits, **event.amounts})

    def _service_updated(self, event: ev.ServiceUpdated) -> None:
        self.inputs = event.inputs
        if isinstance(event.inputs, ArtifactRef):
            self.refs.setdefault(event.inputs, 1)
        self.counted_from_s = event.counted_from_s
        self.ledger.replace_limits(self.id, event.limits)

    def _budget_reserved(self, event: ev.BudgetReserved) -> None:
        self.calls_in_flight[event.reservation] = event

    def _share_changed(self, event: ev.ShareChanged) -> None:
        ev.keep_share(self.shares, event.account, event, bool(self.plan.serves))

    def _calls_charged(self, event: ev.CallsCharged) -> None:
        self.calls_in_flight.pop(event.reservation, None)
        task = self.tasks[event.task] if event.task else None
        self._count(task, event.spent)
        if task is not None and event.in_report:
            add(task.charged_ahead, event.spent)

    def _cost_counted(self, event: ev.CostCounted) -> None:
        self.costs_last[event.holder] = event.number
        add(self.costs.setdefault(event.task, {}), event.cost)

    def _count(self, task: TaskRun | None, spent: Mapping[str, int]) -> None:
        add(self.spent, spent)
        if task is not None:
            add(task.spent, spent)
        if task is not None and task.reservation:
            self.ledger.report(task.reservation, task.spent)
        else:
            add(self.unreserved_spent, spent)
            self.ledger.report(self.unreserved, self.unreserved_spent)

    def _move(self, state: RunState, event: ev.AnyEvent) -> None:
        if self.state is None or state not in RUN_TRANSITIONS[self.state]:
            self._corrupt(f"{self.state} cannot become {state}", event)
        self.state = state

    # Retries that a person requests

    @property
    def retry_scope(self) -> RetryScope:
        return RetryScope(self.tasks, self.order)

    def _undoing_retried(self, task: TaskRun, event: ev.RunRetried) -> None:
        self.retried_undoings.add(task.name)
        self._reset(task)
        task.begin_generation()
        task.generation -= 1  # The next generation's keys belong to the compensation of a retried task.
        for later in task.dependants:
            later.count_needs()
        self.ended_tasks = [number for number in self.ended_tasks if number != task.number]
        self.ending = self.error = self.finished_at_s = None
        self.phase, self.state, self.released_at_s = Role.UNDO, RunState.COMPENSATING, event.at_s
        self.is_retried_by_hand = False  # A parent must not follow this retry, or the work would run again.

    def _run_retried(self, event: ev.RunRetried) -> None:
        if event.task and (task := self.tasks[event.task]).spec.role is Role.UNDO:
            self._undoing_retried(task, event)
            return
        renewed = {(event.task, item) for item in event.items if event.renews_items}
        kept = {
            gate.number
            for name in event.continued
            for gate in self.tasks[name].added
            if gate.spec.role is Role.APPROVAL
            and not (renewed and (name, self.approvals[gate.number].unit) in renewed)
        }
        again = [task for task in self.retry_scope.again_from(*event.tasks) if task.number not in kept]
        keeping, continued, has_ended = event.keeping_items, set(event.continued), self.has_ended
        names = {*(task.name for task in again), *self.plan.closing}
        self.children.start_over(names, resumes=not event.follows, has_ended=has_ended)
        for task in filter(self.retry_scope.is_undone, self.retry_scope.undone()):
            self.times_undone[task.name] = self.times_undone.get(task.name, 0) + 1
        self._remove_last_phases()
        self.generation += bool(again)
        # The shares of a task are renewed together with its budget.
        self.shares = {name: share for name, share in self.shares.items() if task_of(name) not in names}
        self.is_retried_by_hand = True
        numbers = {task.number for task in again}
        # Forget the unfinished work of tasks that start over, and of ended tasks, for which nothing is left to cancel. A
        # child run stays listed until a clean-up has cancelled it.
        self.unfinished = {
            key: work
            for key, work in self.unfinished.items()
            if key[0] not in numbers
            and not (has_ended if self.order[key[0]].spec.plan else self.order[key[0]].state.terminal)
        }
        for attempt in [other for other in self.in_flight.values() if other.task.number in numbers]:
            self._remove_attempt(attempt)
        for task in again:
            self._reset(task)
            if task.name in keeping:
                task.begin_generation_of_failed(event.items if task.name == event.task else ())
                for value in task.units.values if task.units else ():
                    self._hold_ref(value)
            else:
                task.begin_generation()
            if task.name in continued:
                task.generation -= 1
            else:  # The new keys must differ from those of the items that are ahead.
                task.generation += max(task.renewals.values(), default=0)
                task.renewals = {}
        for name, item in renewed:
            self.tasks[name].renewals[item] = self.tasks[name].renewals.get(item, 0) + 1
        for task in [other for other in again if other.adder is not None and other.adder.number in numbers]:
            self._withdraw(task)
        self.ended_tasks = [number for number in self.ended_tasks if number not in numbers]
        for task in again:
            task.count_needs()
        self.ending = None
        self.error = None
        self.outputs = None
        self.reason = ""
        self.finished_at_s = None
        self.counted_from_s = self.released_at_s = event.at_s
        self.state = RunState.PAUSED if self.state is RunState.PAUSED else RunState.RUNNING

    def _run_resumed(self, event: ev.RunResumed) -> None:
        if not self.is_retried_by_hand:
            at_work = {attempt.task.name for attempt in self.in_flight.values()}
            self.children.start_over(at_work, resumes=True, has_ended=False)
        self.resumed_for, self.is_retried_by_hand = event.attempt, False
        self.ledger.replace_limits(self.id, {**self.ledger.statement(self.id).limits, **event.limits})

    def _remove_last_phases(self) -> None:
        """Remove the run's compensation and `finally` tasks, and the approval gates that they have opened."""
        while self.order and (self.order[-1].adder or self.order[-1]).spec.role in (Role.UNDO, Role.CLOSE):
            task = self.order.pop()
            self._close_gate(task)
            # If the removed task is an approval gate, remove its request too.
            if approval := self.approvals.pop(task.number, None):
                for unit in self._units_served(approval):
                    self.unit_gates[unit].remove(task.number)
            del self.tasks[task.name]
            self.retried_undoings.discard(task.name)
            self._reset(task)
            self.open_count -= 1
        self.phase, self.verdict, self.verdict_at_s = Role.WORK, None, None

    def _reset(self, task: TaskRun) -> None:
        """Remove the task from all of the run's counters, as if it had not started."""
        if task.state.terminal:
            self.open_count += 1
        elif task.state is TaskState.WAITING:
            self.waiting_count -= 1
        if task.units:
            self._drop_delays(task, task.units)
            for value in task.units.values:
                self._drop_ref(value)
        if not task.state.terminal:
            self._settle(task)

    # Tasks that join the run

    def _append(self, spec: TaskSpec, generation: int, event: ev.AnyEvent) -> TaskRun:
        """Append a new task to `self.order`. The caller links its dependencies once all new tasks have been appended."""
        if spec.name in self.tasks:
            self._corrupt(f"there is a task {spec.name} already", event)
        task = TaskRun(spec, len(self.order), self._limited_labels(spec), generation)
        self.order.append(task)
        self.tasks[task.name] = task
        self.open_count += 1
        return task

    def _link(self, task: TaskRun) -> None:
        task.needs = [self.tasks[name] for name in task.spec.needs]
        for need in task.needs:
            need.dependants.append(task)
        task.count_needs()
        if task.spec.market is not None:
            task.bids = self.tasks[task.name + BIDS_SUFFIX]

    def _limited_labels(self, spec: TaskSpec) -> tuple[str, ...]:
        labels = (f"{key}={value}" for key, value in spec.labels.items())
        return tuple(label for label in labels if label in self.label_loads)

    def _tasks_added(self, event: ev.TasksAdded) -> None:
        adder = self.tasks[event.task]
        specs = added_specs(self, adder, event.source)
        self.added_count += len(specs)
        waiting = [
            other for other in adder.dependants if other.adder is not adder and not other.state.terminal
        ]
        entries = added_entries(event.source)
        fresh = [self._append(spec, 1, event) for spec in with_bids(specs)]
        for task in fresh:
            task.adder = adder
            task.source = json.dumps(entries.get(task.name.removesuffix(BIDS_SUFFIX)))
            adder.added.append(task)
            self._link(task)
        for task in fresh:
            for dependant in waiting:
                dependant.needs.append(task)
                dependant.open_needs += 1
                task.dependants.append(dependant)

    def _withdraw(self, task: TaskRun) -> None:
        """Remove `task` from the dependency graph, because the task that added it to the run is being retried.

        `task` stays in the list `self.order` as skipped. It is renamed, so that its name can be reused.
        """
        assert task.adder is not None
        for need in task.needs:
            need.dependants.remove(task)
        for dependant in task.dependants:
            dependant.needs.remove(task)
        task.adder.added.remove(task)
        self._close_gate(task)
        task.needs, task.dependants = [], []
        task.skip_reason = f"{task.adder.name} was retried"
        task.state = TaskState.SKIPPED
        del self.tasks[task.name]
        task.name = f"{task.name}.withdrawn.{task.number}"
        task.spec = replace(task.spec, name=task.name, needs=())
        self.tasks[task.name] = task
        self.open_count -= 1

    def _approval_asked(self, event: ev.ApprovalAsked) -> None:
        asking = self.tasks[event.task]
        if asking.units is None or event.unit not in asking.units.delays:
            self._corrupt("an approval was asked for a unit that does not wait", event)
        if self.asked_by(event.gate) is None:
            gate = self._append(approval_task(asking.spec, event.gate, event.asked), 1, event)
            # Make the task that needs the approval the owner of this gate task, so that a retry of the owner removes the gate.
            gate.adder = asking
            asking.added.append(gate)
            approval = self.approvals[gate.number] = Approval(event.asked.typed(), asking.number, event.unit)
            self.open_gates.setdefault(asking.number, {})[gate.number] = event.asked.size_chars
            for unit in self._units_served(approval):
                self.unit_gates.setdefault(unit, []).append(gate.number)
        before = self.repeats.get((asking.number, event.unit))
        gates = (*(before.gates if before else ()), event.gate)
        self.repeats[asking.number, event.unit] = Repeat(
            event.arguments_sha256, event.replica, gates, event.wakes_at_s is not None, event.agent
        )
        if event.wakes_at_s is not None:
            asking.units.delays[event.unit] = event.wakes_at_s
        if (last := self.unfinished.get((asking.number, event.unit))) is not None:
            if (
                last.is_first
                and not event.asked.goes_on
                and event.asked.schema is None
                and not event.wakes_at_s
            ):
                # The call needed approval before it could start. So the agent has done nothing yet, and a cancellation needs no
                # clean-up.
                del self.unfinished[asking.number, event.unit]
            else:
                self.unfinished[asking.number, event.unit] = last._replace(found=event.agent or last.found)

    # Tasks

    def _task_ready(self, event: ev.TaskReady) -> None:
        task = self.tasks[event.task]
        self._move_task(task, TaskState.READY, event)
        task.create_units(1 if event.units else 0)  # A gate calls no agent, so it has no units of work.

    def _map_expanded(self, event: ev.MapExpanded) -> None:
        task = self.tasks[event.task]
        self._move_task(task, TaskState.READY, event)
        task.create_units(event.count)
        if event.count == 0:
            task.started_at_s = event.at_s
            self._move_task(task, TaskState.RUNNING, event)

    def _task_skipped(self, event: ev.TaskSkipped) -> None:
        task = self.tasks[event.task]
        task.skip_reason = event.reason
        self._end(task, TaskState.SKIPPED, event)

    def _gate_opened(self, event: ev.GateOpened) -> None:
        task = self.tasks[event.task]
        self._move_task(task, TaskState.WAITING, event)
        self.waiting_count += 1
        task.started_at_s = event.at_s
        task.gate = GateState(event.question, event.expires_at_s)

    def _gate_decided(self, event: ev.GateDecided) -> None:
        task = self.tasks[event.task]
        if task.gate is None or task.gate.decision is not None:
            self._corrupt("a gate was decided that is not open", event)
        task.gate.decision = event.decision
        task.gate.by = event.by
        task.gate.role = event.role
        task.gate.note = event.note
        task.gate.answer = event.answer
        task.gate.decided_at_s = event.at_s
        task.gate.lease_last = self.lease_last

    def _vote_tallied(self, event: ev.VoteTallied) -> None:
        votes = self.tasks[event.task].votes
        assert votes is not None
        votes.record(event.item, event.tally, event.error)

    def _task_ended(self, event: ev.TaskEnded) -> None:
        task = self.tasks[event.task]
        task.error = event.error
        if task.state is TaskState.PENDING and event.state is TaskState.FAILED:
            # The task's `if` or `for_each` could not be evaluated. PENDING cannot become FAILED, so go through READY.
            self._move_task(task, TaskState.READY, event)
        self._end(task, event.state, event)

    def _output_expired(self, event: ev.OutputExpired) -> None:
        task = self.tasks[event.task]
        if task.units is None or not task.state.terminal:
            self._corrupt("a result expired before its task had ended", event)
        for value in task.units.values:
            self._drop_ref(value)
        task.units.values = [None if isinstance(value, ArtifactRef) else value for value in task.units.values]
        task.expired = True

    def _end(self, task: TaskRun, state: TaskState, event: ev.AnyEvent) -> None:
        units = task.units
        if not state.terminal or (units is not None and units.running):
            self._corrupt("a task ended while an attempt of it was in flight", event)
        if task.state is TaskState.WAITING:
            self.waiting_count -= 1
        if units is not None and units.delays:
            self._drop_delays(task, units)
            for unit in units.delays:
                self._work_ended(task, unit)
            units.delays.clear()
        self._move_task(task, state, event)
        task.finished_at_s = event.at_s
        self.open_count -= 1
        self._close_gate(task)
        if task.spec.role is Role.WORK:
            self.ended_tasks.append(task.number)
        for dependant in task.dependants:
            dependant.need_ended(state)
        self._settle(task)

    def _move_task(self, task: TaskRun, state: TaskState, event: ev.AnyEvent) -> None:
        if state not in TASK_TRANSITIONS[task.state]:
            self._corrupt(f"task {task.name} is {task.state} and cannot become {state}", event)
        task.state = state

    def _drop_delays(self, task: TaskRun, units: Units) -> None:
        self.delayed_count -= len(units.delays)
        for unit in units.delays:
            self.repeats.pop((task.number, unit), None)

    def _reserve(self, account: str, amounts: Mapping[str, int]) -> str:
        reservation = self.ledger.reserve(account, amounts, holder=account)
        if isinstance(reservation, BudgetExceeded):
            raise Corrupt(
                f"the journal of run {self.id} started work that its budget does not allow: {reservation}"
            )
        return reservation.id

    def _settle(self, task: TaskRun) -> None:
        """Release the part of the task's budget that it reserved but did not spend."""
        if task.reservation:
            self.ledger.release(task.reservation)
            self.ledger.close(account_of(self.id, task.name))
            task.reservation = ""

    # Units and attempts

    def _work_ended(self, task: TaskRun, unit: int) -> None:
        if self.ending is None and task.spec.plan is None:
            self.unfinished.pop((task.number, unit), None)

    def _unit_failed(self, event: ev.UnitFailed) -> None:
        task = self.tasks[event.task]
        assert task.units is not None
        self._work_ended(task, event.unit)
        was_delayed = event.unit in task.units.delays
        task.units.fail(event.unit, event.error)
        self.delayed_count -= was_delayed
        self.repeats.pop((task.number, event.unit), None)
        task.unit_ended(event.unit)
        if task.units.ended and task.state is TaskState.READY:
            # All of the task's work has ended while it is READY. Votes are counted only for a RUNNING task, so move it there.
            self._move_task(task, TaskState.RUNNING, event)

    def _attempt_started(self, event: ev.AttemptStarted) -> None:
        task = self.tasks[event.task]
        units = task.units
        if units is None or units.phases[event.unit] not in (IDLE, DELAYED) or event.lease <= self.lease_last:
            self._corrupt("an attempt started that could not start", event)
        if task.started_at_s is None:
            self._first_attempt_started(task, event.at_s)
        if task.state is not TaskState.RUNNING:
            self._move_task(task, TaskState.RUNNING, event)
        if units.phases[event.unit] == DELAYED:
            self.delayed_count -= 1
            self.repeats.pop((task.number, event.unit), None)
        units.start(event.unit)
        self.lease_last = event.lease
        attempt = self.in_flight[event.lease] = Attempt(self.id, task, event, self.expiry_s(task, event.at_s))
        if task.spec.plan is not None and task.cleans is None:
            self.children.of(task, event.unit)
        if task.spec.role is Role.WORK:
            last = self.unfinished.get((task.number, event.unit))
            self.unfinished[task.number, event.unit] = Unfinished(
                task.name, event.unit, attempt.id, event.attempt, event.replica, event.arguments_sha256,
                last is None, last.found if last else "",
            )  # fmt: skip
        self.promised_credits += attempt.price
        agent = attempt.agent
        if agent is not None:
            self.replica_loads[agent].add(event.replica, 1)
        for label in task.limited_by:
            self.label_loads[label] += 1

    def _first_attempt_started(self, task: TaskRun, at_s: float) -> None:
        task.started_at_s = at_s
        if task.spec.deadline_s is not None:
            task.deadline_at_s = at_s + task.spec.deadline_s
        if task.spec.budget:
            account = account_of(self.id, task.name)
            self.ledger.open(account, task.spec.budget)
            task.reservation = self._reserve(account, task.spec.budget)

    def _attempt_succeeded(self, event: ev.AttemptSucceeded) -> None:
        attempt = self._attempt_ended(event, event.spent)
        units = attempt.task.units
        assert units is not None
        self.unfinished.pop((attempt.task.number, attempt.unit), None)
        if (work := attempt.task.cleans) and attempt.task.spec.plan:
            self.children.cleaned_up(self.tasks[work.task], work.unit, event)
        units.finish(attempt.unit, event.value)
        attempt.task.unit_ended(attempt.unit)
        self._hold_ref(event.value)
        self._ready_again(attempt.task, event)

    def _attempt_failed(self, event: ev.AttemptFailed) -> None:
        attempt = self._attempt_ended(event, event.spent)
        units = attempt.task.units
        assert units is not None
        if event.agent and (last := self.unfinished.get((attempt.task.number, attempt.unit))) is not None:
            self.unfinished[attempt.task.number, attempt.unit] = last._replace(found=event.agent)
        if event.error.code == Cancelled.code and event.error.details.get(ev.UNPLACED):
            # Work that has never reached its agent needs no clean-up, which might wait for a process in vain.
            if (last := self.unfinished.get((attempt.task.number, attempt.unit))) and last.is_first:
                del self.unfinished[attempt.task.number, attempt.unit]
        elif attempt.task.spec.plan and self.children.attempt_failed(attempt, event.error, event.spent):
            self.unfinished.pop((attempt.task.number, attempt.unit), None)
        if event.again_at_s is None:
            self._work_ended(attempt.task, attempt.unit)
            units.fail(attempt.unit, event.error)
            attempt.task.unit_ended(attempt.unit)
        else:
            units.delay(attempt.unit, event.again_at_s, counted=event.counted)
            self.delayed_count += 1
            if not event.counted and event.error.code == Sleeping.code:
                self.repeats[attempt.task.number, attempt.unit] = Repeat(
                    attempt.arguments_sha256, attempt.replica, is_asleep=True, found=event.agent
                )
        self._ready_again(attempt.task, event)

    def _attempt_fenced(self, event: ev.AttemptFenced) -> None:
        attempt = self._attempt_ended(event, {})
        units = attempt.task.units
        assert units is not None
        units.delay(attempt.unit, event.at_s, counted=False)
        self.delayed_count += 1
        self.repeats[attempt.task.number, attempt.unit] = Repeat(attempt.arguments_sha256, attempt.replica)
        self._ready_again(attempt.task, event)

    def _attempt_ended(
        self, event: ev.AttemptSucceeded | ev.AttemptFailed | ev.AttemptFenced, spent: Mapping[str, int]
    ) -> Attempt:
        attempt = self.in_flight[event.lease]
        task = attempt.task
        if isinstance(event, ev.AttemptSucceeded):
            self.replicas_last.pop((task.number, attempt.unit), None)
        else:
            self.replicas_last[task.number, attempt.unit] = attempt.replica
        task.worked_s += event.at_s - attempt.started_at_s
        if task.spec.plan and not isinstance(event, ev.AttemptFenced) and event.agent:
            self.children.charge(event.agent, event.spent)
        if task.charged_ahead:
            ahead, reported = Counter(task.charged_ahead), Counter(spent)
            is_last = task.units is None or task.units.running <= 1
            spent, task.charged_ahead = reported - ahead, {} if is_last else dict(ahead - reported)
        if spent := positive(spent):
            self._count(task, spent)
        self._remove_attempt(attempt)
        return attempt

    def _remove_attempt(self, attempt: Attempt) -> None:
        del self.in_flight[attempt.lease]
        self.promised_credits -= attempt.price
        agent = attempt.agent
        if agent is not None:
            self.replica_loads[agent].add(attempt.replica, -1)
        for label in attempt.task.limited_by:
            self.label_loads[label] -= 1

    def _ready_again(self, task: TaskRun, event: ev.AnyEvent) -> None:
        """Move the task back to READY if it has no attempt running and still has work to start."""
        assert task.units is not None
        if not task.units.running and not task.units.ended:
            self._move_task(task, TaskState.READY, event)

    def _hold_ref(self, value: ev.Value | None) -> None:
        if isinstance(value, ArtifactRef):
            self.refs[value] = self.refs.get(value, 0) + 1

    def _drop_ref(self, value: ev.Value | None) -> None:
        if isinstance(value, ArtifactRef):
            self.refs[value] -= 1
            if not self.refs[value]:
                del self.refs[value]

    def _corrupt(self, why: str, event: ev.AnyEvent) -> NoReturn:
        raise Corrupt(f"the journal of run {self.id} contradicts itself: {why}, at {event!r}")

    def snapshot(self) -> dict[str, Any]:
        """Return the complete state as plain values, so that two runs can be compared."""
        apart = ("plan", "order", "tasks", "in_flight", "ledger")
        plain = {name: value for name, value in vars(self).items() if name not in apart}
        plain["ledger"] = self.ledger.to_state()
        plain["in_flight"] = {
            lease: (attempt.id, attempt.expires_at_s, attempt.replica)
            for lease, attempt in self.in_flight.items()
        }
        plain["tasks"] = {task.name: task_snapshot(task) for task in self.order}
        return plain


_APPLY: dict[type, Any] = {
    ev.RunAccepted: Run._run_accepted,
    ev.RunMoved: Run._run_moved,
    ev.RunEnding: Run._run_ending,
    ev.CompensationBegan: Run._compensation_began,
    ev.ClosingBegan: Run._closing_began,
    ev.RunFinished: Run._run_finished,
    ev.RunRetried: Run._run_retried,
    ev.RunResumed: Run._run_resumed,
    ev.RunReleased: Run._run_released,
    ev.BudgetRaised: Run._budget_raised,
    ev.ServiceUpdated: Run._service_updated,
    ev.BudgetReserved: Run._budget_reserved,
    ev.CallsCharged: Run._calls_charged,
    ev.ShareChanged: Run._share_changed,
    ev.TaskReady: Run._task_ready,
    ev.MapExpanded: Run._map_expanded,
    ev.TaskSkipped: Run._task_skipped,
    ev.GateOpened: Run._gate_opened,
    ev.GateDecided: Run._gate_decided,
    ev.VoteTallied: Run._vote_tallied,
    ev.TaskEnded: Run._task_ended,
    ev.OutputExpired: Run._output_expired,
    ev.TasksAdded: Run._tasks_added,
    ev.UnitFailed: Run._unit_failed,
    ev.CostCounted: Run._cost_counted,
    ev.ApprovalAsked: Run._approval_asked,
    ev.AttemptStarted: Run._attempt_started,
    ev.AttemptSucceeded: Run._attempt_succeeded,
    ev.AttemptFailed: Run._attempt_failed,
    ev.AttemptFenced: Run._attempt_fenced,
}
