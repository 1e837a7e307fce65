"""Ends a run for `run.py`: cancels attempts, runs clean-ups, compensations and `finally`, and evaluates the outputs."""

from __future__ import annotations

from typing import Any

import msgspec

from ...errors import AIPError, BudgetExceeded, ErrorRecord, InvalidPayload, to_record
from ...runtime import codec
from ...runtime.settlement import Ending, Fate, Open, settle
from ..artifact import ArtifactRef
from ..budget import task_of
from ..plan import OnExceeded, Role
from . import run_events as ev, run_messages as msg
from .run_lifecycle import RunState, TaskState
from .run_state import Run
from .run_step import RunStep
from .run_tasks import COMPENSATION_SUFFIX

CANCEL_GRACE_S = 10.0  # Long enough for agents to clean up, short enough for a person to wait.


def end_run(
    step: RunStep,
    state: RunState,
    error: AIPError,
    by: str,
    *,
    reach_running: bool,
    grace_s: float = CANCEL_GRACE_S,
) -> None:
    """Start nothing new, and cancel all tasks that are not running. With `reach_running`, also cancel attempts in flight."""
    until_s = step.now_s + (grace_s if reach_running else 0.0)
    step.emit(ev.RunEnding(step.now_s, state, to_record(error), by, reach_running, until_s))
    if reach_running:
        for attempt in step.run.in_flight.values():
            step.command(msg.CancelAttempt(attempt.id, attempt.lease, error.message))
        if grace_s:
            step.alarms.want(until_s)
        else:
            fence_all(step)
    step.changed.extend(task for task in step.run.order if not task.state.terminal)


def budget_exceeded(step: RunStep, what: str) -> None:
    rule = step.run.plan.limits.on_exceeded
    if rule is OnExceeded.PAUSE:
        if step.run.state is not RunState.PAUSED:
            step.emit(ev.RunMoved(step.now_s, RunState.PAUSED, "budget", what))
    else:
        reach_running = rule is OnExceeded.FAIL
        end_run(step, RunState.FAILED, BudgetExceeded(what), "budget", reach_running=reach_running)


def fence_all(step: RunStep) -> None:
    for attempt in list(step.run.in_flight.values()):
        step.emit(ev.AttemptFenced(step.now_s, attempt.lease))
        step.changed.append(attempt.task)


def end_phase(step: RunStep) -> None:
    """Begin the run's next phase, or finish the run, once all tasks of the current phase have ended."""
    run = step.run
    if run.ending is not None and run.ending.state is RunState.KILLED:
        _finish(step)
    elif run.phase is Role.WORK and (
        (clean_ups := _clean_ups(step)) or step.has_messages or _has_last_phases(step)
    ):
        if run.state is RunState.PAUSED and run.ending is None:
            return  # A paused run starts nothing, not even compensations, until a person resumes it.
        state, error = outcome(run)
        if state is RunState.SUCCEEDED:
            try:
                encoded_outputs(step)
            except AIPError as failed:
                # A run whose outputs cannot be evaluated has failed, and is compensated like any other failed run.
                state, error = RunState.FAILED, to_record(failed)
        undo = [] if state is RunState.SUCCEEDED else _to_compensate(run, state)
        if undo or clean_ups or step.has_messages:
            step.emit(ev.CompensationBegan(step.now_s, undo, state, error, clean_ups, step.has_messages))
            step.has_messages = False
            step.take_in_new_tasks()
        else:
            _begin_closing(step, state, error)
    elif run.phase is Role.UNDO:
        assert run.verdict is not None
        _begin_closing(step, *run.verdict)
    else:
        _finish(step)


def _to_compensate(run: Run, state: RunState) -> list[str]:
    """Return the tasks whose finished work is undone when the run ends in `state`, the latest first."""
    tasks = (run.order[number] for number in reversed(run.ended_tasks))
    settled = settle(
        Ending.CANCELLATION if state is RunState.CANCELLED else Ending.FAILURE,
        (task for task in tasks if task.spec.compensate is not None),
        lambda task: Open.FINISHED_ITEM if task.has_finished_work else Open.UNFINISHED_ITEM,
    )
    return [task.name for task in settled[Fate.COMPENSATE]]


def _clean_ups(step: RunStep) -> tuple[tuple[str, int], ...]:
    """Return the child runs that may still be at work, and the durable calls that the end of the run has interrupted.

    Each is given as (task name, index of its item or voter).
    """
    run, is_durable = step.run, step.is_durable
    if is_durable is None:
        return ()
    cut = ((run.order[number], unit) for number, unit in sorted(run.unfinished))
    return tuple(
        (task.name, unit)
        for task, unit in cut
        if task.spec.plan or (run.ending and is_durable(task.agent_of(unit), task.spec.capability or ""))
    )


def _has_last_phases(step: RunStep) -> bool:
    return bool(step.run.plan.closing) or any(task.spec.compensate is not None for task in step.run.order)


def _begin_closing(step: RunStep, state: RunState, error: ErrorRecord | None) -> None:
    # After the retry of a compensation, `finally` has run already.
    if step.run.plan.closing.keys() - step.run.tasks.keys():
        step.emit(ev.ClosingBegan(step.now_s, state, error))
        step.take_in_new_tasks()
    else:
        _finish(step)


def _finish(step: RunStep) -> None:
    state, error = outcome(step.run)
    outputs, value, data = None, None, b""
    if state is RunState.SUCCEEDED:
        try:
            outputs, value, data = encoded_outputs(step)
        except AIPError as failed:
            state, error = RunState.FAILED, to_record(failed)
    for call in list(step.run.calls_in_flight.values()):
        step.charge(msg.Charge(call.amounts, task_of(call.account), call.reservation))
    step.emit(ev.RunFinished(step.now_s, state, value, error))
    step.command(msg.Finish(state, outputs, value, data, error))


def encoded_outputs(step: RunStep) -> tuple[dict[str, Any], ev.Value, bytes]:
    outputs = step.scopes.plan_outputs()
    try:
        data = codec.encode(outputs, step.limits)
    except InvalidPayload as error:
        raise InvalidPayload(
            f"all tasks have ended, but the plan's outputs cannot be stored: {error.message}",
            hint=f"do not submit the work again: `aip run export {step.run.id}` writes the result of each item",
        ) from None
    inline = len(data) <= step.limits.inline_bytes_max
    return outputs, data if inline else ArtifactRef.of(data), data


def outcome(run: Run) -> tuple[RunState, ErrorRecord | None]:
    """Return the state and error that the run would end with if it ended now."""
    if run.ending is not None:
        return run.ending.state, run.ending.error
    if run.verdict is not None and run.verdict[0] is not RunState.SUCCEEDED:
        return run.verdict[0], _with_failed_compensations(run, run.verdict[1])
    # Ignore the tasks that represent approvals. A denial already fails the attempt that needed the approval, and
    # `allow_failures` may tolerate that failure.
    order = [task for task in run.order if task.spec.role is not Role.APPROVAL]
    failed = [task for task in order if task.state is TaskState.FAILED]
    if failed:
        first = min(failed, key=lambda task: (task.finished_at_s, task.number))
        return RunState.FAILED, first.error
    if any(task.state is TaskState.CANCELLED for task in order):
        # The run was cancelled and then retried, but the retry left some cancelled tasks out.
        return RunState.CANCELLED, None
    return RunState.SUCCEEDED, None


def _with_failed_compensations(run: Run, error: ErrorRecord | None) -> ErrorRecord | None:
    """Return the error, with the tasks that could not be undone added to its details as `not_undone`."""
    left = [
        # A compensation is named after the task that it undoes, plus this suffix. Clean-up tasks lack the suffix, so they
        # are listed under their own names.
        task.name.removesuffix(COMPENSATION_SUFFIX)
        for task in run.order
        if task.spec.role is Role.UNDO and task.state is not TaskState.SUCCEEDED
    ]
    if error is None or not left:
        return error
    return msgspec.structs.replace(error, details={**error.details, "not_undone": left})
