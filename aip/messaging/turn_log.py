"""The event log of one chat turn, and the cursors that let a reader receive each event exactly once.

A cursor is a position plus the checksum of everything before it. Each character, tool call and result advances the position by
one. So a cursor does not depend on how the text was chunked, and the log keeps no state about its readers.

A repeated attempt, after an approval or a crash, streams its answer again from the beginning:

    output of the new attempt   effect on the log
    the same as in the log      none
    more than in the log        the additional output is appended
    different, or less          the log is cut where they diverge; readers past that point fail the checksum, and start over
"""

from __future__ import annotations

import re
import zlib
from bisect import bisect_right
from collections import Counter
from collections.abc import Iterable, Iterator
from itertools import groupby
from typing import Literal, NamedTuple

import msgspec

from ..errors import UsageError

EVENT_BYTES = 50  # The size that is counted for a stored event in addition to its text.

_CURSOR = re.compile(r"([0-9]{1,12})-([0-9a-f]{1,8})")


class Event(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """One event of a turn. `text` is a chunk of the answer, a call's arguments as JSON, or a call's result."""

    kind: Literal["text", "tool_call", "tool_result"]
    text: str
    id: str = ""
    name: str = ""
    extra: bytes = b""  # For a call, the encoded fields that must be sent back to the model.
    is_effect: bool = False  # For a call, whether its tool changes the outside world.


class Cursor(NamedTuple):
    position: int = 0
    checksum: int = 0

    def __str__(self) -> str:
        return f"{self.position}-{self.checksum:x}"

    @classmethod
    def parse(cls, text: str) -> Cursor:
        """Parse a cursor; "" means the beginning. Raises `UsageError` if it is invalid."""
        if not text:
            return cls()
        if (match := _CURSOR.fullmatch(text)) is None:
            raise UsageError(
                f"{text[:50]!r} is not a valid cursor", hint="give the `cursor` of an event, or none"
            )
        return cls(int(match[1]), int(match[2], 16))

    def behind(self, event: Event) -> Cursor:
        if event.kind == "text":
            return Cursor(self.position + len(event.text), zlib.crc32(event.text.encode(), self.checksum))
        return Cursor(self.position + 1, zlib.crc32(_shown(event), self.checksum))


def _shown(event: Event) -> bytes:
    return msgspec.msgpack.encode((event.kind, event.text, event.id, event.name))


class TurnLog:
    """The events of a turn. Each attempt starts from the `events` of earlier attempts, and calls `add_…` and then `finish`."""

    def __init__(self, events: Iterable[Event] = ()) -> None:
        self._fill(events)
        self._earlier_text = text_of(self._events)
        self._repeated_chars = 0
        self._unrepeated = {event.id: _shown(event) for event in self._events if event.kind == "tool_call"}
        self._calls: Counter[str] = Counter()  # Counts this attempt's calls, by the model's call id.
        self._open: dict[str, list[str]] = {}  # The unique ids of calls without a result, by the model's id.

    def _fill(self, events: Iterable[Event]) -> None:
        self._events: list[Event] = []
        self._cursors = [Cursor()]  # The cursor before each event, and the one after the last.
        self._results: set[str] = set()
        self.size_bytes = 0
        for event in events:
            self._append(event)

    def _append(self, event: Event) -> None:
        self._events.append(event)
        self._cursors.append(self.end.behind(event))
        self.size_bytes += len(event.text.encode()) + (
            0 if event.kind == "text" else EVENT_BYTES + len(event.extra)
        )
        if event.kind == "tool_result":
            self._results.add(event.id)

    @property
    def end(self) -> Cursor:
        return self._cursors[-1]

    @property
    def is_repeating(self) -> bool:
        """Whether this attempt is still repeating the output of earlier attempts."""
        return bool(self._unrepeated) or self._repeated_chars < len(self._earlier_text)

    def events(self) -> tuple[Event, ...]:
        return tuple(merged(self._events))

    def after(self, cursor: Cursor) -> list[tuple[Event, Cursor]] | None:
        """Return the events after a cursor, each with its next cursor. Return None if the cursor's checksum does not match."""
        place = bisect_right(self._cursors, cursor.position, key=lambda cursor: cursor.position) - 1
        before, rest = self._cursors[place], self._events[place:]
        if rest and (chars := cursor.position - before.position):
            before = before.behind(Event("text", rest[0].text[:chars]))
            rest[0] = Event("text", rest[0].text[chars:])
        if before != cursor:
            return None
        return [(event, cursor := cursor.behind(event)) for event in merged(rest)]

    # An attempt -----------------------------------------------------------------------------------------------------

    def add_text(self, text: str) -> None:
        if expected := self._earlier_text[self._repeated_chars : self._repeated_chars + len(text)]:
            differing = (place for place, char in enumerate(expected) if char != text[place])
            same = len(expected) if text.startswith(expected) else next(differing)
            self._repeated_chars += same
            text = text[same:]
        if text:
            self.finish()
            self._append(Event("text", text))

    def add_call(
        self, id: str, name: str, arguments: str, extra: bytes = b"", is_effect: bool = False
    ) -> None:
        """Add a tool call. Some endpoints restart their ids in each answer, so a duplicate id gets a numeric suffix."""
        unique = id or "call"
        while self._calls[unique]:
            self._calls[unique] += 1
            unique = f"{unique}-{self._calls[unique]}"
        self._calls[unique] = 1
        self._open.setdefault(id, []).append(unique)
        event = Event("tool_call", arguments, unique, name, extra, is_effect)
        if self._unrepeated.get(unique) == _shown(event):
            del self._unrepeated[unique]
        else:
            self.finish()
            self._append(event)

    def add_result(self, id: str, name: str, result: str) -> None:
        """Add a tool result, preceded by a placeholder call if its call was never reported."""
        if not self._open.get(id):
            self.add_call(id, name, "{}")
        unique = self._open[id].pop(0)
        if unique not in self._results:
            self._append(Event("tool_result", result, unique, name))

    def finish(self) -> None:
        """Drop the output of earlier attempts that this attempt has not repeated."""
        if not self.is_repeating:
            return
        kept, chars = [], self._repeated_chars
        for event in self._events:
            if event.kind != "text":
                kept += [] if event.id in self._unrepeated else [event]
            elif chars > 0:
                kept.append(Event("text", event.text[:chars]))
                chars -= len(event.text)
        self._fill(kept)
        self._earlier_text, self._repeated_chars, self._unrepeated = "", 0, {}


def text_of(events: Iterable[Event]) -> str:
    return "".join(event.text for event in events if event.kind == "text")


def merged(events: Iterable[Event]) -> Iterator[Event]:
    for is_text, alike in groupby(events, lambda event: event.kind == "text"):
        group = list(alike)
        yield from [Event("text", text_of(group))] if is_text else group
