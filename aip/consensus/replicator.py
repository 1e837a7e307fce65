"""Sends the data directory's changes to a Raft group or to PostgreSQL, and reports when they are stored.

This text speaks of Raft. For PostgreSQL (`postgres/target.py`), a commit stands for a majority, and a lease for the claims.

Guarantees
  - When `flush` returns, a majority has synced all that was written to the files before the call. Callers that wait together
    share one entry of the log.
  - The replicas always hold a state that a power cut could have left on the local disk. Changes are sent in rounds, and each
    round becomes visible atomically. Files can change during a round, so the round then reads them again. Only appends to
    journals and logs may wait for the next round. So a journal record is never replicated before a file that it refers to.
    Likewise, a journal segment is complete before the next one exists.
  - Changes that no caller waits for are sent after `SEND_EVERY_S`.
  - The cost of a round depends only on the changes: when a file grows, only its new bytes are read and sent.

A new replicator compares all files with the group's table of replicated files, so it needs no record of its progress. It stores
only the token of its last `Claim`. A `Claim` is a request to become the group's only writer.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import AbstractContextManager
from dataclasses import dataclass
from enum import Enum
from typing import Protocol

import msgspec

from ..errors import Unavailable
from ..storage.stores.lookup import is_draft
from .file_table import EMPTY, REMOVED, Batch, Claim, File, FileTable, Write, checksum_of
from .requests import PART_BYTES_MAX, PART_FILES_MAX

SEND_EVERY_S = 0.05
# How often the replicator replaces the token that lets it write to the Raft group. The token is stored in the data directory.
# So an older copy of that directory has a stale token, and cannot overwrite the replicas.
CLAIM_EVERY_S = 300.0
# The maximum number of files, since each member keeps the file table in memory and writes it every minute.
FILES_MAX = 1_000_000
# This many trailing bytes are compared before each append, since a writer may truncate a torn line and rewrite it.
TAIL_BYTES = 4_096


class Changed(Enum):
    """The kind of change detected in a file."""

    PERHAPS = 1  # Found by a scan. The file counts as changed only if its size, inode or ctime differs.
    GROWN = 2
    ANYHOW = 3


@dataclass(frozen=True, slots=True)
class OpenFile:
    size_bytes: int
    stamp: int
    read: Callable[[int, int], bytes]  # Takes size and offset, like pread(2).


class Source(Protocol):
    """The files to replicate."""

    def begin(self, known: Collection[str]) -> None:
        """Make the next `changes` call list all files, plus the paths in `known` that no longer exist."""

    def changes(self, *, settling: bool = False) -> Mapping[str, Changed]:
        """Return the paths that changed since the last call, each with its kind of change.

        The replicator passes `settling` when it checks for further changes before it finishes a batch. Appends to log files
        must not prolong the batch. If they are the only changes, this call returns nothing and a later call reports them.
        """

    def open(self, path: str) -> AbstractContextManager[OpenFile | None]:
        """Open a file for reading. The context yields None if the file does not exist."""


class Tokens(Protocol):
    """Stores, in the data directory, the tokens that prove that this process is the Raft group's only writer."""

    def next_claim(self) -> Claim:
        """Return a request to become the group's only writer, under a new token that is on disk when this returns.

        The request supersedes every earlier `Claim` that may have succeeded.
        """

    def claimed(self, claim: Claim) -> None: ...


class Target(Protocol):
    """Stores the replicated files."""

    async def request(self, request: Claim | Batch, /) -> bytes: ...

    async def read(self) -> tuple[int, FileTable]: ...


class Replicator:
    def __init__(
        self,
        source: Source,
        tokens: Tokens | None,
        group: Target,
        removal_pause_s: Callable[[], float] = float,
    ) -> None:
        """A round that removes files lasts until no further one is removed for `removal_pause_s()`."""
        self._removal_pause_s = removal_pause_s
        self._source = source
        self._tokens = tokens
        self._group = group
        self._sent: dict[str, File] = {}
        self._tails: dict[str, int] = {}  # The checksum of the last bytes sent of each file.
        self._term = self._number = 0
        self._waiting: dict[asyncio.Future[None], None] = {}
        self._is_wanted = asyncio.Event()
        self.batches = self.sent_bytes = 0

    @property
    def sent(self) -> Mapping[str, File]:
        return self._sent

    async def flush(self) -> None:
        """Wait until a majority has stored everything written before this call."""
        done: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiting[done] = None
        self._is_wanted.set()
        try:
            await done
        finally:
            self._waiting.pop(done, None)

    async def run(self) -> None:
        """Replicate until cancelled. Raises `Superseded` if another writer has taken over the group.

        An error from reading the files is raised too, and `run` may then be called again.
        """
        loop = asyncio.get_running_loop()
        await self._claim()
        _, table = await self._group.read()
        self._sent, self._tails = table.files, {}
        self._source.begin(self._sent)
        claimed_s = loop.time()
        while True:
            self._is_wanted.clear()
            waiting = list(self._waiting)
            await self._send_round()
            for done in waiting:
                if not done.done():
                    done.set_result(None)
            if loop.time() - claimed_s > CLAIM_EVERY_S:
                await self._claim()
                claimed_s = loop.time()
            timer = loop.call_later(SEND_EVERY_S, self._is_wanted.set)
            await self._is_wanted.wait()
            timer.cancel()

    async def _claim(self) -> None:
        if self._tokens is None:
            return
        claim = self._tokens.next_claim()
        self._term, self._number = msgspec.msgpack.decode(await self._group.request(claim), type=int), 0
        self._tokens.claimed(claim)

    async def _send_round(self) -> None:
        writes: list[Write] = []
        size_bytes, pause_s = 0, 0.0
        changes = self._source.changes()
        while changes:
            has_removals = False
            for path, changed in changes.items():
                for write in self._writes(path, changed):
                    if size_bytes + len(write.data) > PART_BYTES_MAX or len(writes) == PART_FILES_MAX:
                        await self._send(writes, is_last=False)
                        writes, size_bytes = [], 0
                    writes.append(write)
                    size_bytes += len(write.data)
                    # A temporary file goes when it is renamed, as the witness's note does every second.
                    has_removals |= write.offset == REMOVED and not is_draft(path)
            if has_removals and (pause_s := pause_s or self._removal_pause_s()):
                await asyncio.sleep(pause_s)
            changes = self._source.changes(settling=True)
        if len(self._sent) > FILES_MAX:
            raise Unavailable(
                f"the data directory exceeds the limit of {FILES_MAX:,} files to replicate",
                hint="move the folders of ended runs out of runs/; durable work is paused until you do",
            )
        if writes:
            await self._send(writes, is_last=True)

    async def _send(self, writes: list[Write], *, is_last: bool) -> None:
        self._number += 1
        await self._group.request(Batch(self._term, self._number, tuple(writes), is_last))
        self.batches += 1
        self.sent_bytes += sum(len(write.data) for write in writes)

    def _writes(self, path: str, changed: Changed) -> Iterator[Write]:
        """Yield the writes that bring a file's replica up to date."""
        sent = self._sent.get(path)
        with self._source.open(path) as file:
            if file is None:
                self._tails.pop(path, None)
                if self._sent.pop(path, None) is not None:
                    yield Write(path, REMOVED)
                return
            is_alike = sent is not None and (sent.size_bytes, sent.stamp) == (file.size_bytes, file.stamp)
            if is_alike and changed is Changed.PERHAPS:
                return
            offset, checksum, tail = 0, EMPTY, b""
            if sent is not None and (old_tail := self._kept_tail(path, file, sent, changed)) is not None:
                if is_alike:
                    self._tails[path] = checksum_of(old_tail)
                    return
                offset, checksum, tail = sent.size_bytes, sent.checksum, old_tail
            while True:
                data = file.read(min(PART_BYTES_MAX, file.size_bytes - offset), offset)
                checksum, tail = checksum_of(data, checksum), (tail + data[-TAIL_BYTES:])[-TAIL_BYTES:]
                yield Write(path, offset, data, checksum, file.stamp)
                offset += len(data)
                # An empty read means that the file was truncated meanwhile. The watcher reports that as a new change.
                if offset == file.size_bytes or not data:
                    break
            self._sent[path], self._tails[path] = File(0, offset, checksum, file.stamp), checksum_of(tail)

    def _kept_tail(self, path: str, file: OpenFile, sent: File, changed: Changed) -> bytes | None:
        """Return the last `TAIL_BYTES` of the file's replicated part, or None if that part has changed since it was sent."""
        if file.size_bytes < sent.size_bytes:
            return None
        tail = file.read(min(TAIL_BYTES, sent.size_bytes), max(0, sent.size_bytes - TAIL_BYTES))
        if changed is Changed.GROWN and self._tails.get(path) == checksum_of(tail):
            return tail
        checksum = EMPTY
        for offset in range(0, sent.size_bytes, PART_BYTES_MAX):
            checksum = checksum_of(file.read(min(PART_BYTES_MAX, sent.size_bytes - offset), offset), checksum)
        return tail if checksum == sent.checksum else None
