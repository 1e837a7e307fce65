"""Lists all work that needs a person as rows of one kind. `inbox_verbs.py` decides them.

The rows are those of `approvals.waiting`, so a reader sees what the lists of the single kinds show. Only dead letters and
stalled messages differ: they are listed one by one, not in groups.

A page that is filtered by kinds or by a few ids reads only its rows. Any other filter reads all rows of its kinds.
"""

from __future__ import annotations

import time
from collections.abc import Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple, cast

from msgspec.structs import replace

from ...base.ids import escaped, key_as_written, person_name
from ...base.principals import is_same
from ...errors import ApprovalNeeded, Denied, EffectInDoubt, InputNeeded, NotFound, UsageError, WorkRestored
from ...governance.projects.sign_in import STAFF_SCOPE
from ...messaging import causes
from ...orchestration.stored_runs.named_agents import agent_pattern
from ...runtime.failure_selection import Selection, is_code_fault
from ...runtime.guard.waiting import KINDS, PAGE_MAX, WaitQuery, page
from ...runtime.waits import HELD_KEY, RESTORED
from ...runtime.work_filter import AgentPattern, WorkFilter
from ...storage import stores
from ..approvals import all_pages, waiting
from ..restored import PLAN
from . import privacy
from .inbox_acts import acts_of
from .operation import OPERATE_AGENTS

if TYPE_CHECKING:
    from ...results.approvals import ApprovalRow, InboxRow, WaitPage
    from .session import Session

ROWS_MAX = 1_000  # The most rows of a page, and of a selection. Deciding that many takes some seconds.
LOOKUPS_MAX = 50  # More ids than this are found by reading the whole list.
INBOX_KINDS = tuple(kind for kind in KINDS if kind != "event")  # No person ends the wait for an event.
OF_BROKER = ("failed", "stalled")
VERBS: Mapping[str, tuple[str, ...]] = {
    "approval": ("approve", "deny"),
    "question": ("answer", "deny"),
    "doubt": ("resolve",),
    "budget": (),  # `aip resume` raises it.
    "stalled": ("continue",),
    RESTORED: ("continue", "resolve", "dismiss"),
    "failing_update": ("rollback", "dismiss"),
    **dict.fromkeys(("failed", "failed_run", "abandoned", "dropped"), ("continue", "dismiss")),
}
# The causes of the kinds whose rows have no code of their own.
_CAUSES = {
    "approval": ApprovalNeeded.code,
    "question": InputNeeded.code,
    "doubt": EffectInDoubt.code,
    "budget": "refused.budget",
    RESTORED: WorkRestored.code,
    "failing_update": "failing_update",
}
_NOT_CODES = ("overlap", "downtime", "paused", "cancelled", "failing_update")


class InboxFilter(NamedTuple):
    ids: tuple[str, ...] = ()
    kinds: tuple[str, ...] = ()
    cause: str = ""
    work: WorkFilter = WorkFilter()
    new_code: bool = False

    @classmethod
    def of(
        cls,
        ids: Sequence[str],
        kinds: Sequence[str],
        agent: str,
        cause: str,
        person: str,
        since_s: float,
        until_s: float,
        new_code: bool = False,
    ) -> InboxFilter:
        """Check the arguments of an operation. Raises `UsageError`."""
        ids, kinds = ((names,) if isinstance(names, str) else tuple(names) for names in (ids, kinds))
        if len(ids) > ROWS_MAX or not all(isinstance(id, str) and id for id in ids):
            raise UsageError(f"`ids` must be at most {ROWS_MAX:,} ids, of which none is empty")
        for kind in (kind for kind in kinds if kind not in INBOX_KINDS):
            raise UsageError(
                f"the inbox has no kind {kind!r:.40}", hint=f"use one of {', '.join(INBOX_KINDS)}"
            )
        work = WorkFilter(agent, person, "", since_s, until_s)
        return cls(
            tuple(dict.fromkeys(ids)), kinds or ("failed",) * bool(new_code), cause, work, bool(new_code)
        )


def listed(
    session: Session, chosen: InboxFilter, limit: int | None, after: str
) -> tuple[list[InboxRow], int, str]:
    """Return a page's rows, the number of rows on all pages, and the cursor of the next page."""
    size = ROWS_MAX if limit is None else min(limit, ROWS_MAX)
    query = WaitQuery.of(chosen.kinds or INBOX_KINDS, all=True, after=after, limit=size)
    is_plain = chosen == InboxFilter(kinds=chosen.kinds)
    found = _page(session, query) if is_plain else page(query, matching(session, chosen))
    rows = [_described(session, row) for row in found["rows"]]
    for row, acts in zip(rows, acts_of(session, rows), strict=True):
        row["acts"] = acts
    return rows, found["total"], found["next"]


def matching(session: Session, chosen: InboxFilter) -> list[InboxRow]:
    """Return all rows that fit a filter, without their acts. Raises `UsageError` for a misspelt cause."""
    query, work, ids = WaitQuery.of(chosen.kinds or INBOX_KINDS, all=True), chosen.work, {*chosen.ids}
    pattern = agent_pattern(session.home, work.agent) if work.agent else None

    def read(id: str) -> list[ApprovalRow]:
        return all_pages(lambda after: _page(session, replace(query, id=id, after=after, limit=PAGE_MAX)))

    def fits(row: InboxRow) -> bool:
        return (
            (not ids or row["id"] in ids or row["message"] in ids)
            and (row["has_new_code"] or not chosen.new_code)
            and (not work.person or person_name(work.person) == person_name(row["person"]))
            and work.overlaps(since_s := row["since_s"] or 0.0, since_s)
            and (pattern is None or _is_of(session, pattern, row))
        )

    rows: dict[tuple[str, str], InboxRow] = {}  # A message's id and its row's id find the same row.
    for id in chosen.ids if 0 < len(ids) <= LOOKUPS_MAX else ("",):
        rows |= {
            (row["id"], row["question"] * (row["kind"] == "budget")): _described(session, row)
            for row in read(id)
        }
    of_cause = [
        row for row in rows.values() if not chosen.cause or f"{row['cause']}.".startswith(f"{chosen.cause}.")
    ]
    if not (of_cause or causes.is_known(chosen.cause) or chosen.cause in _NOT_CODES):
        raise causes.unknown(chosen.cause)
    return [*filter(fits, of_cause)]


def _is_of(session: Session, pattern: AgentPattern, row: InboxRow) -> bool:
    """Return whether `pattern` names the agent that is called or has acted, or the one that has received the row's message."""
    names, platform = [escaped(row["agent"]), row["worker"]], session.platform
    in_run = pattern.runs.get(row["run"]) in ("", row["agent"].partition("/")[0])
    if not (in_run or any(map(pattern._replace(key="").fits, names))):
        return False
    if not pattern.key or "/" in row["agent"]:
        return pattern.key in ("", key_as_written(names[0]))
    with suppress(NotFound):  # Only the message has its recipient's key, which may be personal data.
        is_open = row["message"] and not row["is_private"] and session.role not in ("user", "approver")
        return bool(
            is_open and pattern.fits(platform.get(platform.broker.message(row["message"]))["recipient"])
        )
    return False


def _page(session: Session, query: WaitQuery) -> WaitPage:
    platform, reader = session.platform, session.reader
    # An approver gets doubts and restored work only from a client that knows all kinds, as the console does.
    informed = replace(reader, scopes=(*reader.scopes, STAFF_SCOPE))
    others = tuple(kind for kind in query.kinds if kind not in OF_BROKER)
    pages = [waiting(platform, informed, replace(query, kinds=others))] if others else []
    is_member = reader.sees in ("all", "shared") and "agents" in reader.scopes
    if is_member and others != query.kinds and stores.has_messages(session.home):
        own = privacy.own_failures(session, Selection())
        pages.append(platform.get(platform.broker.failure_page(own, query, reader.project)))
        _mark_new_code(session, pages[-1]["rows"])
    return page(query, (), *pages)


def _mark_new_code(session: Session, rows: Sequence[Any]) -> None:
    """Mark the dead letters that may have failed by a fault of code which their service no longer runs."""
    from aip.actors.records.unfinished import unfinished_runs

    faults = [row for row in rows if row["kind"] == "failed" and is_code_fault(row["cause"])]
    runs = unfinished_runs(session.home) if faults else ()
    changed_s = {(run.project, run.plan): run.changed_s[1] for run in runs if run.serves and run.changed_s}
    for row in faults:
        service = "" if row["project"] == "default" else row["project"], row["worker"].partition(".")[0]
        row["has_new_code"] = row["since_s"] <= changed_s.get(service, 0.0)


def _described(session: Session, row: Mapping[str, Any]) -> InboxRow:
    kind = row["kind"]
    # The platform's owner may answer any question.
    is_mine = (row["mine"] or (kind == "question" and session.caller is None)) and session.role != "viewer"
    if kind in (*OF_BROKER, RESTORED):
        is_mine = is_mine and _operates_agents(session)
    # Anybody may withdraw their own request.
    is_own = kind == "approval" and session.role != "viewer" and is_same(row["requested_by"], session.person)
    fields = {
        "mine": is_mine,
        "has_new_code": (has_new_code := row.get("has_new_code", False)),
        "reason": row["question"] + " (The code has changed since.)" * has_new_code,
        "cause": _CAUSES.get(kind) or row["cause"],
        "person": row["requested_by"],
        "age_s": max(0.0, time.time() - row["since_s"]) if row["since_s"] else 0.0,
        "acts": None,
        # `aip effects retire` and `aip plan upgrade` end these two holds.
        "verbs": [*VERBS[kind]]
        if is_mine and not row["id"].startswith((HELD_KEY, PLAN))
        else ["deny"] * is_own,
    }
    return cast("InboxRow", {**row, **fields})


def _operates_agents(session: Session) -> bool:
    with suppress(Denied):
        session.may(OPERATE_AGENTS)
        return True
    return False
