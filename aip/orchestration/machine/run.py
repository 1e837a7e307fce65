"""The state machine that executes a plan. It is deterministic and does no I/O: inputs go in, events and commands come out.

    caller: step = machine.handle(input, now_s)
            append step.events to the journal
            perform step.commands                      (dispatch, cancel, ask a person, set the timer, finish)

Each step emits events (`run_events`) and applies them to the state (`run_state`). It then derives every consequence of the new
state. For example, dependants start or are skipped, gates (tasks that wait for a person) open, and votes are counted.
Consequences follow from the state alone, so a crash between two events is harmless. `recover` applies the journaled events and
derives the rest again. `run_step.py` holds the current step, which this module shares with `run_starts.py`, `run_gates.py`,
`run_retries.py` and `run_end.py`.

A *unit* is one piece of a task's work: a plain task, one item of a `for_each`, or one voter's answer. A *lease* is the number
that identifies an attempt in flight. A task begins a new *generation* each time a person retries it.

Guarantees
- Every unit that has to run gets at least one attempt. Once a unit has a result, it never starts again in the same generation.
- Fencing: an attempt's result counts only while its lease is valid. Late, repeated and abandoned results change nothing.
- A task ends only once per generation. A task whose dependency has failed does not start, unless its `when` allows that.
- At most `limits.concurrency` attempts are in flight. No attempt starts without enough budget.
- A crash of the platform uses up no retry. The attempt gets a new lease, but keeps its number, idempotency key and agent.
- Equal journals give equal states; no user code, clock or random draw takes part in a replay.

Limits
- An attempt may run more than once. Agents detect a repeat by its idempotency key, and effects have their own records.
- An attempt's timeout counts from its dispatch, so it includes the wait in the agent's mailbox.
- One failed task makes the run FAILED, even if a later task with `when: always` deals with the failure.

    input                 consequence
    AgentFound            the attempt's outcome is journaled with the address of its agent
    Succeeded             the unit is done, or fails if its result violates the task's `output` settings
    Failed                the unit waits for its retry (retry.py), for budget, for a person's approval or for the end of its
                          sleep, or has failed permanently
    Progress              is shown to people, and resets the attempt's heartbeat timeout
    Waiting               pauses an attempt's timeout while its child run is waiting
    Tick                  handles whatever is due (see the next table)
    Decide                the gate's task succeeds, or fails with gate.denied; only its approvers may decide
    Resolved              an effect's unknown outcome is now known, so the units that waited for it continue
    Pause / Resume        stops / resumes starting new attempts; attempts in flight continue
    Cancel                attempts in flight are cancelled, and ignored after `CANCEL_GRACE_S`; the run ends as CANCELLED
    Kill                  the same without the grace period; the run ends as KILLED
    Release               resumes a run after a restore from backup; until then its clock stops, and only Cancel and Kill apply
    AddTasks              an attempt in flight adds tasks; the dependants of the adding task also wait for the new tasks
    Reserve               a paid call is in flight; if the run ends before its Charge, the full reservation is charged
    Charge                the cost of a task's calls, or of outside calls, is charged to the plan's budget
    RetryFrom             the task, all compensated tasks, and all their dependants begin a new generation; with
                          `only_failed` finished items of the task keep their results
    ResumeChild           a child run goes on for a further attempt of its parent (`run_retries.py`)
    FollowChild           a failed task waits again for its child run, which a person has retried

    what is due           consequence
    an attempt's timeout  it fails with undelivered.deadline
    its heartbeat         the attempt has reported no progress for too long, and fails with undelivered.agent_lost
    a vote's deadline     voters that have not answered have no vote
    a task's deadline     its attempts are abandoned, and the task fails
    the plan's deadline   the run ends as FAILED; the deadline does not apply to compensations and `finally`
    a retry, a sleep      the unit may start again
    a gate's expiry       the gate's default decision applies
    a result's ttl        its artifacts are released, once every task that depends on it has ended

A plan without tasks is a service. Its run is in the state SERVING from the first step on. A person, the plan's deadline or a
kill order can end it. While it serves, `update` can switch it to another plan.

The end of a run. The main work is over once all tasks under `tasks:` have ended. If that work has failed or was cancelled, the
succeeded tasks, and the finished items of the others, are undone by their `compensate` calls. These compensations run one at a
time, the latest task first, each with its retries. A failed compensation is recorded, and the others continue. One whose effect
is in doubt waits for the verdict, and so does a failed task whose item is. Then the tasks of `finally` run, whatever happened
before. A killed run has neither compensations nor `finally`.

A cancelled or killed run ends as CANCELLED or KILLED. Otherwise, if a task failed, the run ends as FAILED with the first such
error. Otherwise, if a task was cancelled, the run ends as CANCELLED. In all other cases it ends as SUCCEEDED, the only state
with outputs. Compensations do not change the final state, but a failed task of `finally` turns a success into a failure.

Clean-ups. A cancellation, the plan's deadline or an exhausted budget can interrupt calls of durable capabilities. Each
interrupted unit then gets a task `TASK.clean-up`, which runs before the compensations. That task sends the unit's message again
with the label `aip.cancel`, so that the agent's `finally` blocks run. The task succeeds when the agent raises `Cancelled`. It
may have to wait for people, for a sleep to end, or for a kill order to be lifted. A cancelled service gets the task
`messages.clean-up` for its pending messages. A child run that may still be at work gets a clean-up task too, which cancels it.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Iterable, Mapping
from itertools import islice
from typing import Any

import msgspec

from ...base.formats.amounts import figure, unit_name
from ...errors import (
    AgentLost,
    AIPError,
    BudgetExceeded,
    Cancelled,
    Corrupt,
    DeadlineExceeded,
    ErrorRecord,
    Fenced,
    InvalidPayload,
    Killed,
    NotFound,
    UsageError,
    to_record,
)
from ...runtime import codec
from ...runtime.guard.restore_record import NO_RESTORE, Restore
from ...runtime.guard.transitions import is_over
from ...storage.settings import DEFAULT_LIMITS, Limits
from .. import vote
from ..artifact import ArtifactRef
from ..budget import AMOUNT_MAX
from ..plan import CREDITS, OnExceeded, Plan, Role
from . import run_end, run_events as ev, run_gates, run_messages as msg, run_retries, run_starts
from .added_tasks import not_yet_added
from .alarms import NO_UNIT, wakes_at_s
from .decision import BY_EXPIRY, TooManyGates, check_decision, needed_of_people, unsettled_units
from .ready_queue import Release, release
from .result_expiry import ResultExpiry
from .retry import Outages, again_at_s
from .run_end import CANCEL_GRACE_S as CANCEL_GRACE_S
from .run_lifecycle import RunState, TaskState
from .run_state import Run
from .run_step import IsDurable as IsDurable, RunStep, located, located_item
from .run_tasks import Attempt, TaskRun
from .run_values import Load, Scopes, check_result
from .run_waits import awaits_approval, unapproved_count

PROGRESS_CHARS_MAX = 500  # The maximum length of a progress text, which is meant as one line on a screen.
# The minimum and maximum seconds between tries to clean up cancelled work while a kill order on its agent is in force.
LIFT_LOOK_S = (5.0, 3_600.0)
GATES_NAMED_MAX = 20  # The maximum number of pending approvals that the status of a waiting run lists.
_STARTING = (RunState.RUNNING, RunState.HELD, RunState.COMPENSATING, RunState.CLOSING)


class RunMachine:
    """The state machine of one run. It must be driven by a single caller, in a single thread."""

    def __init__(
        self,
        plan: Plan,
        *,
        load: Load,
        rng: random.Random,
        limits: Limits = DEFAULT_LIMITS,
        weights: Mapping[str, float] | None = None,
        reputation: Mapping[str, int] = vote.NO_REPUTATION,
        is_durable: IsDurable | None = None,
        restore: Restore = NO_RESTORE,
    ) -> None:
        """`weights` maps tasks to their expected seconds, to decide which start first. `reputation` maps voters to weights.

        `is_durable` says whether a capability is durable. If it is None, cancelled work is never cleaned up.
        """
        self.plan = plan
        self.run = Run(plan)
        self.stale_reports = 0
        self.is_draining = False  # True during shutdown, when no further attempt may start.
        self.restore = restore
        # The driver may set this function, which says whether the agent of an attempt still waits for a process.
        self.is_unplaced: Callable[[Attempt], bool] = lambda _: False
        self._load = load
        self._rng = rng
        self._reputation = reputation
        self._step = RunStep(self.run, load, limits, weights, is_durable)
        self.progress = self._step.progress
        self._outages = Outages(rng)

    # The interface for the driver

    @property
    def is_restored(self) -> bool:
        """Whether the run was restored from a backup, and waits for a person to let it continue (`guard/restore_record.py`)."""
        run = self.run
        return self.restore.holds(max(run.accepted_at_s, run.released_at_s)) and not (
            run.has_ended or self.plan.serves
        )

    def accept(self, run_id: str, source: str, inputs: ev.Value, submitted_by: str, now_s: float) -> msg.Step:
        """Start a new run and return its first step. `source` is the plan's text, and `inputs` are its checked inputs."""
        self._step.begin(now_s)
        inputs = self._inline(inputs)
        self._step.emit(
            ev.RunAccepted(
                self._step.now_s, ev.JOURNAL_VERSION, run_id, self.plan.digest, source, inputs, submitted_by
            )
        )
        self._step.emit(ev.RunMoved(self._step.now_s, RunState.RUNNING, submitted_by))
        self._step.changed.extend(task for task in self.run.order if not task.needs)
        self._step.alarms.want(self.run.deadline_at_s)
        return self._end_step()

    def check_update(self) -> None:
        """Raise `UsageError` if the service has begun to end."""
        self._refuse_if_over("updated")

    def update(self, plan: Plan, source: str, inputs: ev.Value, by: str, now_s: float) -> msg.Step:
        """Switch a service to another plan or other inputs, and return the step. Raises the errors of `check_update`.

        A budget limit that is equal in both plans keeps its current value, even if a person has raised it. A changed deadline
        counts from the time of the update.
        """
        self.check_update()
        self._step.begin(now_s)
        run, before, now = self.run, self.plan.limits, plan.limits
        if (plan.digest, inputs) == (self.plan.digest, run.inputs):
            return self._step.result
        in_force = run.ledger.statement(run.id).limits
        limits = {
            unit: in_force.get(unit, amount) if before.budget.get(unit) == amount else amount
            for unit, amount in now.budget.items()
        }
        counted_from_s = run.counted_from_s if now.deadline_s == before.deadline_s else self._step.now_s
        event = ev.ServiceUpdated(
            self._step.now_s, plan.digest, source, self._inline(inputs), limits, counted_from_s, by
        )
        self.plan = run.plan = plan
        self._step.scopes = Scopes(run, self._load, self._step.limits)
        self._step.expiry = ResultExpiry(plan)
        self._step.emit(event)
        self._step.alarms.want(run.deadline_at_s)
        return self._end_step()

    def handle(self, input: msg.Input, now_s: float) -> msg.Step:
        return self.handle_all((input,), now_s)

    def handle_all(self, inputs: Iterable[msg.Input], now_s: float) -> msg.Step:
        """Handle several inputs in one step, so that their events are written together and ready tasks are started once."""
        self._step.begin(now_s)
        for input in inputs:
            try:
                if self.is_restored:
                    self._handle_restored(input)
                else:
                    _HANDLERS[type(input)](self, input)
            except AIPError as error:
                self._step.result.refusals.append(msg.Refusal(input, to_record(error)))
        return self._end_step()

    def _handle_restored(self, input: msg.Input) -> None:
        if not isinstance(input, msg.Release | msg.Cancel | msg.Kill):
            raise self.restore.error()
        # `RunReleased` lets a restored run continue, so record a Cancel or Kill first. In the other order, a crash between the
        # two writes would leave the run running.
        if not isinstance(input, msg.Release):
            _HANDLERS[type(input)](self, input)
        now_s = self.restore.released_at_s(self._step.now_s)
        self._step.emit(ev.RunReleased(now_s, now_s - self.restore.taken_at_s, input.by))
        self._continue()

    def record(self, input: msg.Spending, now_s: float) -> msg.Step:
        """Record the spending in `input`, and return a step that has only its events. Any commands follow in the next step."""
        self._step.begin(now_s)
        _HANDLERS[type(input)](self, input)
        return self._step.result

    @classmethod
    def recover(
        cls,
        plan: Plan,
        events: Iterable[ev.AnyEvent],
        now_s: float,
        *,
        load: Load,
        rng: random.Random,
        limits: Limits = DEFAULT_LIMITS,
        weights: Mapping[str, float] | None = None,
        reputation: Mapping[str, int] = vote.NO_REPUTATION,
        is_durable: IsDurable | None = None,
        restore: Restore = NO_RESTORE,
    ) -> tuple[RunMachine, msg.Step]:
        """Rebuild the machine from a journal's events. Return it with the step that continues the run."""
        machine = cls(
            plan,
            load=load,
            rng=rng,
            limits=limits,
            weights=weights,
            reputation=reputation,
            is_durable=is_durable,
            restore=restore,
        )
        for event in events:
            machine.run.apply(event)
            machine._step.now_s = event.at_s
        if machine.run.state is None:
            raise Corrupt(
                "the journal of this run is empty", hint="the run was never accepted: submit it again"
            )
        machine._step.register_new_tasks()
        machine._step.begin(now_s)
        if not machine.is_restored:
            machine._continue()
        return machine, machine._end_step()

    def outputs(self) -> dict[str, Any]:
        """Return the plan's outputs, as far as they can be evaluated now."""
        return self._step.scopes.plan_outputs()

    def output(self, task: str) -> Any:
        """Return the task's output, or None if it has none."""
        return codec.unmarked(self._step.scopes.output(self.run.tasks[task]))

    def key_of(self, task: TaskRun, unit: int) -> str:
        """Return the idempotency key of the task's unit of work `unit`. Raises `AIPError`."""
        return self._step.scopes.idempotency_key(task, unit, self._step.scopes.unit(task, unit, 1))

    def files(self) -> dict[str, str]:
        """Return the files in the tasks' results (`output.files`). If names collide, the task that succeeded last wins."""
        files: dict[str, str] = {}
        for number in self.run.ended_tasks:
            task = self.run.order[number]
            rule = task.spec.output
            if rule is not None and rule.files and task.state is TaskState.SUCCEEDED and not task.expired:
                for result in self._step.scopes.results(task):
                    files |= {} if result is None else result[rule.files]
        return files

    def next_expiry_s(self) -> float | None:
        """Return when the next result expires, or None. Results outlive their run, so the caller must send a Tick then."""
        if not self._step.expiry.is_used:
            return None
        times = (self._step.expiry.at_s(task) for task in self.run.order)
        return min((time for time in times if time is not None), default=None)

    # Steps

    def _end_step(self) -> msg.Step:
        """Act on the state's changes, such as by starting ready tasks, until nothing more changes. Return the step.

        If this takes too long, stop early and set a timer. The next `Tick` does the rest.
        """
        if self.is_restored:
            return self._step.result
        while True:
            while self._step.changed and not self._step.is_long:
                self._advance(self._step.changed.popleft())
            self._start_ready()
            if self._step.is_long:
                self._step.alarms.want(self._step.now_s)
                break
            if not self._step.changed:
                self._advance_run()
                if not self._step.changed:
                    break
        # Two attempts may have produced the same artifact, so keep any that is still referenced.
        if unneeded := self._step.unneeded.difference(self.run.refs):
            self._step.command(msg.CollectArtifacts(tuple(sorted(unneeded, key=lambda ref: ref.sha256))))
        if (timer_at_s := self._step.alarms.timer()) is not None:
            self._step.command(msg.SetTimer(timer_at_s))
        return self._step.result

    def _continue(self) -> None:
        """Resume after a crash: void the attempts in flight, ask for pending decisions again, and recheck unfinished tasks."""
        run = self.run
        if self.run.has_ended:
            for task in run.order if self._step.expiry.is_used else ():
                self._step.expire_output(task)
            outputs, data = None, b""
            if run.state is RunState.SUCCEEDED:
                outputs, _, data = run_end.encoded_outputs(self._step)
            assert run.state is not None
            self._step.command(msg.Finish(run.state, outputs, run.outputs, data, run.error))
            return
        if run.state is RunState.ACCEPTED:
            self._step.emit(ev.RunMoved(self._step.now_s, RunState.RUNNING, run.submitted_by))
        for lease in list(run.in_flight):
            self._step.emit(ev.AttemptFenced(self._step.now_s, lease))
        for task in run.order:
            if task.state.terminal:
                if self._step.expiry.is_used:
                    self._step.set_expiry(task)
                continue
            self._step.changed.append(task)
            if task.units is not None and run.ending is None:
                for unit, until_s in sorted(task.units.delays.items()):
                    if not awaits_approval(run, task, unit):
                        self._step.delay(task, unit, until_s)
            if task.state is TaskState.WAITING and task.gate is not None and task.gate.decision is None:
                run_gates.ask(self._step, task)
            self._step.alarms.set(task.deadline_at_s, task)
            self._step.alarms.set(task.vote_closes_at_s, task)
        self._step.alarms.want(run.deadline_at_s)

    # Reports of agents

    def _attempt_of(
        self, report: msg.Succeeded | msg.Failed | msg.AgentFound | msg.AttemptProgress | msg.Waiting
    ) -> Attempt | None:
        attempt = self.run.in_flight.get(report.lease)
        if attempt is not None and attempt.id == report.attempt:
            return attempt
        self.stale_reports += 1
        return None

    def _on_succeeded(self, report: msg.Succeeded) -> None:
        attempt = self._attempt_of(report)
        if attempt is None:
            if isinstance(report.value, ArtifactRef):
                self._step.unneeded.add(report.value)
            return
        try:
            value = self._inline(report.value)
        except InvalidPayload as error:
            self._fail(attempt, to_record(error), report.spent)
            return
        rule = attempt.task.spec.output
        if rule is not None and (rule.schema is not None or rule.files):
            try:
                problem = check_result(rule, self._step.scopes.open(report.value))
            except AIPError as unreadable:
                problem = unreadable
            if problem is not None:
                if isinstance(value, ArtifactRef):
                    self._step.unneeded.add(value)
                self._fail(attempt, to_record(problem), report.spent)
                return
        spent = self.run.countable(report.spent)
        if attempt.task.bids is not None:
            spent[CREDITS] = attempt.price  # Charge the auction's price, whatever the winner reports.
        self._step.emit(ev.AttemptSucceeded(self._step.now_s, report.lease, value, spent, attempt.found))
        self._step.changed.append(attempt.task)
        for woken in self._outages.woken_by((attempt.task, attempt.unit), self._step.now_s):
            self._step.delay(*woken)

    def _on_failed(self, report: msg.Failed) -> None:
        if (attempt := self._attempt_of(report)) is None:
            return
        if attempt.task.cleans and not attempt.task.spec.plan and report.error.code == Cancelled.code:
            self._on_succeeded(msg.Succeeded(report.attempt, report.lease, codec.encode(None), report.spent))
        else:
            self._fail(attempt, report.error, report.spent)

    def _on_agent_found(self, report: msg.AgentFound) -> None:
        if (attempt := self._attempt_of(report)) is not None:
            attempt.found = report.address

    def _on_progress(self, report: msg.AttemptProgress) -> None:
        if (attempt := self._attempt_of(report)) is not None:
            attempt.progress_at_s = self._step.now_s
            text = report.text[:PROGRESS_CHARS_MAX]
            self.progress[attempt.task.name] = msgspec.structs.replace(report, text=text)

    def _on_waiting(self, report: msg.Waiting) -> None:
        attempt = self._attempt_of(report)
        if attempt is None or report.is_waiting == (attempt.waits_since_s is not None):
            return
        if attempt.waits_since_s is None:
            attempt.waits_since_s, counted_from_s = self._step.now_s, None
        else:
            attempt.waited_s += self._step.now_s - attempt.waits_since_s
            attempt.waits_since_s, counted_from_s = None, attempt.started_at_s + attempt.waited_s
        attempt.expires_at_s = self.run.expiry_s(attempt.task, counted_from_s)
        self._step.alarms.want(attempt.expires_at_s)

    def _on_add_tasks(self, act: msg.AddTasks) -> None:
        attempt = next((other for other in self.run.in_flight.values() if other.id == act.attempt), None)
        if attempt is None:
            cleaned = (other.task.cleans for other in self.run.in_flight.values())
            work = next((item for item in cleaned if item and item.attempt == act.attempt), None)
            if work is not None and not not_yet_added(self.run, self.run.tasks[work.task], act.source):
                return  # A cancelled call is being replayed to clean up, and had already added these tasks.
            raise Fenced(f"{act.attempt} is no longer in flight, so it cannot add tasks to run {self.run.id}")
        if self.run.ending is not None or self.run.phase is not Role.WORK:
            raise UsageError(f"run {self.run.id} is ending, so no tasks can be added to it")
        source = not_yet_added(self.run, attempt.task, act.source)
        if source:
            self._step.emit(ev.TasksAdded(self._step.now_s, attempt.task.name, source))
            self._step.take_in_new_tasks()

    def _on_reserve(self, act: msg.Reserve) -> None:
        if not self.run.has_ended and act.reservation not in self.run.calls_in_flight:
            self._step.emit(ev.BudgetReserved(self._step.now_s, act.reservation, act.account, act.amounts))

    def _on_change_share(self, act: msg.ChangeShare) -> None:
        if not self.run.has_ended:
            self._step.emit(ev.ShareChanged(self._step.now_s, act.account, act.limits, act.spent))

    def _inline(self, value: ev.Value) -> ev.Value:
        if isinstance(value, bytes) and len(value) > self._step.limits.inline_bytes_max:
            raise InvalidPayload(
                f"an inline value of {len(value)} bytes exceeds the limit of {self._step.limits.inline_bytes_max}",
                hint="store the value as an artifact, and pass its reference instead",
            )
        return value

    def _fail(
        self, attempt: Attempt, error: ErrorRecord, spent: Mapping[str, int], *, final: bool = False
    ) -> None:
        """End a failed attempt. Its work either fails for good, or waits for a retry, budget, an approval or a wake-up time."""
        if error.code == DeadlineExceeded.code and self.is_unplaced(attempt):
            hint = (
                "no process had started for the agent; see `aip status`, or allow the time for a node's start"
            )
            error = msgspec.structs.replace(error, hint=hint, details={**error.details, ev.UNPLACED: True})
        try:
            needed = {} if final else needed_of_people(self.run, attempt, error)
        except TooManyGates as refused:
            needed, error = {}, to_record(refused)
        if needed:
            run_gates.ask_people(self._step, attempt, error, needed, spent)
            return
        task, again, counted = attempt.task, None, True
        # True if the plan's budget ran out while the agent worked. If a task's own budget runs out, that is an ordinary
        # failure.
        out_of_budget = (
            error.code == BudgetExceeded.code
            and (
                error.details.get("account") == self.run.id
                or not any(other.spec.budget for other in task.lineage())
            )
            and task.spec.role in (Role.WORK, Role.BIDS)
        )
        if not final and self.run.ending is None and not task.is_lost:
            if out_of_budget and self.plan.limits.on_exceeded is OnExceeded.PAUSE:
                again, counted = self._step.now_s, False
            elif task.spec.plan is None and (again := wakes_at_s(error, self._step.now_s)) is not None:
                # The agent is sleeping, which does not use up a retry. This does not apply to a task that runs a sub-plan,
                # because the child run handles sleeps itself.
                counted = False
            elif task.cleans is not None and error.code == Killed.code:
                waited_s = self._step.now_s - (task.started_at_s or self._step.now_s)
                again, counted = (
                    self._step.now_s + min(max(waited_s / 4, LIFT_LOOK_S[0]), LIFT_LOOK_S[1]),
                    False,
                )
                text = f"waits for the lift of a kill order: {error.message}"[:PROGRESS_CHARS_MAX]
                self.progress[task.name] = msg.AttemptProgress(attempt.id, attempt.lease, text)
            elif again := self._outages.stall(
                (task, attempt.unit), error, self._step.now_s, self.run.delayed_count
            ):
                counted, text = False, f"waits: {error.message}"[:PROGRESS_CHARS_MAX]
                self.progress[task.name] = msg.AttemptProgress(attempt.id, attempt.lease, text)
            else:
                again = again_at_s(task.spec.retry, attempt.number, error, self._step.now_s, self._rng)
        if again is None:
            error = located(task, attempt.unit, error)
        reported = self.run.countable(spent)
        self._step.emit(
            ev.AttemptFailed(self._step.now_s, attempt.lease, error, again, counted, reported, attempt.found)
        )
        if again is not None:
            self._step.delay(task, attempt.unit, again)
        self._step.changed.append(task)
        if out_of_budget and not final and self.run.ending is None:
            run_end.budget_exceeded(self._step, error.message)

    def _abandon(self, attempt: Attempt, error: ErrorRecord) -> None:
        self._step.command(msg.CancelAttempt(attempt.id, attempt.lease, error.message))
        self._fail(attempt, error, {}, final=True)

    # Requests from people

    def _on_decide(self, act: msg.Decide) -> None:
        task = self._task(act.task)
        role, answer = check_decision(self.run, task, act, self._step.now_s)
        word = "approve" if act.decision.approve else "deny"
        run_gates.decide(self._step, task, word, act.decider.by, act.decision.comment, role, answer)

    def _on_pause(self, act: msg.Pause) -> None:
        self._refuse_if_over("paused")
        if self.run.state is not RunState.PAUSED:
            self._step.emit(ev.RunMoved(self._step.now_s, RunState.PAUSED, act.by, act.reason))

    def _on_resume(self, act: msg.Resume) -> None:
        self._refuse_if_over("resumed")
        limits = self.run.ledger.statement(self.run.id).limits
        for unit, amount in act.budget.items():
            if not limits.get(unit, AMOUNT_MAX + 1) <= amount <= AMOUNT_MAX:
                present = figure(unit, limits[unit]) if unit in limits else "not limited"
                raise UsageError(
                    f"the budget of {unit_name(unit)} can only be raised; it is currently {present}"
                )
        if act.budget:
            self._step.emit(ev.BudgetRaised(self._step.now_s, act.budget, act.by))
        if self.run.state is RunState.PAUSED:
            self._step.emit(ev.RunMoved(self._step.now_s, RunState.RUNNING, act.by))
        self._step.queue.budget_returned()

    def _on_cancel(self, act: msg.Cancel) -> None:
        if self.run.open_clean_ups():
            return
        if self.run.phase is not Role.WORK and not self.run.has_ended:
            raise UsageError(
                f"run {self.run.id} is {self.run.state} and cannot be cancelled, since its main tasks have ended",
                hint=f"wait for its end, or stop it at once with `aip kill run/{self.run.id}`",
            )
        if self.run.ending is None and not self.run.has_ended:
            why = Cancelled(f"cancelled by {act.by}" + (f": {act.reason}" if act.reason else ""))
            self._step.has_messages = act.has_messages
            run_end.end_run(self._step, RunState.CANCELLED, why, act.by, reach_running=True)

    def _on_kill(self, act: msg.Kill) -> None:
        if not self.run.has_ended and (
            self.run.ending is None or self.run.ending.state is not RunState.KILLED
        ):
            why = Killed(f"killed by {act.by}" + (f": {act.reason}" if act.reason else ""))
            run_end.end_run(self._step, RunState.KILLED, why, act.by, reach_running=True, grace_s=0.0)

    def _task(self, name: str) -> TaskRun:
        task = self.run.tasks.get(name)
        if task is None:
            raise NotFound(f"run {self.run.id} has no task {name!r}")
        return task

    def _refuse_if_over(self, verb: str) -> None:
        if self.run.has_ended or self.run.ending is not None or self.run.phase is not Role.WORK:
            raise UsageError(f"run {self.run.id} is {self.run.state}, so it cannot be {verb}")

    # Time

    def _on_tick(self, _: msg.Tick) -> None:
        """Handle everything that is due. An extra Tick is harmless."""
        run, now_s = self.run, self._step.now_s
        if run.state is None or run.state.terminal:
            return
        if run.deadline_at_s is not None and now_s >= run.deadline_at_s and run.ending is None:
            late = DeadlineExceeded(f"the plan's deadline of {self.plan.limits.deadline_s:g} s has passed")
            run_end.end_run(self._step, RunState.FAILED, late, "deadline", reach_running=True)
        elif run.ending is not None and run.ending.reach_running and now_s >= run.ending.grace_until_s:
            run_end.fence_all(self._step)
        for attempt in list(run.in_flight.values()):
            self._check_attempt(attempt)
        for task, unit in self._step.alarms.due(now_s):
            if task.state.terminal:
                self._step.expire_output(task)
            else:
                self._check_task(task, unit)
        self._reset_timer()

    def _check_attempt(self, attempt: Attempt) -> None:
        """Fail an attempt whose timeout, heartbeat or task's deadline has passed."""
        task, now_s = attempt.task, self._step.now_s
        if attempt.expires_at_s is None or attempt.expires_at_s > now_s:
            if (
                (silent_at_s := attempt.silent_at_s) is not None
                and silent_at_s <= now_s
                and not self._in_grace
            ):
                silent = AgentLost(
                    f"attempt {attempt.number} of {task.name} reported no progress for {task.spec.heartbeat_s:g} s",
                    hint="let the agent call ctx.progress more often, or raise `heartbeat`",
                )
                self._step.command(msg.CancelAttempt(attempt.id, attempt.lease, "no heartbeat"))
                self._fail(attempt, to_record(silent), {})
        elif task.deadline_at_s is not None and now_s >= task.deadline_at_s:
            self._miss_deadline(task)
        elif attempt.lease in self.run.in_flight and not self._in_grace:
            late = DeadlineExceeded(
                f"attempt {attempt.number} of {task.name} took longer than {task.spec.timeout_s} s"
            )
            self._step.command(msg.CancelAttempt(attempt.id, attempt.lease, "timeout"))
            self._fail(attempt, to_record(late), {})

    def _check_task(self, task: TaskRun, unit: int) -> None:
        """Handle an alarm of an unfinished task: the retry of its item `unit`, a gate's expiry, or a task or vote deadline."""
        now_s, gate = self._step.now_s, task.gate
        if unit != NO_UNIT:
            if self._outages.is_due(task, unit, now_s) and not awaits_approval(self.run, task, unit):
                self._step.delay(task, unit, now_s)
        elif gate is not None:
            assert task.spec.gate is not None
            if gate.decision is None and is_over(gate.expires_at_s, now_s):
                run_gates.decide(
                    self._step, task, task.spec.gate.default, BY_EXPIRY, "nobody decided in time"
                )
        elif task.deadline_at_s is not None and now_s >= task.deadline_at_s:
            self._miss_deadline(task)
        elif task.vote_closes_at_s is not None and now_s >= task.vote_closes_at_s:
            self._close_vote(task)

    def _miss_deadline(self, task: TaskRun) -> None:
        late = DeadlineExceeded(f"task {task.name} missed its deadline of {task.spec.deadline_s:g} s")
        record = located(task, None, to_record(late))
        for attempt in [other for other in self.run.in_flight.values() if other.task is task]:
            self._abandon(attempt, record)
        if not task.state.terminal:
            self._step.end(task, TaskState.FAILED, record)

    def _close_vote(self, task: TaskRun) -> None:
        """Close the task's vote at its deadline: fail the voters that have not answered, so that the other votes can be
        counted.
        """
        rule = task.spec.vote
        assert rule is not None
        late = DeadlineExceeded(
            f"the vote on {task.name} closed after {rule.deadline_s:g} s without this answer"
        )
        record = to_record(late)
        for attempt in [other for other in self.run.in_flight.values() if other.task is task]:
            self._abandon(attempt, record)
        for unit in () if task.units is None else task.units.waiting():
            self._step.emit(ev.UnitFailed(self._step.now_s, task.name, unit, located(task, unit, record)))
        self._step.changed.append(task)

    @property
    def _in_grace(self) -> bool:
        ending = self.run.ending
        return ending is not None and ending.reach_running and self._step.now_s < ending.grace_until_s

    def _reset_timer(self) -> None:
        """Schedule the next timer for the earliest pending deadline or alarm, after the previous timer has fired."""
        self._step.alarms.rang()
        run = self.run
        if run.ending is None:
            self._step.alarms.want(run.deadline_at_s)
        elif run.ending.reach_running and run.in_flight:
            self._step.alarms.want(run.ending.grace_until_s)
        for attempt in run.in_flight.values():
            if not self._in_grace:
                self._step.alarms.want(attempt.expires_at_s)
                self._step.alarms.want(attempt.silent_at_s)

    # Advancing tasks

    def _advance(self, task: TaskRun) -> None:
        if task.state.terminal:
            return
        if task.state is TaskState.PENDING:
            self._release(task)
        elif task.spec.gate is not None:
            run_gates.advance(self._step, task)
        else:
            self._advance_units(task)

    def _release(self, task: TaskRun) -> None:
        """Start or skip a task if its dependencies allow it."""
        if self.run.ending:
            self._step.end(task, TaskState.CANCELLED)
            return
        verdict = release(
            task.spec.when,
            ok=task.ok_needs,
            failed=task.failed_needs,
            skipped=task.skipped_needs,
            waiting=task.open_needs,
        )
        if verdict is Release.SKIP:
            self._step.skip(task, _skip_reason(task))
        elif verdict is Release.START:
            try:
                self._make_ready(task)
            except AIPError as error:
                self._step.end(task, TaskState.FAILED, located(task, None, to_record(error)))

    def _make_ready(self, task: TaskRun) -> None:
        """Evaluate `if` and `for_each`: the task becomes READY, or is skipped."""
        spec = task.spec
        if spec.condition is not None:
            holds = spec.condition.evaluate(self._step.scopes.base(task))
            if not isinstance(holds, bool):
                raise InvalidPayload(
                    f"`if` of task {task.name} is a {type(holds).__name__}, not true or false"
                )
            if not holds:
                self._step.skip(task, "its `if` is false")
                return
        if spec.for_each is not None:
            self._step.emit(ev.MapExpanded(self._step.now_s, task.name, len(self._step.scopes.items(task))))
        else:
            units = 0 if spec.gate else spec.voter_count
            self._step.emit(ev.TaskReady(self._step.now_s, task.name, units))
        self._advance(task)

    def _advance_units(self, task: TaskRun) -> None:
        if task.added and self.run.approvals:
            run_gates.apply_decisions(self._step, task)
        if task.votes is not None:
            for item in sorted(task.votes.complete):
                self._count_votes(task, item)
        if task.units is not None and not task.units.running:
            if task.is_lost and (unsettled := unsettled_units(self.run, task)):
                for unit in sorted(task.units.delays.keys() - unsettled):
                    self._step.fail_unit(task, unit, Cancelled(f"another item of {task.name} has failed"))
                self._step.queue.push(task)
            elif task.is_lost:
                self._step.end(task, TaskState.FAILED, task.first_error)
            elif task.units.ended:
                self._step.end(task, TaskState.SUCCEEDED)
            elif self.run.ending:
                self._step.end(task, TaskState.CANCELLED)
            else:
                self._step.queue.push(task)
        elif not self.run.ending:
            self._step.queue.push(task)

    def _count_votes(self, task: TaskRun, item: int) -> None:
        """Record the tally of an item whose voters have all ended."""
        rule = task.spec.vote
        assert rule is not None
        result = vote.NO_VOTES
        problem: AIPError | None
        try:
            result = vote.tally(
                self._step.scopes.answers(task, item),
                rule,
                reputation=self._reputation,
                occasion=f"{self.run.id}/{task.name}/{item}/{task.generation}",
            )
            problem = vote.problem(result, rule)
        except AIPError as unreadable:  # If any voter's answer cannot be loaded, the item's vote fails.
            problem = unreadable
        error = None if problem is None else located_item(task, item, to_record(problem))
        self._step.emit(ev.VoteTallied(self._step.now_s, task.name, result, item, error))

    # Starting attempts

    @property
    def _may_start(self) -> bool:
        return self.run.state in _STARTING and self.run.ending is None and not self.is_draining

    def _start_ready(self) -> None:
        """Open gates, then fill free slots, highest rank first."""
        if not self._may_start:
            return
        gates, self._step.gates = self._step.gates, []
        for task in gates:
            if self._step.is_long:
                self._step.gates.append(task)
            elif task.state is TaskState.READY and task.gate is None:
                run_gates.open_gate(self._step, task)
        slots = self.plan.limits.concurrency
        while (
            len(self.run.in_flight) < slots
            and self._may_start
            and not self._step.is_long
            and (ready := self._step.queue.next())
        ):
            run_starts.start(self._step, *ready)

    # The end of the run

    def _advance_run(self) -> None:
        run = self.run
        if run.state is None or run.state.terminal:
            return
        if self.plan.serves and run.ending is None and run.phase is Role.WORK:
            if run.state is RunState.RUNNING:
                self._step.emit(ev.RunMoved(self._step.now_s, RunState.SERVING, "aip"))
        elif run.open_count == 0:
            run_end.end_phase(self._step)
        elif (
            run.state is RunState.RUNNING
            and not run.in_flight
            and run.delayed_count == unapproved_count(run)
            and not self.is_draining
        ):
            # No attempt is running or scheduled, so the run must be waiting for a person's decision.
            assert run.waiting_count, f"run {run.id} is stuck"
            assert not self._step.queue, f"run {run.id} has a task that could start"
            waiting = (task.name for task in run.order if task.state is TaskState.WAITING)
            gates, more = ", ".join(islice(waiting, GATES_NAMED_MAX)), run.waiting_count - GATES_NAMED_MAX
            gates += f" and {more} more" if more > 0 else ""
            self._step.emit(ev.RunMoved(self._step.now_s, RunState.HELD, "aip", f"waits for {gates}"))


_HANDLERS: dict[type, Any] = {
    msg.Tick: RunMachine._on_tick,
    msg.Succeeded: RunMachine._on_succeeded,
    msg.Failed: RunMachine._on_failed,
    msg.AgentFound: RunMachine._on_agent_found,
    msg.AttemptProgress: RunMachine._on_progress,
    msg.Waiting: RunMachine._on_waiting,
    msg.Decide: RunMachine._on_decide,
    msg.Resolved: lambda machine, news: run_gates.resolve(machine._step, news),
    # `Release` lets a run continue after a restore from backup (see `_handle_restored`). Any other run ignores it.
    msg.Release: lambda *_: None,
    msg.Pause: RunMachine._on_pause,
    msg.Resume: RunMachine._on_resume,
    msg.Cancel: RunMachine._on_cancel,
    msg.Kill: RunMachine._on_kill,
    msg.RetryFrom: lambda machine, act: run_retries.retry_from(machine._step, machine._task(act.task), act),
    msg.Redo: lambda machine, act: run_gates.redo(machine._step, machine._task(act.task), act.by),
    msg.ResumeChild: lambda machine, act: run_retries.resume_child(machine._step, act),
    msg.FollowChild: lambda machine, act: run_retries.follow_child(machine._step, act),
    msg.AddTasks: RunMachine._on_add_tasks,
    msg.Reserve: RunMachine._on_reserve,
    msg.ChangeShare: RunMachine._on_change_share,
    msg.Charge: lambda machine, act: machine._step.charge(act),
    msg.CountCost: lambda machine, act: machine._step.count_cost(act),
}


def _skip_reason(task: TaskRun) -> str:
    reasons = {
        TaskState.SKIPPED: "was skipped",
        TaskState.FAILED: "failed",
        TaskState.CANCELLED: "was cancelled",
    }
    for need in task.needs:
        if need.state in reasons:
            return f"{need.name} {reasons[need.state]}"
    return "no dependency succeeded"
