"""Finds the effects that a run's tasks have made, in its journal and the audit log. An effect is logged before it begins.

An effect's idempotency key usually names the effect's task and item. If the key names no task, the effect is attributed by
time. It is listed if it began during one of the tasks to be retried. Such an effect may be repeated, because the retry may
compute a different key. If a task runs another plan, the effects of its child runs are listed.
"""

from __future__ import annotations

import math
import re
from collections.abc import Container, Iterable, Iterator
from contextlib import suppress
from typing import Any

from aip.errors import AIPError
from aip.governance.audit.lookup import about_run
from aip.governance.audit.segments import log_path
from aip.orchestration.machine import run_events as ev
from aip.orchestration.machine.run_lifecycle import RunState
from aip.orchestration.machine.run_state import Run
from aip.orchestration.machine.run_tasks import DONE, TaskRun
from aip.orchestration.machine.run_values import Scopes, default_key, key_after_undoing
from aip.orchestration.plan import Role
from aip.orchestration.stored_runs import has_begun
from aip.orchestration.views.stored_journal import events_in, journaled_run, loader
from aip.results.runs import MadeEffect
from aip.storage.settings import DEFAULT_LIMITS, Home

from .run_spec import child_id, child_numbers, folder

# Matches a message id (`Cell.new_id`). If a call has no idempotency key, its message id serves as the key. That id differs in
# each attempt.
_MESSAGE_ID = re.compile(r"\.[0-9]+\.[0-9a-f]{10}\.[0-9a-f]+")


def is_keyless(effect: MadeEffect) -> bool:
    """Return whether work that is not durable has called the effect without a key, so that each attempt makes it again."""
    return bool(_MESSAGE_ID.search(effect["key"]))


def has_made_effects(home: Home, run_id: str) -> bool:
    """Return whether a run or one of its children has made an effect, or may have."""
    return next(effects_of(home, *read_journal(home, run_id)), None) is not None


def repeated_effect(home: Home, run_id: str, retry: ev.RunRetried) -> MadeEffect | None:
    """Return an effect that the run would make again after `retry`, and that no compensation has undone."""
    run, starts = read_journal(home, run_id)
    again, keeping = {task.name for task in run.retry_scope.again_from(*retry.tasks)}, retry.keeping_items
    starts = [start for start in starts if start.task in again]
    for effect in effects_of(home, run, starts):
        task, unit = run.tasks[effect["task"]], effect["unit"]
        if run.retry_scope.is_unit_undone(task, unit):
            continue
        phases = task.units.phases if task.units else bytearray()
        is_done = DONE in (phases if unit is None else phases[unit : unit + 1])
        if task.name not in retry.continued:
            return effect
        if (task.name not in keeping) if is_done else (task.spec.plan is None and is_keyless(effect)):
            return effect
    return None


def why_not_gone_on(home: Home, run_id: str) -> Iterator[str]:
    """Yield what a person must know before a run goes on: work that is half undone, and effects that `finally` would repeat.

    This covers the children that would go on with the run.
    """
    run, starts = read_journal(home, run_id)
    if left := run.error and run.error.details.get("not_undone"):
        yield f"{run_id} has begun to undo its work, and could not undo {', '.join(left)}"
    closing = {task.name for task in run.order if task.spec.role is Role.CLOSE}
    for made in effects_of(home, run, [start for start in starts if start.task in closing]):
        yield f"the `finally` task {made['task']} would run again, and repeat {made['effect']}"
    for _, child in _children(home, run, starts, only_current=True):
        if read_journal(home, child)[0].state is not RunState.SUCCEEDED:
            yield from why_not_gone_on(home, child)


def left_out_of_compensations(home: Home, run_id: str) -> Iterator[str]:
    """Yield the tasks of an ended run whose `compensate`, or that of a child's task, has missed an effect for lack of a result.

    Such an effect is in doubt, or the end of the run has cut off its work, and no clean-up has followed.
    """
    run, starts = read_journal(home, run_id)
    starts = [
        start
        for start in starts
        if (task := run.tasks.get(start.task))
        and task.spec.role is Role.WORK
        and not task.is_finished(start.unit)
    ]
    cut = {(work.task, work.unit) for work in run.unfinished.values()}
    cut -= {(task.cleans.task, task.cleans.unit) for task in run.order if task.cleans}
    own = [start for start in starts if (spec := run.tasks[start.task].spec).compensate and not spec.plan]
    for effect in effects_of(home, run, own):
        task, unit = run.tasks[effect["task"]], effect["unit"]
        is_open = unit is None or not task.is_finished(unit)
        if is_open and (effect["state"] == "unknown" or (task.name, unit) in cut):
            yield task.name
    for start, child in _children(home, run, starts, only_current=True):
        if any(left_out_of_compensations(home, child)):
            yield start.task


def skipped_effect(home: Home, run_id: str) -> tuple[MadeEffect | None, bool]:
    """Return an undone effect that the run would skip if it went on, and whether all of the run's effects are undone.

    Such an effect has a key that does not follow from its task's key, so the agent would take it for done.
    """
    run, starts = read_journal(home, run_id)
    if not any(map(run.retry_scope.is_undone, run.order)):
        return None, False
    effects = list(effects_of(home, run, starts))
    undone = [
        effect
        for effect in effects
        if run.retry_scope.is_unit_undone(run.tasks[effect["task"]], effect["unit"])
    ]
    for effect in undone:
        task = run.tasks[effect["task"]]
        units = [start.unit for start in starts if start.task == task.name]
        keys = (key for unit in units for key in _keys(home, run, task, unit))
        if (
            task.spec.plan is None
            and not is_keyless(effect)
            and not any(key in effect["key"] for key in keys)
        ):
            lasting = (other for other in effects if run.tasks[other["task"]].spec.role is Role.WORK)
            return effect, all(other in undone for other in lasting)
    return None, False


def read_journal(home: Home, run_id: str) -> tuple[Run, list[ev.AttemptStarted]]:
    events = events_in(path := folder(home, run_id))
    starts = [event for event in events if isinstance(event, ev.AttemptStarted)]
    return journaled_run(path, home.artifacts, events), starts


def effects_of(home: Home, run: Run, starts: list[ev.AttemptStarted]) -> Iterator[MadeEffect]:
    """Yield the effects of the tasks to which the attempts in `starts` belong."""
    began_s = {start.task: start.at_s for start in reversed(starts)}
    work_key = re.compile(rf"{re.escape(run.id)}/([^/]+)/([0-9]+)")
    for entry, state in outcomes(about_run(log_path(home.audit), run.id) if starts else (), run.id):
        detail, at_s = entry["detail"], entry["at"]
        if named := work_key.search(detail["key"]):
            task, unit = named[1], int(named[2])
        else:
            at_work = (name for name in began_s if began_s[name] <= at_s <= _ended_s(run, name))
            task, unit = max(at_work, key=began_s.__getitem__, default=""), None
        if task in began_s:
            yield {
                "task": task,
                "unit": unit,
                "effect": detail["effect"],
                "agent": entry["subject"],
                "key": detail["key"],
                "at_s": at_s,
                "state": state,
            }
    for start, child in _children(home, run, starts):
        for effect in effects_of(home, *read_journal(home, child)):
            yield {**effect, "task": start.task, "unit": start.unit}


def _ended_s(run: Run, name: str) -> float:
    return (name in run.tasks and run.tasks[name].finished_at_s) or math.inf


def outcomes(entries: Iterable[dict[str, Any]], run_id: str = "") -> Iterable[tuple[dict[str, Any], str]]:
    """Return a pair (first audit entry, outcome) for each effect, or each of a run. Omit those that are known to have failed."""
    effects: dict[tuple[str, str], tuple[dict[str, Any], str]] = {}
    for entry in entries:
        kind, detail = entry["kind"], entry["detail"]
        if not kind.startswith("effect.") or run_id not in ("", detail.get("run")) or "key" not in detail:
            continue
        first, state = effects.get(effect := (entry["subject"], detail["key"]), (entry, "unknown"))
        if kind == "effect.begun":
            effects[effect] = first, "unknown"
        elif kind in ("effect.done", "effect.kept"):
            effects[effect] = first, kind.removeprefix("effect.")
        elif detail.get("may_have_acted"):
            effects[effect] = first, "raised"
        elif kind in ("effect.failed", "effect.refused") and state == "unknown":
            effects.pop(effect, None)
    return effects.values()


def current_children(home: Home, run_id: str, tasks: Container[str] | None) -> list[str]:
    """Return the child runs that these tasks, or all, have begun under their present keys."""
    run, starts = read_journal(home, run_id)
    starts = [start for start in starts if tasks is None or start.task in tasks]
    return [child for _, child in _children(home, run, starts, only_current=True)]


def _children(
    home: Home, run: Run, starts: list[ev.AttemptStarted], *, only_current: bool = False
) -> Iterator[tuple[ev.AttemptStarted, str]]:
    """Yield each child run that the attempts in `starts` have launched, with an attempt of its task and item."""
    units = {
        (start.task, start.unit): start
        for start in starts
        if (task := run.tasks.get(start.task)) and task.spec.plan is not None and not task.is_clean_up
    }
    for start in units.values():
        task = run.tasks[start.task]
        keys = _keys(home, run, task, start.unit)
        for key in keys[-1:] if only_current else keys:
            for number in child_numbers(home, run.id, key, task.spec.retry.attempts):
                if has_begun(home, child := child_id(run.id, f"{key}#{number}")):
                    yield start, child


def _keys(home: Home, run: Run, task: TaskRun, unit: int) -> list[str]:
    """Return the idempotency keys that a task's item has had, oldest first."""
    if task.spec.idempotency_key is None:
        return [
            default_key(run.id, task.name, unit, number + 1) for number in range(task.generation_of(unit))
        ]
    scopes, times = Scopes(run, loader(home.artifacts), DEFAULT_LIMITS), run.times_undone.get(task.name, 0)
    with suppress(AIPError):  # A task whose key cannot be evaluated has not started.
        latest = scopes.idempotency_key(task, unit, scopes.unit(task, unit, 1))
        first = latest.removesuffix(key_after_undoing("", times))
        return [key_after_undoing(first, number) for number in range(times + 1)]
    return []
