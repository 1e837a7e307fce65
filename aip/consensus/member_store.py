"""A Raft member's storage: a journal for its log, and blobs for the content of the replicated files.

    path        content
    journal/    A snapshot, followed by one record per log entry or vote.
    blobs/N     The bytes of one replicated file. A table maps each file's path to its blob (`file_table.py`).

The snapshot holds the member's id, its vote, the table of files, and the entries that the table does not yet reflect. If a
record repeats an index, its entry replaces the log from that index on.

Only the journal is synced on each write. Blobs are synced before a snapshot; until then they can be rewritten from the log.

A member's identity is stored in its folder. `create` is called once per id, and a folder without a snapshot cannot be opened. A
member that has lost its disk could vote twice in a term, so it must rejoin under a new id.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Sequence
from contextlib import closing
from pathlib import Path
from typing import Protocol

import msgspec

from ..base.system import sync_data
from ..base.system.private_file import sync_folder
from ..runtime.journal.log import Journal, Storage
from .file_table import FileTable, decode_table
from .log import Compacted, LogBroken, size_bytes
from .messages import Entry, HardState, MemberIds, Snapshot
from .requests import encode

RECORD = 1
FOUNDER = 1  # The id of a group's first member.
ENTRIES_KEPT = 32  # Entries kept in memory after compaction, for followers that lag slightly.


class Blobs(Protocol):
    """A store of numbered files. All methods raise `OSError` on failure."""

    def write(self, blob: int, offset: int, data: bytes) -> None: ...

    def read(self, blob: int, offset: int, size_bytes: int) -> bytes:
        """Read a byte range of a blob. Returns fewer bytes if the blob is shorter or missing."""

    def sync(self, blobs: Iterable[int]) -> None:
        """Flush the given blobs to disk. May be called from another thread."""

    def remove(self, is_unused: Callable[[int], bool]) -> None:
        """Delete every blob for which `is_unused` is true. May be called from another thread."""


class BlobFolder:
    """Implements `Blobs` with a folder on disk."""

    def __init__(self, folder: Path) -> None:
        folder.mkdir(mode=0o700, exist_ok=True)
        sync_folder(folder.parent)
        self._folder = folder

    def write(self, blob: int, offset: int, data: bytes) -> None:
        descriptor = os.open(f"{self._folder}/{blob}", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            written = 0
            while written < len(data):
                written += os.pwrite(descriptor, memoryview(data)[written:], offset + written)
        finally:
            os.close(descriptor)

    def read(self, blob: int, offset: int, size_bytes: int) -> bytes:
        try:
            with open(f"{self._folder}/{blob}", "rb") as file:
                return os.pread(file.fileno(), size_bytes, offset)
        except FileNotFoundError:
            return b""

    def sync(self, blobs: Iterable[int]) -> None:
        for blob in blobs:
            with open(f"{self._folder}/{blob}", "rb") as file:
                sync_data(file.fileno())
        sync_folder(self._folder)

    def remove(self, is_unused: Callable[[int], bool]) -> None:
        for name in os.listdir(self._folder):
            if name.isdecimal() and is_unused(int(name)):
                os.unlink(f"{self._folder}/{name}")


class _Stored(msgspec.Struct, frozen=True, array_like=True):
    id: int
    hard: HardState
    snapshot: Snapshot
    entries: Sequence[Entry] = ()


_record = msgspec.msgpack.Decoder(tuple[HardState, Entry | None])


def create(storage: Storage, id: int, node: str) -> None:
    """Create a new Raft member's storage.

    The group's first member (`FOUNDER`) starts as the only voter. Any other member waits for a snapshot from the leader.
    """
    if id == FOUNDER:
        table = FileTable(nodes={id: node}, last_member=id)
        stored = _Stored(id, HardState(1, commit=1), Snapshot(1, 1, MemberIds((id,)), encode(table)))
    else:
        stored = _Stored(id, HardState(), Snapshot(0, 0, MemberIds(), encode(FileTable())))
    with closing(Journal(storage)) as journal:
        if journal.newest_snapshot() is None:
            # A journal cannot store a snapshot while it is empty, so append one record first.
            journal.append(RECORD, encode((stored.hard, None)))
            journal.compact(encode(stored))


class MemberStore:
    """The Raft core's `Storage`, together with the state produced by the entries up to `applied`."""

    def __init__(self, storage: Storage, blobs: Blobs) -> None:
        """Load the member's state. Raises `LogBroken` if its folder is empty."""
        self.journal = Journal(storage)
        self.blobs = blobs
        newest = self.journal.newest_snapshot()
        if newest is None:
            raise LogBroken("cannot load this Raft member's state: its folder is empty")
        stored = msgspec.msgpack.decode(newest.state, type=_Stored)
        self.id, self._hard = stored.id, stored.hard
        self._begin_with(stored.snapshot)
        self._entries += stored.entries
        for record in self.journal.replay():
            self._hard, entry = _record.decode(record.payload)
            if entry is not None:
                self._entries[entry.index - self.first :] = [entry]
        self.log_bytes = size_bytes(self._entries)  # Bytes written since the last snapshot.
        self._unsynced: set[int] = set()

    def _begin_with(self, snapshot: Snapshot) -> None:
        self.table = decode_table(snapshot.state)
        self.members = snapshot.members
        self.applied = snapshot.index
        self._base = Entry(snapshot.term, snapshot.index)  # The entry just before the first retained entry.
        self._entries: list[Entry] = []

    # Reads by the Raft core

    @property
    def first(self) -> int:
        return self._base.index + 1

    @property
    def last(self) -> int:
        return self._base.index + len(self._entries)

    def initial(self) -> tuple[HardState, MemberIds]:
        return self._hard, self.members

    def term(self, index: int) -> int:
        return self._base.term if index == self._base.index else self.entries(index, index + 1)[0].term

    def entries(self, begin: int, end: int) -> Sequence[Entry]:
        if begin < self.first:
            raise Compacted(f"entry {begin} is no longer in the log")
        return self._entries[begin - self.first : end - self.first]

    def snapshot(self) -> Snapshot:
        return Snapshot(self.applied, self.term(self.applied), self.members, encode(self.table))

    # Writes by the member

    def write(self, hard: HardState | None, entries: Sequence[Entry], snapshot: Snapshot | None) -> None:
        """Append to the journal, without a sync. The blobs of a `snapshot` must be synced already."""
        self._hard = hard or self._hard
        if snapshot is not None:
            self._begin_with(snapshot)
            self.compact(snapshot)
        for entry in entries:
            self._entries[entry.index - self.first :] = [entry]
            self._append(entry)
        if hard is not None and not entries:
            self._append(None)

    def _append(self, entry: Entry | None) -> None:
        payload = encode((self._hard_so_far(), entry))
        self.journal.append(RECORD, payload)
        self.log_bytes += len(payload)

    def _hard_so_far(self) -> HardState:
        """Return Raft's hard state, with the commit index capped at the last stored entry, since a crash may lose later
        entries.
        """
        return HardState(self._hard.term, self._hard.vote, min(self._hard.commit, self.last))

    def write_blob(self, blob: int, offset: int, data: bytes) -> None:
        self.blobs.write(blob, offset, data)
        self._unsynced.add(blob)

    def take_unsynced(self) -> set[int]:
        """Return the blobs written since the last call."""
        blobs, self._unsynced = self._unsynced, set()
        return blobs

    def compact(self, snapshot: Snapshot) -> None:
        """Discard the log up to a snapshot. The snapshot's blobs must already be synced."""
        behind = self.entries(snapshot.index + 1, self.last + 1)
        self.journal.compact(encode(_Stored(self.id, self._hard_so_far(), snapshot, behind)))
        self.log_bytes = 0
        if (count := snapshot.index - ENTRIES_KEPT - self._base.index) > 0:
            self._base = self._entries[count - 1]
            del self._entries[:count]
