"""Streams a chat turn's text from the agent's cell directly to its readers, bypassing the service's process and the broker.

A model produces text in small pieces. A *passage* is a series of such pieces with no other stream part between them. A passage
of any length takes only two parts of the stream, shown in the first and last row:

    agent's cell ── first piece, and the passage's ticket ──► service ──► broker ──► reader
    agent's cell ◄─ `Follow` with the ticket ──────────────────────────────────────  reader
    agent's cell ── `Text` for each further piece ─────────────────────────────────► reader
    agent's cell ── all further pieces as one part ─────────► service ──► broker

The *ticket* is a random secret that identifies the passage. The broker reveals it only to the conversation's owner.

`Text` items may be lost, so a reader fetches missing text from the broker's log, which is authoritative. If the stream breaks,
the broker requests the unfinished passage from the agent's cell.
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

# The envelope label that lets readers follow a stream's text live. Its value is the number of characters that earlier attempts
# produced. This string is also a key in stream parts, where it holds the cell and ticket of a `Passage`.
LIVE = "aip.live"
PASSAGE_CHARS_MAX = 65_536  # Limits how much text can queue up for a stalled reader.
REPEATED_CHARS_MIN = 16
# The keys of the stream parts that summarise a turn. These parts are sent with the final reply, since readers do not need them
# earlier.
SUMMARY_KEYS = ("spent", "state", "answer")
# How long an ended passage is kept, since its last part may still be in transit when the turn stops.
KEPT_S = 60.0


class Passage:
    """A stretch of streamed text, with the cells that subscribe to it.

    `pieces` omits the first piece of the text, since readers get that piece through the stream.
    """

    def __init__(self, chars_max: int) -> None:
        self.ticket = secrets.token_hex(16)
        self.room_chars = chars_max
        self.pieces: list[str] = []
        self.chars = 0
        self.readers: set[str] | None = set()  # The subscribed cells; None after the broker's final read.


class Follower:
    """Buffers a stretch of streamed text for one reader."""

    def __init__(self) -> None:
        self.wake = asyncio.Event()
        self._pieces: list[str] = []
        self._chars = 0

    def add(self, said: Text) -> None:
        """Append new text. Drop text that was already received, or that follows a gap."""
        if said.offset <= self._chars and (new := said.text[self._chars - said.offset :]):
            self._pieces.append(new)
            self._chars += len(new)
            self.wake.set()

    def take(self) -> str:
        text, self._pieces = "".join(self._pieces), []
        return text


class LiveText:
    """Tracks the passages of streamed text that a cell's agents are writing, and those that its readers subscribe to."""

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
        # Use an empty context: the turn's context would keep its agent in memory.
        asyncio.get_running_loop().call_later(KEPT_S, self._passages.pop, passage.ticket, context=Context())
        return passage.pieces[0]

    def add_reader(self, reader: str, ticket: str) -> None:
        if (passage := self._passages.get(ticket)) is not None and passage.readers is not None:
            passage.readers.add(reader)
            if passage.chars:
                self._send(reader, Text(ticket, 0, "".join(passage.pieces)))

    def read(self, ticket: str, is_last: bool) -> str:
        """Return the text so far of the passage with this `ticket`.

        `is_last` marks the broker's final read. It unsubscribes all readers, so that no reader gets text that the broker lacks.
        """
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
    """Splits the text of one stream into passages: stretches of text that readers can follow live.

    A repeated attempt may at first produce the same text as an earlier attempt. Readers get that text from the broker instead
    of live. During this phase, passages start short and double in length. So the broker notices early if the two attempts
    differ.
    """

    def __init__(self, live: LiveText, earlier_chars: int, limits: Limits) -> None:
        self._live = live
        self._earlier_chars = earlier_chars
        self._chars_max = min(PASSAGE_CHARS_MAX, limits.payload_bytes_max // 8)
        self._chars = 0
        self._passage: Passage | None = None

    @classmethod
    def of(cls, live: LiveText, envelope: Envelope, limits: Limits) -> PassageWriter | None:
        """Return a writer if `envelope` requests a stream and has the `LIVE` label, else None.

        Also return None if the caller is an agent. An agent's call merely inherits the label from the agent's own incoming
        message.
        """
        earlier = (
            "" if envelope.chain or envelope.kind != Kind.STREAM else dict(envelope.labels).get(LIVE, "")
        )
        return cls(live, int(earlier), limits) if earlier.isdecimal() else None

    def parts(self, part: Any, data: bytes) -> list[bytes]:
        """Return the parts to send for a part that the agent yielded. `data` is that part, encoded."""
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
        # A part with this much text may be too large to carry a ticket as well.
        if len(text) > self._chars_max:
            return [*rest, data]
        self._passage = self._live.begin(room_chars)
        return [*rest, codec.encode({"delta": text, LIVE: [self._live.cell, self._passage.ticket]})]

    def end(self) -> list[bytes]:
        """End the current passage. Return a part with all text after its first piece, or nothing if there is no such text."""
        passage, self._passage = self._passage, None
        return [codec.encode(text)] if passage and (text := self._live.end(passage)) else []
