"""Finds the effects that the work of some inbox rows has begun, in the audit log's index.

A run's effects include those of its children. A message's effects are those that name it as their work or cause, up to its last
change, and those of the messages that it retries. The log does not tie effects to a client's call, so the acts of work that
began as such a call are unknown.

A page reads at most `ENTRIES_MAX` entries for its messages, and as many for its runs. Beyond that, a row's acts are
unknown, so a list of acts is never cut off.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from ...base.ids import name_in_plan, plain_type, time_of_id
from ...base.principals import is_same
from ...errors import AIPError
from ...runtime.failure_selection import WorkSpan
from ...storage import stores

if TYPE_CHECKING:
    from ...governance.audit.index import AuditIndex
    from ...results.approvals import InboxRow, RecordedAct
    from ...storage.settings import Home
    from .session import Session

ENTRIES_MAX = 10_000
LATE_S = 5.0  # An entry may reach the log this long after the work has stopped.

Entries = list[dict[str, Any]]


def acts_of(session: Session, rows: Sequence[InboxRow]) -> list[list[RecordedAct] | None]:
    """Return the acts of each row, or None where they are unknown or hidden from the session."""
    import sqlite3

    from ...governance.audit.index import AuditIndex

    shown = [row for row in rows if _may_see(session, row)]
    ids = [row["message"] for row in shown if row["message"] and stores.has_messages(session.home)]
    platform, found = session.platform, dict[str, Entries]()
    of_messages = platform.get(platform.broker.work_spans(ids, session.project)) if ids else []
    spans = {span.ids[0]: span for span in of_messages}
    runs = {row["run"] for row in shown if _work_of(row) == row["run"]}
    if spans or runs:
        # The inbox must open even if the index cannot be written.
        with suppress(sqlite3.Error, OSError, AIPError), AuditIndex(session.home.audit) as index:
            index.catch_up()
            found |= _of_spans(index, spans)
            found |= _of_runs(index, session.home, runs)
    acts = {row["id"]: _acts(found[work]) for row in shown if (work := _work_of(row)) in found}
    return [acts.get(row["id"]) for row in rows]


def _may_see(session: Session, row: InboxRow) -> bool:
    """Approvers and users read only the request. Members read what is not of another person's conversation."""
    is_readable = session.caller is None or not row["is_private"] or is_same(row["person"], session.person)
    return is_readable and session.role not in ("user", "approver") and bool(_work_of(row))


def _work_of(row: InboxRow) -> str:
    if row["kind"] in ("abandoned", "dropped", "failing_update"):
        return ""
    return row["message"] or (row["run"] if row["task"] or row["kind"] != "doubt" else "")


def _of_spans(index: AuditIndex, spans: dict[str, WorkSpan]) -> Iterator[tuple[str, Entries]]:
    from ...governance.audit.index import Query

    def period(span: WorkSpan) -> tuple[float, float]:
        began_s = min([span.changed_s, *filter(None, map(time_of_id, span.ids))])
        return began_s - LATE_S, span.changed_s + LATE_S

    searches: list[tuple[float, float, list[str]]] = []  # Periods that overlap share one search.
    for (since_s, until_s), id in sorted((period(span), id) for id, span in spans.items()):
        if searches and since_s <= searches[-1][1]:
            searches[-1] = searches[-1][0], max(until_s, searches[-1][1]), [*searches[-1][2], id]
        else:
            searches.append((since_s, until_s, [id]))
    left = ENTRIES_MAX
    for since_s, until_s, ids in searches:
        result = index.search(Query(since_s, until_s, kind="effect", limit=max(1, left)))
        left -= len(result.entries)
        by_effect, by_work = dict[tuple[str, str], Entries](), dict[str, set[tuple[str, str]]]()
        for entry in result.entries if result.complete else ():
            by_effect.setdefault(effect := (entry["subject"], entry["detail"].get("key", "")), []).append(
                entry
            )
            for work in entry["detail"].get("work", ()):
                by_work.setdefault(work, set()).add(effect)
        for id in ids if result.complete else ():
            effects = {effect for name in spans[id].ids for effect in by_work.get(name, ())}
            yield id, [entry for effect in effects for entry in by_effect[effect]]


def _of_runs(index: AuditIndex, home: Home, runs: set[str]) -> Iterator[tuple[str, Entries]]:
    from aip.actors.records.made_effects import current_children

    from ...governance.audit.index import Query

    left = ENTRIES_MAX
    for run in sorted(runs):
        family, entries = [run], Entries()
        with suppress(AIPError):  # The run has not begun, or was just removed.
            for member in family:
                result = index.search(Query(kind="effect", run=member, limit=max(1, left)))
                left -= len(result.entries)
                if not result.complete:
                    break
                entries += result.entries
                family += current_children(home, member, None)
            else:
                yield run, entries


def _acts(entries: Entries) -> list[RecordedAct]:
    from aip.actors.records.made_effects import outcomes

    return [
        {
            "effect": entry["detail"]["effect"],
            "agent": name_in_plan(entry["subject"]) or plain_type(entry["subject"]),
            "at_s": entry["at"],
            "state": state,
        }
        for entry, state in outcomes(sorted(entries, key=lambda entry: entry["index"]))
    ]
