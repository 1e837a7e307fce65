"""`aip agents history`: the messages, transcripts and stranded work of one agent, in one list (docs/guides/debugging.md)."""

from __future__ import annotations

from ..base.ids import person_name
from ..errors import UsageError
from ..results.approvals import StrandedRow
from .framework import text
from .framework.output import Column, show_rows
from .framework.session import Json, Session
from .framework.transcripts import transcript_rows, transcripts_of
from .framework.work_lists import message_rows, short_address

COLUMNS = (
    Column("AT", lambda row: text.moment(row["at_s"])),
    Column("KIND", lambda row: row["kind"]),
    Column("ID", lambda row: row["id"]),
    Column("STATE", lambda row: row["state"]),
    Column("TO", lambda row: short_address(row["to"]) + (row["capability"] and f".{row['capability']}")),
    Column(
        "FROM", lambda row: short_address(row["from"]) if row["kind"] in ("message", "timer") else row["from"]
    ),
    Column("DETAIL", lambda row: row["detail"]),
)


def show_history(session: Session, address: str, limit: int, filters: Json) -> None:
    if not address:
        raise UsageError("the address is empty", hint="write one such as shop.order/A17")
    with session.platform() as platform, transcripts_of(session) as source:
        rows = [
            *map(_of_message, message_rows(platform, limit + 1, agent=address, **filters)),
            *map(_of_transcript, transcript_rows(source, limit + 1, agent=address, **filters)),
            *(_of_stranded(row) for row in platform.stranded_work(agent=address) if _fits(row, **filters)),
        ]
    rows.sort(key=lambda row: row["at_s"])
    if is_cut := len(rows) > limit:
        rows[-limit] = {**rows[-limit], "has_earlier": True}
    nothing = f"no messages or transcripts of {text.line(address)}"
    show_rows(session, rows[-limit:], COLUMNS, nothing=nothing, truncates=False)
    if is_cut and not session.machine:
        session.say(f"\nThese are the latest {limit}. For earlier ones, use --limit or --until.")


def _fits(row: StrandedRow, person: str, since_s: float, until_s: float) -> bool:
    """Return whether stranded work passes the filters. It still waits, so it is under way after any `since_s`."""
    is_for_person = not person or person_name(row["requested_by"]) == person_name(person)
    return is_for_person and (not until_s or (row["since_s"] or 0.0) <= until_s)


def _of_stranded(row: StrandedRow) -> Json:
    return {
        "at_s": row["since_s"],
        "kind": "stranded",
        "id": row["id"],
        "state": row["kind"],
        "to": row["agent"] or row["plan"],
        "capability": row["capability"],
        "from": row["requested_by"],
        "detail": "waits for `aip stranded continue` or `dismiss`",
    }


def _of_message(row: Json) -> Json:
    return {
        "at_s": row["accepted_at"],
        "kind": "timer" if row["timer"] or row["every_s"] else "message",
        "id": row["message"],
        "state": row["state"],
        "to": row["recipient"],
        "capability": row["capability"],
        "from": row["sender"],
        "detail": f"due {text.moment(row['due_at'])}" if row["due_at"] else "",
    }


def _of_transcript(row: Json) -> Json:
    return {
        "at_s": row["started_at_s"],
        "kind": "transcript",
        "id": row["id"],
        "state": row["state"],
        "to": row["address"],
        "capability": row["capability"],
        "from": row["person"],
        "detail": " ".join(
            filter(None, (row["error_code"], row["preview"] if row["readable"] else "(private)"))
        ),
    }
