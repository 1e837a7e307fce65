"""Lets tasks that have ended run again, for `run.py`: at the request of a person, of the run's parent, or of its child.

    input         sent by                                  the tasks that run again
    RetryFrom     a person                                 one task
    ResumeChild   the parent's next attempt                all that have failed or were cancelled
    FollowChild   a child that a person has retried        the task that has failed for that child

The tasks that depend on these run again too, and so do the tasks that a compensation has undone. After `ResumeChild` and
`FollowChild`, a task that has neither succeeded nor been undone keeps its idempotency keys, so it repeats no effect.

A person may select items of a `for_each`. Those run again, and so do the items that have never ended. The others keep their
results or their failures, which count against `allow_failures` when the task ends. If the selection starts anew, only
the selected items get new keys.

A compensation or a clean-up that has failed runs again alone, and always with its keys. The run then ends as it did before.
"""

from __future__ import annotations

from collections.abc import Sequence

from ...errors import UsageError
from ..plan import Role
from . import run_events as ev, run_messages as msg
from .retry_scope import item_ranges
from .run_lifecycle import TaskState
from .run_state import Run
from .run_step import RunStep
from .run_tasks import MESSAGES_CLEAN_UP, TaskRun, downstream
from .run_waits import awaits_approval

_UNFINISHED = (TaskState.FAILED, TaskState.CANCELLED)


def retry_from(step: RunStep, task: TaskRun, act: msg.RetryFrom) -> None:
    run, undoes = step.run, task.spec.role is Role.UNDO
    if task.name == MESSAGES_CLEAN_UP:
        raise UsageError(
            f"cannot retry {act.task}: each of these clean-ups is a message",
            hint="submit the service again; `aip messages failed` lists those that then need `aip messages retry`",
        )
    if undoes and task.state is TaskState.SUCCEEDED:
        raise UsageError(f"cannot retry {act.task}: it has succeeded, and would undo the same work twice")
    if task.spec.role is not Role.WORK and not undoes:
        raise UsageError(
            f"cannot retry from {act.task}: it is an auxiliary task, such as an approval",
            hint="retry from the task under `tasks:` that it belongs to",
        )
    if not task.state.terminal:
        delayed = task.units.delays if task.units and task.spec.for_each is not None else ()
        if waiting := {task.spec.item_of(unit) for unit in delayed if awaits_approval(run, task, unit)}:
            subject = "items {} wait" if len(waiting) > 1 else "item {} waits"
            raise UsageError(
                f"{act.task} has not ended; its {subject.format(item_ranges(waiting))} for a person or an event",
                hint=f"settle what `aip run items {run.id}/{act.task} --state waiting` lists, or cancel the run first",
            )
        raise UsageError(
            f"{act.task} has not ended; it is {task.state}", hint="wait for it, or cancel the run first"
        )
    if is_ending(run):
        raise UsageError(f"run {run.id} is ending", hint="retry when it has ended")
    run.retry_scope.check_selection(act.task, act.items)
    only_failed = bool(act.items) or (act.only_failed and run.retry_scope.can_keep_items(act.task))
    if act.keep and (reason := run.retry_scope.why_not_continued(act.task, only_failed, act.items)):
        raise UsageError(
            f"the retry cannot keep the records of completed steps and effects, so it would repeat them: {reason}"
        )
    continued = () if act.fresh else run.retry_scope.diverged_from(act.task)
    renews = bool(act.items) and not act.keep and act.task not in continued
    if (act.keep or renews) and act.task not in continued:
        continued = (act.task, *continued)
    _retry(
        step,
        ev.RunRetried(
            step.now_s, act.task, act.by, only_failed, continued, items=act.items, renews_items=renews
        ),
    )


def is_ending(run: Run) -> bool:
    return (run.ending is not None or run.phase is not Role.WORK) and not run.has_ended


def unfinished_tasks(run: Run) -> list[str]:
    """Return the tasks from which an ended run resumes: those that failed or were cancelled, and depend on no other such."""
    tasks = [
        task for task in run.order if task.state in _UNFINISHED and task.spec.role in (Role.WORK, Role.BIDS)
    ]
    behind = {
        other.number
        for other in downstream(later for task in tasks for later in (*task.dependants, *task.added))
    }
    return [task.name for task in tasks if task.number not in behind]


def going_on(
    run: Run, tasks: Sequence[str], by: str, now_s: float, *, follows: bool = False
) -> ev.RunRetried:
    """Return the event with which the run goes on from `tasks`, with the keys of all work that has not succeeded."""
    undone = run.retry_scope.undone()
    again = (task for task in run.retry_scope.again_from(*tasks) if task not in undone)
    continued = tuple(
        task.name for task in again if task.state is not TaskState.SUCCEEDED and task.spec.gate is None
    )
    behind_undone = {task.name for task in run.retry_scope.again_from()}
    keeping = {name for name in tasks if name not in behind_undone and run.tasks[name].finished_units()}
    first, *others = tasks or [""]
    others_keeping = tuple(name for name in others if name in keeping)
    return ev.RunRetried(
        now_s, first, by, first in keeping, continued, tuple(others), others_keeping, follows
    )


def resume_child(step: RunStep, act: msg.ResumeChild) -> None:
    """Let a run that has failed go on. A run that is still at work sends its attempts again, as after a time-out of each."""
    run = step.run
    if run.has_ended:
        _retry(step, going_on(run, unfinished_tasks(run), act.by, step.now_s))
    interrupted = [] if run.is_retried_by_hand else list(run.in_flight.values())
    step.emit(ev.RunResumed(step.now_s, act.by, act.attempt, act.limits))
    for attempt in interrupted:
        step.command(msg.CancelAttempt(attempt.id, attempt.lease, "the parent's attempt has ended"))
        step.emit(ev.AttemptFenced(step.now_s, attempt.lease))
        step.delay(attempt.task, attempt.unit, step.now_s)
        step.changed.append(attempt.task)
    step.queue.budget_returned()


def follow_child(step: RunStep, act: msg.FollowChild) -> None:
    _retry(step, going_on(step.run, [act.task], act.by, step.now_s, follows=True))


def _retry(step: RunStep, event: ev.RunRetried) -> None:
    run = step.run
    again = run.retry_scope.again_from(*event.tasks)
    numbers = {other.number for other in again}
    for attempt in run.in_flight.values():
        if attempt.task.number in numbers:
            step.command(msg.CancelAttempt(attempt.id, attempt.lease, "retried by a person"))
    held = set(run.refs)
    # The progress reports are keyed by task name, and the event renames tasks that agents have added, so they go first.
    for other in again:
        step.progress.pop(other.name, None)
    step.emit(event)
    step.queue.remove_gone()
    step.unneeded.update(held)
    for other in again:
        step.scopes.forget(other)
        step.queue.forget(other)
    step.changed.extend(again)
    step.alarms.want(run.deadline_at_s)
