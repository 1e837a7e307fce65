"""Opens and closes a run's gates (tasks that wait for a decision), and resumes the waiting work. `decision.py` has the rules."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from ...errors import AIPError, Cancelled, ErrorRecord, to_record
from ...runtime import codec
from ...runtime.waits import AnyWait, ApprovalWait, ExternalEventWait, records
from . import run_events as ev, run_messages as msg
from .alarms import wakes_at_s
from .decision import BY_EXPIRY, GateDenied, awaited, decided_units, unsettled_units, withdrawn_gates
from .run_lifecycle import RunState, TaskState
from .run_step import RunStep, located
from .run_tasks import Attempt, TaskRun


def advance(step: RunStep, task: TaskRun) -> None:
    gate = task.gate
    if gate is not None and gate.decision == "approve":
        step.end(task, TaskState.SUCCEEDED)
    elif gate is not None and gate.decision is not None:
        denied = GateDenied(f"{task.name} was denied by {gate.by}", by=gate.by, note=gate.note)
        step.end(task, TaskState.FAILED, located(task, None, to_record(denied)))
    elif step.run.ending:
        step.end(task, TaskState.CANCELLED)
    elif gate is None:
        step.gates.append(task)


def open_gate(step: RunStep, task: TaskRun) -> None:
    gate = task.spec.gate
    assert gate is not None
    try:
        value = codec.unmarked(gate.question.evaluate(step.scopes.base(task)))
    except AIPError as error:
        step.end(task, TaskState.FAILED, located(task, None, to_record(error)))
        return
    text = value if isinstance(value, str) else msgspec.json.encode(value).decode()
    question = text.encode()[: step.limits.inline_bytes_max].decode(errors="ignore")
    expires_at_s = None if gate.expires_s is None else step.now_s + gate.expires_s
    step.emit(ev.GateOpened(step.now_s, task.name, question, expires_at_s))
    ask(step, task)


def ask(step: RunStep, task: TaskRun) -> None:
    gate = task.gate
    assert gate is not None
    assert task.spec.gate is not None
    step.command(msg.OpenGate(task.name, gate.question, task.spec.gate.approvers, gate.expires_at_s))
    step.alarms.set(gate.expires_at_s, task)


def decide(
    step: RunStep,
    task: TaskRun,
    decision: str,
    by: str,
    note: str,
    role: str = "",
    answer: bytes | None = None,
) -> None:
    note = note[: step.limits.inline_bytes_max // 4]
    step.emit(ev.GateDecided(step.now_s, task.name, decision, by, note, role, answer))
    if isinstance(step.run.asked_by(task.name), ApprovalWait | None):
        step.command(msg.ReportApproval(task.name))
    step.changed.append(task)
    if step.run.state is RunState.HELD:
        step.emit(ev.RunMoved(step.now_s, RunState.RUNNING, by))


def resolve(step: RunStep, news: msg.Resolved) -> None:
    for name, asked in awaited(step.run).items():
        task = step.run.tasks[name]
        if asked.digest == news.doubt and task.gate is not None and task.gate.decision is None:
            _, number, unit = step.run.approvals[task.number]
            owner = step.run.order[number]
            if not news.may_have_happened and owner.is_lost and unit in unsettled_units(step.run, owner):
                # A further attempt would make the effect only for the compensation to undo it.
                step.fail_unit(owner, unit, Cancelled(f"another item of {owner.name} has failed"))
            decide(
                step,
                task,
                "approve",
                BY_EXPIRY,
                "the event has come"
                if isinstance(asked, ExternalEventWait)
                else "the effect's outcome is known",
            )


def redo(step: RunStep, task: TaskRun, by: str) -> None:
    """Repeat the task's waiting work now. Its gates stay open until the attempt shows which of them it still needs."""
    for unit in task.units.delays if task.units and not step.run.ending else ():
        if not step.queue.is_due(task, unit):
            step.delay(task, unit, step.now_s)
    if step.run.state is RunState.HELD:
        step.emit(ev.RunMoved(step.now_s, RunState.RUNNING, by))


def ask_people(
    step: RunStep,
    attempt: Attempt,
    error: ErrorRecord,
    needed: Mapping[str, AnyWait],
    spent: Mapping[str, int],
) -> None:
    """End the attempt without using up a retry, and make its work wait for a decision on the requests in `needed`.

    If `error` shows that the agent is also sleeping, the work resumes when the sleep ends, even without a decision.
    """
    task, now_s, stored = attempt.task, step.now_s, {gate: wait.stored() for gate, wait in needed.items()}
    wakes = min(filter(None, (wakes_at_s(record, now_s) for record in records(error))), default=None)
    if "waits" in error.details or any(
        request.schema is not None or request.pieces for request in stored.values()
    ):
        # Do not journal the requests twice: `ApprovalAsked` has them.
        error = msgspec.structs.replace(error, details={})
    agent = attempt.found if wakes or any(request.goes_on for request in stored.values()) else ""
    step.emit(ev.AttemptFailed(now_s, attempt.lease, error, now_s, False, step.run.countable(spent)))
    repeat = attempt.replica, attempt.arguments_sha256, agent, wakes
    for gate, asked in stored.items():
        if gate in step.run.tasks:
            # An earlier attempt made the same request, and its `ApprovalAsked` event holds the question and arguments. Do not
            # journal them again.
            asked = msgspec.structs.replace(asked, question="", pieces=(), takes=None)
        step.emit(ev.ApprovalAsked(now_s, task.name, attempt.unit, gate, asked, *repeat))
    step.alarms.set(wakes, task, attempt.unit)
    step.take_in_new_tasks()
    step.changed.append(task)


def apply_decisions(step: RunStep, task: TaskRun) -> None:
    """Continue or fail the task's work that waited for a decision and has received it. Cancel the task's obsolete gates."""
    units = step.queue.take_changed(task)
    for unit, denied in decided_units(step.run, task, units):
        if denied is None:
            if not step.queue.is_due(task, unit):
                step.delay(task, unit, step.now_s)
        elif not step.run.ending:
            record = located(task, unit, to_record(denied))
            step.emit(ev.UnitFailed(step.now_s, task.name, unit, record))
    for gate in withdrawn_gates(step.run, task, units):
        step.end(gate, TaskState.CANCELLED)
