"""Converts callers' rows to items and relations.

Rows have the fields that `history` and `relations` return, with times as text.
"""

from __future__ import annotations

import math
from collections.abc import Iterable
from datetime import UTC, datetime, timedelta
from typing import NotRequired

from typing_extensions import TypedDict

from ..errors import InvalidPayload
from ..runtime.turns.services import LABEL
from .contents import EARLIER_MAX, Said, check_item, check_relation
from .items import Item, Relation

AHEAD_S_MAX = (
    # A time may be this far in the future, since a local time may be misread as UTC. Anything later is refused, or its item
    # would keep ranking as the newest.
    86_400.0
)
# The maximum number of data labels per row. A run inherits the labels of the rows that it reads, and has the same limit.
LABELS_MAX = 64
EARLIEST_S = datetime(1000, 1, 1, tzinfo=UTC).timestamp()


class Time(TypedDict):
    """A time at which an item was said."""

    at: str
    session: NotRequired[str]


class ItemRow(TypedDict):
    """A text with its own source."""

    text: str
    at: NotRequired[str]
    person: NotRequired[str]
    speaker: NotRequired[str]
    session: NotRequired[str]
    run: NotRequired[str]  # Ignored inside a run, which cannot name another run as the source.
    importance: NotRequired[float]
    pinned: NotRequired[bool]
    replaced_by: NotRequired[int]
    sources: NotRequired[list[int]]
    labels: NotRequired[list[str]]  # These are added to the caller's labels.
    earlier: NotRequired[list[Time]]
    twins: NotRequired[int]  # How many earlier, corrected rows have the same words and time (`Said.twins`).


class RelationRow(TypedDict):
    """A relation with its own source."""

    subject: str
    relation: str
    object: str
    at: NotRequired[str]
    source: NotRequired[int]
    labels: NotRequired[list[str]]


def said_of(
    row: ItemRow,
    now_s: float,
    run: str = "",
    labels: Iterable[str] = (),
    chats: tuple[str, ...] = (),
    writer: str = "",
) -> Said:
    """Validate a row and convert it to an item to be stored. Raises `InvalidPayload`.

    `run` and `labels` are the run id and the data labels of the calling agent.
    """
    earlier = row.get("earlier", ())
    if len(earlier) > EARLIER_MAX:
        raise InvalidPayload(f"too many earlier times: {len(earlier)}, limit {EARLIER_MAX}")
    item = Item(
        id=0,
        text=row["text"],
        at_s=said_at_s(row.get("at", ""), now_s),
        person=row.get("person", ""),
        speaker=row.get("speaker", ""),
        session=row.get("session", ""),
        run=run or row.get("run", ""),
        importance=row.get("importance", 0.0),
        pinned=row.get("pinned", False),
        replaced_by=row.get("replaced_by", 0),
        sources=tuple(row.get("sources", ())),
        labels=_labels(row.get("labels", ()), labels),
        earlier=tuple((said_at_s(entry["at"], now_s), entry.get("session", "")) for entry in earlier),
        chats=chats,
        writer="" if row.get("person") else writer,
    )
    check_item(item)
    return Said(item, "importance" in row, bool(row.get("at")), max(0, row.get("twins", 0)))


def relation_of(
    row: RelationRow, now_s: float, labels: Iterable[str] = (), chats: tuple[str, ...] = (), writer: str = ""
) -> Relation:
    """Validate a row and convert it to a relation. `labels` are the caller's. Raises `InvalidPayload`."""
    parts = row["subject"].strip(), row["relation"].strip(), row["object"].strip()
    at_s = said_at_s(row.get("at", ""), now_s)
    relation = Relation(
        0, *parts, at_s, row.get("source", 0), _labels(row.get("labels", ()), labels), chats, writer
    )
    check_relation(relation)
    return relation


def _labels(given: Iterable[str], known: Iterable[str]) -> tuple[str, ...]:
    labels = set(given)
    for label in labels:
        if not LABEL.match(label):
            raise InvalidPayload(
                f"invalid data label: {label[:80]!r}", hint="use a label such as secret, pii or internal"
            )
    if len(labels) > LABELS_MAX:
        raise InvalidPayload(f"too many labels: {len(labels)}, limit {LABELS_MAX}")
    return tuple(sorted(labels.union(known)))


def said_at_s(at: str | float | datetime, now_s: float) -> float:
    """Convert and validate the time at which something was said. A number is seconds since 1970, and "" means now."""
    at = at.isoformat() if isinstance(at, datetime) else at
    at_s = seconds("at", at) if isinstance(at, str) else at
    if at_s is None:
        return now_s
    if not EARLIEST_S <= at_s <= now_s + AHEAD_S_MAX:
        fault = "in the future" if at_s > now_s else "out of range"
        raise InvalidPayload(
            f"the time in the field at is {fault}: {at}",
            hint="set `at` to the time at which the text was said",
        )
    return float(at_s)


def seconds(name: str, text: str, *, is_end: bool = False) -> float | None:
    """Parse an ISO 8601 time to seconds since 1970. A bare date means the start of that day or, with `is_end`, its end."""
    if not text:
        return None
    try:
        parsed = datetime.fromisoformat(text)
        if is_end and len(text) <= len("2026-03-01"):
            parsed += timedelta(days=1)
        return (parsed if parsed.tzinfo else parsed.replace(tzinfo=UTC)).timestamp()
    except ValueError, OverflowError:
        raise InvalidPayload(
            f"{name} is not a time: {text[:40]!r}", hint="write an ISO 8601 date or time, such as 2026-03-01"
        ) from None


def moment(at_s: float) -> str:
    return datetime.fromtimestamp(math.floor(at_s), UTC).isoformat().replace("+00:00", "Z")
