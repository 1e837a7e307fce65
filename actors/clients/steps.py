"""Recorded steps of durable work, kept by the checkpoint shard (`shard/step_store.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from functools import cached_property
from typing import Any

import msgspec

from aip.errors import AIPError, ErrorRecord, from_record
from aip.runtime.batcher import Batcher
from aip.runtime.transcripts.client_calls import CallActed, CallEnded, CallRecord, ClientCall
from aip.runtime.transcripts.transcript import State, Work

from ..ipc.link import PACKET_BYTES_MAX
from ..ipc.request import idempotent
from .shard import ShardClient

# The size limit for sending a transcript's first entry along with the `Open` request. A larger entry is left out, because the
# reply would send it back.
FIRST_BYTES_MAX = 32 * 2**10
MARKS_MAX = 1_000  # For how many calls of clients a cell remembers that it has marked them.

_encode = msgspec.msgpack.Encoder().encode


class Open(msgspec.Struct, frozen=True, array_like=True, tag="o"):
    work: Work
    first: bytes = b""


class Append(msgspec.Struct, frozen=True, array_like=True, tag="a"):
    id: str
    attempt: int
    number: int
    entry: bytes
    state: State


class Read(msgspec.Struct, frozen=True, array_like=True, tag="r"):
    """A request for the entries of an open transcript, starting at a given entry number."""

    id: str
    attempt: int
    number: int


class Answer(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    attempt: int = 0
    count: int = 0
    entries: list[bytes] = []
    error: ErrorRecord | None = None


Request = Open | Append | Read | CallRecord


class ShardSteps(ShardClient):
    """Implements `Steps` through the checkpoint shard's process. A cell's requests are sent in ordered batches."""

    gather_s = 0.0  # The batching delay. A busy cell on a worker node sets it.
    has_database = False  # With a database, a takeover loses the entries that are not committed yet.

    @idempotent
    async def steps(self, requests: list[Request], /) -> list[Answer]:
        """Answer the requests separately and in order. Only as many are answered as fit into one reply."""

    @idempotent
    async def first_begun(self, ids: list[str]) -> str:
        """Return the first of these ids whose work has begun, or ""."""

    @idempotent
    async def commit_steps(self) -> None:
        """Return once the database has all entries that the shard has acknowledged."""

    async def committed(self, *, is_synced: bool = False) -> None:
        if self.has_database or is_synced:
            await self.commit_steps()

    async def open(self, work: Work, first: bytes = b"") -> tuple[int, Sequence[bytes]]:
        opened = await self._submit(Open(work, first if len(first) <= FIRST_BYTES_MAX else b""))
        entries = list(opened.entries)
        while len(entries) < opened.count:
            entries += (await self._submit(Read(work.id, opened.attempt, len(entries)))).entries
        return opened.attempt, entries

    def append(self, id: str, attempt: int, number: int, entry: bytes, state: State) -> asyncio.Future[Any]:
        return self._submit(Append(id, attempt, number, entry, state))

    def record_call(self, record: CallRecord) -> asyncio.Future[Any]:
        if isinstance(record, CallEnded):
            self._marks.pop(record.attempt, None)
        if not (isinstance(record, CallActed) or (isinstance(record, ClientCall) and record.has_acted)):
            return self._submit(record)
        # A call may have thousands of callees in this cell, and one mark serves them all.
        marks, mark = self._marks, self._marks.get(record.attempt)
        if mark is None or (mark.done() and (mark.cancelled() or mark.exception())):
            if len(marks) >= MARKS_MAX:
                marks.clear()
            mark = marks[record.attempt] = self._submit(record)
        return mark

    def backlog(self) -> int:
        """Return the number of requests that wait for their batch."""
        return len(self._requests)

    @cached_property
    def _marks(self) -> dict[str, asyncio.Future[Answer]]:
        return {}

    def _submit(self, request: Request) -> asyncio.Future[Answer]:
        # Encode it now, so that the batcher knows its size.
        return self._requests.submit(msgspec.Raw(_encode(request)))

    @cached_property
    def _requests(self) -> Batcher[Any, Answer]:
        async def send(requests: list[Any]) -> list[Answer | AIPError]:
            return [
                from_record(answer.error) if answer.error else answer for answer in await self.steps(requests)
            ]

        # A large entry goes into a file and not into the journal, so it only has to fit a packet.
        return Batcher(send, gather_s=lambda: self.gather_s, request_bytes_max=PACKET_BYTES_MAX - 2**20)
