"""Finds the effects that may be repeated if a person retries a task (semantics R3).

It reads the run's journal and the audit log, so no running platform is needed.

An effect's idempotency key usually names the effect's task and item. If the key names no task, the effect is attributed by
time. It is listed if it began during one of the tasks to be retried. Such an effect may be repeated, because the retry may
compute a different key. If a task runs another plan, the effects of its child runs are listed.
"""

from __future__ import annotations

import math
import re
from collections.abc import Iterable, Iterator
from typing import Any

from aip.actors.records.run_spec import child_id, folder, read_spec

from ..governance.audit.lookup import about_run
from ..governance.audit.segments import log_path
from ..orchestration import run_events as ev
from ..orchestration.run_state import Run
from ..orchestration.run_values import default_key
from ..orchestration.stored_journal import events_in, journaled_run
from ..orchestration.stored_runs import has_begun
from ..orchestration.task_detail import task_of
from ..results.runs import MadeEffect, RetryEffects
from ..storage.settings import Home

LISTED_MAX = 1_000  # The maximum number of effects listed. `total` counts all of them.
# Matches a message id (`Cell.new_id`). If a call has no idempotency key, its message id serves as the key. That id differs in
# each attempt.
_MESSAGE_ID = re.compile(r"\.[0-9]+\.[0-9a-f]{10}\.[0-9a-f]+")


def retry_effects(home: Home, run_id: str, task: str, *, all: bool, fresh: bool) -> RetryEffects:
    """Return the effects that a retry of `task` may repeat. Raises `NotFound` for an unknown run or task.

    `all` and `fresh` are the options of `Platform.retry`.
    """
    read_spec(home, run_id)  # This call raises `NotFound` for an unknown run.
    run, starts = _journal(home, run_id)
    named = task_of(run, task)
    only_failed = not all and run.can_keep_items(task)
    again = {other.name for other in run.again_from(task)} - {*(() if fresh else run.diverged_from(task))}
    finished = set(named.finished_units() if only_failed else ())
    effects = [
        effect
        for effect in _effects_of(home, run, [start for start in starts if start.task in again])
        if not (effect["task"] == task and effect["unit"] in finished)
    ]
    why_not_kept = run.why_not_continued(task, only_failed) or next(_repeated_anyway(task, effects), "")
    result: RetryEffects = {
        "effects": effects[:LISTED_MAX],
        "total": len(effects),
        "why_not_kept": why_not_kept,
    }
    if run.plan.is_explicit:
        result["keeps_by_default"] = True
    return result


def _repeated_anyway(task: str, effects: list[MadeEffect]) -> Iterator[str]:
    """Yield the reasons why a retry of `task` must repeat some of `effects`.

    These reasons apply even if the retry reuses the task's recorded steps.
    """
    for effect in effects:
        if effect["task"] != task:
            yield f"{effect['task']} has made effects too, and a retry of {task} runs it anew"
        elif _MESSAGE_ID.search(effect["key"]):
            yield f"{effect['effect']} was called without an idempotency key, by work that is not durable"


def _journal(home: Home, run_id: str) -> tuple[Run, list[ev.AttemptStarted]]:
    events = events_in(path := folder(home, run_id))
    starts = [event for event in events if isinstance(event, ev.AttemptStarted)]
    return journaled_run(path, home.artifacts, events), starts


def _effects_of(home: Home, run: Run, starts: list[ev.AttemptStarted]) -> Iterator[MadeEffect]:
    """Yield the effects of the tasks to which the attempts in `starts` belong."""
    began_s = {start.task: start.at_s for start in reversed(starts)}
    work_key = re.compile(rf"{re.escape(run.id)}/([^/]+)/([0-9]+)")
    for entry, state in _made(about_run(log_path(home.audit), run.id) if starts else (), run.id):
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
        for effect in _effects_of(home, *_journal(home, child)):
            yield {**effect, "task": start.task, "unit": start.unit}


def _ended_s(run: Run, name: str) -> float:
    return (name in run.tasks and run.tasks[name].finished_at_s) or math.inf


def _made(entries: Iterable[dict[str, Any]], run_id: str) -> Iterable[tuple[dict[str, Any], str]]:
    """Return a pair (first audit entry, outcome) for each effect of the run. Omit effects that are known to have failed."""
    effects: dict[tuple[str, str], tuple[dict[str, Any], str]] = {}
    for entry in entries:
        kind, detail = entry["kind"], entry["detail"]
        if not kind.startswith("effect.") or detail.get("run") != run_id or "key" not in detail:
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


def _children(
    home: Home, run: Run, starts: list[ev.AttemptStarted]
) -> Iterator[tuple[ev.AttemptStarted, str]]:
    """Yield (attempt, child run id) for each attempt in `starts` that launched a child run.

    Tasks with an explicit idempotency key are omitted, because a retry reuses their child runs.
    """
    children = {
        child_id(run.id, f"{default_key(run.id, task.name, start.unit, generation)}#{start.attempt}"): start
        for start in starts
        if (task := run.tasks.get(start.task)) and task.spec.plan is not None
        for generation in range(1, task.generation + 1)
    }
    return (
        (start, child)
        for child, start in children.items()
        if folder(home, child).is_dir() and has_begun(home, child)
    )
