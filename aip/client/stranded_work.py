"""Lists stranded work for a person, and continues or dismisses it (`aip/runtime/stranded.py`).

    the person                              sees                                              may decide
    the platform's owner, or an admin       all of it; an admin none of others' conversations yes
    an operator                             what was done for nobody, or for this operator    yes
    a viewer                                the same                                          no
    an application's user, role `approver`  what is not of a conversation or of another       unless it was done for this user
                                            application's user

These are the rules of failed messages and of effects in doubt. Other people's failed runs are listed, as all runs are.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain
from typing import TYPE_CHECKING

from aip.actors.clients.stranded import all_stranded

from ..base.ids import escaped, key_as_written
from ..errors import Denied, UsageError
from ..orchestration.stored_runs.named_agents import agent_pattern
from ..runtime.guard.restore_record import last_restore
from ..runtime.guard.stranded_index import may_decide, sees
from ..runtime.guard.waiting import Reader, of_stranded
from ..runtime.stranded import Action, Stranded, named
from ..runtime.work_filter import AgentPattern, WorkFilter

if TYPE_CHECKING:
    from ..results.approvals import StrandedEnded, StrandedRow
    from .connection import Connection


def _visible(platform: Connection, reader: Reader, id: str) -> Iterator[Stranded]:
    sources = platform.orchestrator, platform.shard, platform.broker
    listed = platform.get(all_stranded(platform.home, *sources, reader.project, id))
    return (work for work in listed if sees(reader, work))


def _is_of(pattern: AgentPattern, work: Stranded) -> bool:
    """Return whether the filter names the work's agent. The name of a plan also selects its runs and its schedules."""
    address = escaped(work.agent)
    in_run = pattern.runs.get(work.run) in ("", address.partition("/")[0])
    return pattern.fits(address) or (in_run and pattern.key in ("", key_as_written(address)))


def rows(platform: Connection, reader: Reader, id: str, agent: str) -> Iterator[StrandedRow]:
    """Yield the rows that `reader` sees. `agent` has the meaning that it has in all lists of work (`work_filter.py`)."""
    restore, pattern = last_restore(platform.home), agent_pattern(platform.home, WorkFilter(agent).agent)
    for work in (work for work in _visible(platform, reader, id) if _is_of(pattern, work)):
        row = of_stranded(work, may_decide(reader, work))
        row["question"] = restore.warned(work.since_s, row["question"])
        yield row


def decide(platform: Connection, reader: Reader, id: str, action: Action) -> StrandedEnded:
    """Continue, dismiss or roll back the stranded work with this id. Raises `NotFound`, `Denied` and `UsageError`."""
    work, by = named(_visible(platform, reader, id) if id else (), id), reader.person
    if not may_decide(reader, work):
        raise Denied(f"{by} may not {action} {id}", hint="ask another member of staff, or an operator")
    if action not in ("dismiss", fitting := "rollback" if work.kind == "failing_update" else "continue"):
        raise UsageError(
            f"cannot {action} {id}, which is of the kind {work.kind}",
            hint=f"use `aip stranded {fitting} {id}`, or `aip stranded dismiss {id}`",
        )
    continues = list[str]()
    if work.held_by:
        if action == "dismiss":
            raise UsageError(
                f"cannot dismiss {id}, which has not ended", hint=f"end it with `aip cancel {id}`"
            )
        platform.get(platform.orchestrator.end_stranded(id, action, by))
        platform._act(id, "resume", by)
        continues = [id]
    elif work.kind == "abandoned" and action == "dismiss":
        platform.get(platform.shard.dismiss_stranded(id, by))
    elif work.kind == "abandoned" or work.message:
        continues = platform.get(platform.broker.end_stranded(id, action, by))
    elif work.kind == "failed_run" and action == "continue":
        _check_continues(platform, work)
        platform.get(platform.orchestrator.end_stranded(id, action, by))
        for task in work.tasks:
            platform.retry(id, task, by, keep=True)
        continues = [id]
    else:
        continues = platform.get(platform.orchestrator.end_stranded(id, action, by))
    return {"id": id, "action": action, "continues": continues}


def _check_continues(platform: Connection, run: Stranded) -> None:
    """Raise `UsageError` unless the run can go on from all its unfinished tasks without repeating an effect."""
    from aip.actors.records.made_effects import why_not_gone_on

    reasons = chain(
        why_not_gone_on(platform.home, run.id),
        (platform.retry_effects(run.id, task)["why_not_kept"] for task in run.tasks),
        [] if run.tasks else ["none of its tasks has failed"],
    )
    if reason := next(filter(None, reasons), ""):
        cure = (
            "it names the `aip retry` for each compensation that has failed"
            if run.not_undone
            else f"if that may happen, use `aip retry {run.id}/TASK`, with --keep or --fresh"
        )
        raise UsageError(
            f"cannot continue {run.id}: {reason}",
            hint=f"see `aip run show {run.id}`; {cure}; `aip stranded dismiss {run.id}` gives the run up",
        )
