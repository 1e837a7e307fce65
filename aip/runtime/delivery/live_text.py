"""Text of a chat's turn that goes from the agent's cell straight to its readers, past the service's process and the broker.

A *passage* is a run of text between two other parts of a stream. However many pieces it has, the stream carries two parts:

    agent's cell ── first piece, and the passage's ticket ──► service ──► broker ──► reader
    agent's cell ◄─ `Follow` with the ticket ──────────────────────────────────────  reader
    agent's cell ── `Text` for each further piece ─────────────────────────────────► reader
    agent's cell ── all further pieces as one part ─────────► service ──► broker

The ticket is random, and the broker shows it only to the conversation's person. `Text` may be lost: the broker's log is the
record, and a reader gets from there whatever it lacks. If the stream breaks off, the broker asks the cell for the passage.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import Context
from typing import Any

from ...storage.settings import Limits
from .. import codec
from ..envelope import Envelope, Follow, Item, Kind, Text

# A label of a stream: the characters that earlier attempts have said. Also the key of a ticket in a part.
LIVE = "aip.live"
PASSAGE_CHARS_MAX = 65_536  # Bounds what waits for a reader that stands still.
REPEATED_CHARS_MIN = 16
# The keys of the parts that sum a turn up. No reader acts on one before the reply, with which it therefore travels.
SUMMARY_KEYS = ("spent", "state", "answer")
KEPT_S = 60.0  # After its end, since its last part may still be under way when the turn is stopped.


class Passage:
    """The pieces of a passage behind its first, and the cells that follow it."""

    def __init__(self, chars_max: int) -> None:
        self.ticket = secrets.token_hex(16)
        self.room_chars = chars_max
        self.pieces: list[str] = []
        self.chars = 0
        self.readers: set[str] | None = set()  # None once the broker has taken its last text.


class Follower:
    """The text of a passage as it reaches one reader."""

    def __init__(self) -> None:
        self.wake = asyncio.Event()
        self._pieces: list[str] = []
        self._chars = 0

    def add(self, said: Text) -> None:
        """Text that is known, or lies behind a gap, is dropped."""
        if said.offset <= self._chars and (new := said.text[self._chars - said.offset :]):
            self._pieces.append(new)
            self._chars += len(new)
            self.wake.set()

    def take(self) -> str:
        text, self._pieces = "".join(self._pieces), []
        return text


class LiveText:
    """The passages that a cell's agents write, and those that its readers follow."""

    def __init__(self, cell: str, send: Callable[[str, Item], None]) -> None:
        self.cell = cell
        self._send = send
        self._passages: dict[str, Passage] = {}
        self._followers: dict[str, set[Follower]] = {}

    # Writing --------------------------------------------------------------------------------------------------------

    def begin(self, chars_max: int) -> Passage:
        passage = Passage(chars_max)
        self._passages[passage.ticket] = passage
        return passage

    def write(self, passage: Passage, text: str) -> None:
        for reader in passage.readers or ():
            self._send(reader, Text(passage.ticket, passage.chars, text))
        passage.pieces.append(text)
        passage.chars += len(text)

    def end(self, passage: Passage) -> str:
        passage.pieces = ["".join(passage.pieces)]
        # The context of a turn would keep its agent in memory.
        asyncio.get_running_loop().call_later(KEPT_S, self._passages.pop, passage.ticket, context=Context())
        return passage.pieces[0]

    def add_reader(self, reader: str, ticket: str) -> None:
        if (passage := self._passages.get(ticket)) is not None and passage.readers is not None:
            passage.readers.add(reader)
            if passage.chars:
                self._send(reader, Text(ticket, 0, "".join(passage.pieces)))

    def read(self, ticket: str, is_last: bool) -> str:
        """The text so far. After the last read no reader gets more, so none is ahead of the broker's log."""
        if (passage := self._passages.get(ticket)) is None:
            return ""
        if is_last:
            passage.readers = None
        return "".join(passage.pieces)

    # Reading --------------------------------------------------------------------------------------------------------

    @contextmanager
    def follow(self, cell: str, ticket: str) -> Iterator[Follower]:
        follower, followers = Follower(), self._followers.setdefault(ticket, set())
        followers.add(follower)
        try:
            self._send(cell, Follow(ticket))
            yield follower
        finally:
            followers.remove(follower)
            if not followers:
                del self._followers[ticket]

    def arrived(self, said: Text) -> None:
        for follower in self._followers.get(said.ticket, ()):
            follower.add(said)


def is_summary(part: Any) -> bool:
    return isinstance(part, dict) and next(iter(part), None) in SUMMARY_KEYS


class PassageWriter:
    """Turns the text of one stream into passages.

    Readers can follow only text that is new. So while an attempt may still repeat an earlier one, its passages begin short and
    double: the broker soon sees a difference.
    """

    def __init__(self, live: LiveText, earlier_chars: int, limits: Limits) -> None:
        self._live = live
        self._earlier_chars = earlier_chars
        self._chars_max = min(PASSAGE_CHARS_MAX, limits.payload_bytes_max // 8)
        self._chars = 0
        self._passage: Passage | None = None

    @classmethod
    def of(cls, live: LiveText, envelope: Envelope, limits: Limits) -> PassageWriter | None:
        """None unless the stream has the label. An agent's own calls inherit its labels, and get every piece."""
        earlier = (
            "" if envelope.chain or envelope.kind != Kind.STREAM else dict(envelope.labels).get(LIVE, "")
        )
        return cls(live, int(earlier), limits) if earlier.isdecimal() else None

    def parts(self, part: Any, data: bytes) -> list[bytes]:
        """The parts to send for one that the agent has yielded. `data` is its encoding."""
        match part:
            case str(text) | {"delta": str(text)}:
                self._chars += len(text)
            case _:
                return [*self.end(), data]
        if not text:
            return []
        if (passage := self._passage) is not None and passage.chars + len(text) <= passage.room_chars:
            self._live.write(passage, text)
            return []
        rest, room_chars = self.end(), self._chars_max
        if (left := self._earlier_chars - self._chars) >= 0:
            room_chars = min(room_chars, left, max(self._chars, REPEATED_CHARS_MIN))
        if len(text) > self._chars_max:  # It may leave no room for a ticket.
            return [*rest, data]
        self._passage = self._live.begin(room_chars)
        return [*rest, codec.encode({"delta": text, LIVE: [self._live.cell, self._passage.ticket]})]

    def end(self) -> list[bytes]:
        """End the passage, and return the part with its text behind the first piece, if it has any."""
        passage, self._passage = self._passage, None
        return [codec.encode(text)] if passage and (text := self._live.end(passage)) else []
