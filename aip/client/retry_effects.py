"""Finds the effects that may be repeated if a person retries a task (semantics R3).

It reads the run's journal and the audit log, so no running platform is needed.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from aip.actors.records.made_effects import effects_of, is_keyless, read_journal
from aip.actors.records.run_spec import read_spec

from ..orchestration.machine.retry_scope import item_ranges
from ..orchestration.machine.run_state import Run
from ..orchestration.machine.run_tasks import DONE, TaskRun
from ..orchestration.plan import Role
from ..orchestration.views.items import ItemFilter
from ..orchestration.views.task_detail import task_of
from ..results.runs import MadeEffect, RetryEffects
from ..storage.settings import Home
from .stored_task import stored_items

LISTED_MAX = 1_000  # The maximum number of effects listed. `total` counts all of them.
_DENIED = ItemFilter("failed", "refused.denied.approval", "")


def retry_effects(
    home: Home, run_id: str, task: str, *, all: bool, fresh: bool, items: Sequence[int] = ()
) -> RetryEffects:
    """Return the effects that a retry of `task` may repeat. Raises `NotFound` for an unknown run or task.

    `all`, `fresh` and `items` are the options of `Platform.retry`.
    """
    read_spec(home, run_id)  # This call raises `NotFound` for an unknown run.
    run, starts = read_journal(home, run_id)
    named = task_of(run, task)
    run.retry_scope.check_selection(task, items)
    only_failed = bool(items) or (not all and run.retry_scope.can_keep_items(task))
    tasks = run.retry_scope.again_from(task)
    again = {other.name for other in tasks} - {*(() if fresh else run.retry_scope.diverged_from(task))}
    # A task with its own idempotency key finds the same child run unless it was undone, so that child repeats nothing.
    keyed = (other for other in run.order if other.spec.plan and other.spec.idempotency_key)
    again -= {other.name for other in keyed if not run.retry_scope.is_undone(other)}
    finished = set(named.finished_units(items) if only_failed else ())
    made = list(effects_of(home, run, [start for start in starts if start.task in again]))
    # The items outside a selection keep their keys, also if it starts anew.
    others = set(range(named.units.count)).difference(items) if items and named.units else set()
    spared = (finished | others) if fresh else finished
    effects = [
        effect
        for effect in made
        if not (effect["task"] == task and effect["unit"] in spared)
        and not run.retry_scope.is_unit_undone(run.tasks[effect["task"]], effect["unit"])
    ]
    why_not_kept = run.retry_scope.why_not_continued(task, only_failed, items) or next(
        _repeated_anyway(named, effects), ""
    )
    preview: RetryEffects = {
        "effects": effects[:LISTED_MAX],
        "total": len(effects),
        "why_not_kept": why_not_kept,
        "keeps_by_default": True,
        "tasks": [other.name for other in tasks if other is named or other.spec.role is Role.WORK],
    }
    if named.spec.for_each is not None and named.units is not None and named.votes is None:
        phases = named.units.phases
        running = [phase for unit, phase in enumerate(phases) if unit not in finished]
        interrupted = {start.unit for start in starts if start.task == task} & others - finished
        exposed = {
            effect["unit"]
            for effect in made
            if effect["task"] == task
            and named.spec.plan is None
            and (named.spec.agent is None or is_keyless(effect))
        }
        # An effect whose key names no item may be one of theirs.
        preview["unprotected"] = sorted(unit for unit in interrupted if exposed & {unit, None})
        preview["denied"] = denied = [unit for unit in _denied(home, run, named) if unit not in spared]
        if chosen := set(denied).intersection(items):
            preview["why_not_kept"] = (
                why_not_kept or f"the records of item {item_ranges(chosen)} would repeat a denial"
            )
        preview["items"] = {
            "total": len(running),
            "succeeded": running.count(DONE),
            "never_ended": sum(phase < DONE for phase in running),
        }
    return preview


def _denied(home: Home, run: Run, task: TaskRun) -> Iterator[int]:
    """Yield the items that have failed with a denial which is one of their recorded steps."""
    gates = (gate for gate in task.added if gate.gate and gate.gate.decision == "deny")
    for unit in sorted({asked.unit for gate in gates if (asked := run.approvals.get(gate.number))}):
        rows = stored_items(home, run.id, task.name, _DENIED, unit, 1)["items"]
        yield from (unit for row in rows if row["index"] == unit)


def _repeated_anyway(task: TaskRun, effects: list[MadeEffect]) -> Iterator[str]:
    """Yield the reasons why a retry of `task` must repeat some of `effects`.

    These reasons apply even if the retry reuses the task's recorded steps.
    """
    for effect in effects:
        if effect["task"] != task.name:
            yield f"{effect['task']} has made effects too, and a retry of {task.name} runs it anew"
        elif task.spec.plan is None and is_keyless(effect):  # A child run checks its own effects.
            yield f"{effect['effect']} was called without an idempotency key, by work that is not durable"
