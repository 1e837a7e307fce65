"""The journal: an append-only log, and the only mechanism that makes state durable.

A state machine that must survive a crash is fed from a journal: events are appended first, acted on afterwards, and replayed
after a crash. With one replica the journal is on a local disk; with more, a Raft group holds the same bytes (`replicated.py`).

What it guarantees
  - `append` returns after one `write()` of the whole batch into the kernel and keeps no buffer of its own:
    the records survive kill -9 of the process. (A kill in the very middle of that `write()` leaves a prefix
    of a batch that was never acknowledged.)
  - `sync` returns after `fdatasync`: the records survive a power cut. `GroupCommit` lets many wait for one
    `fdatasync`.
  - Replay returns a gapless sequence of indexes from 1 (or from the snapshot), with terms that never
    decrease, in the order of the appends: a prefix of what was appended that has everything that was synced.
    All that replay returns is durable by then: no record that is acted on can be lost in a power cut.
  - Damage is distinguished from a crash. An append that a crash cut off leaves a bad tail with nothing valid
    after it: that tail is cut. A bad record with a valid one after it, or in any segment but the last, is
    `Corrupt`, with file and offset.
  - A snapshot or a new segment appears atomically: temporary file, fsync, rename, fsync of the
    folder.
  - A full disk refuses the append (`DiskFull`) and leaves the journal as it was: retry once there is room.
  - A failed fsync ends this journal object (`JournalFailed`). It is never retried: the kernel may have
    dropped the pages, and a second fsync would report success over lost data (Rebello et al., "Can
    Applications Recover from fsync Failures?", ATC 2020).

What it does not guarantee
  - Unsynced records may be lost in a power cut; only ever from the end.
  - Where a file system wrote later pages of an unsynced tail before earlier ones and then lost power, the
    tail looks like damage and is refused. It cannot be distinguished from damage to synced records.
  - Deleting files from the end of a journal goes undetected. A checksum finds damage, it does
    not find forgery.

States of a `Journal`
    state    append             sync               snapshot, compact    may become
    open     record written     records durable    old segments go      failed, closed
    failed   JournalFailed      JournalFailed      JournalFailed        closed
    closed   UsageError         UsageError         UsageError           (the end: open the folder anew)

`snapshot` keeps one older snapshot and the records since, in case the new one is damaged. `compact` keeps neither, so it can
erase data.

Threads: one thread (an actor's event loop) appends and compacts; `sync` and `snapshot` may run concurrently in another thread,
one snapshot at a time. Source: the write-ahead logs of etcd (`server/storage/wal`) and SQLite ("Write-Ahead Log File Format").
The byte format is in `records.py`, real files in `disk.py`, and fault injection in `scripts/src/simulation/disk.py`.
"""

from __future__ import annotations

import asyncio
import errno
import re
import threading
import time
from collections.abc import Container, Iterable, Iterator, Mapping
from concurrent.futures import Executor
from dataclasses import dataclass
from pathlib import Path
from typing import NoReturn, Protocol
from zlib import crc32

from ...base.system import NO_ROOM
from ...base.system.listing import files_in
from ...errors import AIPError, InvalidPayload, UsageError
from ...storage.settings import DEFAULT_LIMITS, Limits
from ..batcher import Batcher
from .disk import JournalHeld
from .encryption import opened
from .records import (
    FIRST,
    INDEX_MAX,
    RECORD_HEAD_BYTES,
    SEGMENT_HEAD_BYTES,
    Chain,
    Form,
    Found,
    Record,
    SegmentHead,
    Snapshot,
    corrupt,
    decode_head,
    decode_snapshot,
    encode_record,
    encode_snapshot,
    needed,
    page_name,
    pages,
    segment_name,
    segments,
    snapshot_name,
    snapshots,
    valid_behind,
)

SNAPSHOTS_KEPT = 2  # The older snapshot, with its segments, is the fallback if the newest is damaged.
# The maximum number of tries to copy a live journal. Only a snapshot forces a retry, which is rare.
COPY_TRIES_MAX = 5
# An fsync faster than this may run on the event loop, since handing it to a thread would take about as long.
FAST_SYNC_S = 0.001

_TEMPORARY = ".tmp"
_DAMAGED = ".damaged"
_OWN_FILE = re.compile(r"(segment|snapshot|page)-.*")


class DiskFull(AIPError):
    """The disk is full. Nothing was written, and the platform continues once there is free space."""

    code = "journal.disk_full"
    retryable = True
    default_hint = (
        "free space on the disk that holds AIP_HOME; `aip gc --older-than 30d --dry-run` shows old data"
    )


class JournalFailed(AIPError):
    """A disk error hit the journal. Whether unsynced records survived is unknown until the folder is reopened."""

    code = "journal.failed"
    default_hint = "restart the actor that owns the journal; if it happens again, look at the disk"


class Storage(Protocol):
    """A folder of files on a device that may crash. Failures raise `OSError`; names are plain file names.

    Written data survives the end of the process immediately. It survives a power cut only after `sync` (contents) and
    `sync_folder` (new, renamed and removed names). `append` and `sync` apply to the most recently opened file.
    """

    def names(self) -> list[str]: ...

    def read(self, name: str) -> bytes: ...

    def write(self, name: str, *parts: bytes) -> None:
        """Create a file with this content, and sync the content but not the file's name."""

    def rename(self, old: str, new: str) -> None: ...

    def remove(self, name: str) -> None: ...

    def truncate(self, name: str, size_bytes: int) -> None:
        """Truncate the file and sync it."""

    def sync_folder(self) -> None: ...

    def open(self, name: str) -> int:
        """Select this existing file for `append` and `sync`, and return its size in bytes."""

    def append(self, data: bytes) -> None:
        """Append all of `data` in one write, or raise `OSError` and append nothing."""

    def sync(self) -> None: ...

    def close(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Position:
    """A position in the journal, just after record `index`, which was written in `term`."""

    term: int
    index: int


class Journal:
    """One writer's journal in one folder. To restore: `newest_snapshot()`, then `replay()`; then append."""

    def __init__(
        self, storage: Storage, limits: Limits = DEFAULT_LIMITS, name: str = "", form: Form = FIRST
    ) -> None:
        """Open or create the journal. `name` seeds the checksums of a new journal, to distinguish its files from others'.

        Data written in an earlier version of `form` is converted to the newest version when it is read.
        """
        if limits.segment_bytes_max < limits.record_bytes_max + RECORD_HEAD_BYTES:
            raise UsageError("`segment_bytes_max` is too small for one record of `record_bytes_max` bytes")
        self._storage = storage
        self._limits = limits
        self._form = form
        self._state = "open"
        self._switching = threading.Lock()  # Held while syncing a segment, and while switching to the next.
        self._turn_page = False  # A snapshot sets this flag to make the next append start a new segment file.
        # True if the last segment file has an older format version, in which case new records go into a new segment.
        self._is_earlier = False
        self.term = 0  # The term written into new records.
        self._end = Chain(term=0, index=0, crc=crc32(name.encode()))
        self.durable_index = 0
        self.snapshot_index = 0  # The last record that the newest snapshot covers; 0 without a snapshot.
        self._size_bytes = 0
        self._seed = 0
        try:
            self._recover()
        except OSError as error:
            self._fail(error)

    # Reading

    @property
    def last_index(self) -> int:
        return self._end.index

    @property
    def position(self) -> Position:
        """The current end of the journal.

        To write a snapshot in another thread, copy the state and read this position together. Then pass both to `snapshot`.
        """
        return Position(self._end.term, self._end.index)

    def advance_term(self, term: int) -> None:
        """Set the term for new records, after a change of owner or leader. Raise `UsageError` if the term would decrease."""
        if not self.term <= term <= INDEX_MAX:
            raise UsageError(
                f"outdated term: {term} is behind the journal's term {self.term}",
                hint="a newer owner has written to this journal",
            )
        self.term = term

    def newest_snapshot(self) -> Snapshot | None:
        """Read the newest snapshot from storage, or return None. It is not cached, to avoid a second copy of the state."""
        if not self.snapshot_index:
            return None
        name = snapshot_name(self.snapshot_index)
        snapshot = decode_snapshot(self._storage.read(name), self.snapshot_index, self._form.version)
        if snapshot is None:
            raise corrupt(name, 0, "the snapshot verified before and no longer does")
        return self._form.snapshot(snapshot)

    def replay(self, after: int | None = None) -> Iterator[Record]:
        """Yield the records after the newest snapshot (or after index `after`), up to the last record at the time of the call."""
        base = self.snapshot_index if after is None else after
        oldest = next(iter(segments(self._storage.names())))
        if base < oldest - 1:
            raise UsageError(
                f"cannot replay: the records before index {oldest} are gone",
                hint="begin with the newest snapshot",
            )
        return self._replay(base, self._end.index)

    # Writing

    def append(self, kind: int, payload: bytes) -> int:
        """Append one record and return its index. The record survives a process crash, and after `sync` a power cut."""
        return self.append_many(((kind, payload),))

    def append_many(self, batch: Iterable[tuple[int, bytes]]) -> int:
        """Append (kind, payload) pairs in one write, all or none. Return the last index."""
        self.check()
        batch = tuple(batch)
        sizes = [len(payload) for _, payload in batch]
        if not sizes:
            return self._end.index
        if max(sizes) > self._limits.record_bytes_max:
            raise InvalidPayload(
                f"record too large: {max(sizes)} bytes, limit {self._limits.record_bytes_max}",
                hint="keep a large value as an artifact and journal its hash",
            )
        self._make_room(sum(sizes) + RECORD_HEAD_BYTES * len(sizes))
        first, term, seed = self._end.index + 1, self.term, self._seed
        parts: list[bytes] = []
        crc = 0
        for index, (kind, payload) in enumerate(batch, first):
            crc = encode_record(parts, seed, (term, index, kind, payload))
        data = b"".join(parts)
        try:
            self._storage.append(data)
        except OSError as error:
            self._refuse_or_fail(error, f"{len(sizes)} records")
        self._size_bytes += len(data)
        last = first + len(sizes) - 1
        self._end = Chain(term, last, crc)
        return last

    def sync(self) -> int:
        """Make all records appended so far durable, and return the durable index."""
        with self._switching:
            self.check()
            return self._sync_locked()

    def snapshot(self, state: bytes, at: Position | None = None) -> None:
        """Store `state` as the result of the records up to `at` (default: all), and drop the files no longer needed."""
        at = at or self.position
        if not self.snapshot_index <= at.index <= self._end.index:
            raise UsageError(
                f"cannot take a snapshot at index {at.index}: the valid indexes are {self.snapshot_index} to {self._end.index}"
            )
        # Sync first. If a power cut kept the snapshot but lost records that it covers, that loss would go unnoticed.
        self.sync()
        self._write_snapshot(Snapshot(at.term, at.index, state, self._form.version))
        self.snapshot_index = at.index
        self._turn_page = True
        self._drop_covered(SNAPSHOTS_KEPT)

    def compact(self, state: bytes) -> None:
        """Store `state` as the result of all records, and delete all older files, so that anything it omits is erased.

        Call this only from the appending thread. `DiskFull` leaves the older files in place.
        """
        with self._switching:
            self.check()
            self._sync_locked()
            self._write_snapshot(Snapshot(self._end.term, self._end.index, state, self._form.version))
            self.snapshot_index = self._end.index
            self._begin_segment(self._end)
        self._drop_covered(1)
        try:
            for name in self._storage.names():
                if name.endswith(_DAMAGED):
                    self._storage.remove(name)
            self._storage.sync_folder()  # A power cut must not bring the removed files back.
        except OSError as error:
            self._fail(error)

    def close(self) -> None:
        """Release the folder without syncing. Callers have already waited for the records that must be durable."""
        with self._switching:
            if self._state != "closed":
                self._state = "closed"
                self._storage.close()

    # Pages (`pages.py`)

    def pages(self) -> list[int]:
        return list(pages(self._storage.names()))

    def read_page(self, number: int) -> bytes:
        try:
            return self._storage.read(page_name(number))
        except FileNotFoundError:
            raise corrupt(page_name(number), 0, "the page is missing") from None

    def write_pages(self, by_number: Mapping[int, bytes]) -> None:
        """Write pages durably, each one atomically."""
        self.check()
        for number, page in by_number.items():
            self._place(page_name(number), page)
        if by_number:
            self._sync_folder()

    def keep_pages(self, numbers: Container[int]) -> None:
        """Durably remove all pages except those in `numbers`."""
        going = [name for number, name in pages(self._storage.names()).items() if number not in numbers]
        try:
            for name in going:
                self._storage.remove(name)
        except OSError as error:
            self._fail(error)
        if going:
            self._sync_folder()

    # Recovery

    def _recover(self) -> None:
        for name in self._storage.names():
            if name.endswith(_TEMPORARY) and _OWN_FILE.match(name):
                self._storage.remove(name)
        snapshot, damaged = self._find_snapshot()
        last_name = ""
        base = snapshot.index if snapshot else 0
        wanted = list(needed(segments(self._storage.names()), base).values())
        if damaged and not snapshot and not wanted:
            raise corrupt(
                damaged[0],
                0,
                "the snapshot does not verify and there are no records to rebuild its state from",
            )
        for name, data, found_records in self._read_segments(base):
            end = SEGMENT_HEAD_BYTES
            for entry in found_records:
                end = entry.end
            if end != len(data):
                self._cut_torn_tail(name, data, end, is_last=name == wanted[-1])
            last_name = name
        if last_name and self._end.index >= base:
            self._size_bytes = self._storage.open(last_name)
            self._sync_locked()  # Replay must return only records that a power cut can no longer lose.
        elif snapshot:
            # The snapshot is newer than the last record on disk, so start a new segment at the snapshot's index.
            self._begin_segment(Chain(snapshot.term, snapshot.index, crc32(snapshot.state)))
        else:
            self._begin_segment(self._end)
        self.term = self._end.term
        self.snapshot_index = base
        for name in damaged:
            self._storage.rename(name, name + _DAMAGED)

    def _find_snapshot(self) -> tuple[Snapshot | None, tuple[str, ...]]:
        """Return the newest valid snapshot, and the file names of any newer snapshots that are damaged.

        The records after the valid snapshot must then be replayed.
        """
        damaged: list[str] = []
        for index, name in reversed(snapshots(self._storage.names()).items()):
            snapshot = decode_snapshot(self._storage.read(name), index, self._form.version)
            if snapshot is not None:
                return snapshot, tuple(damaged)
            damaged.append(name)
        return None, tuple(damaged)

    def _read_segments(self, base: int) -> Iterator[tuple[str, bytes, Iterator[Found]]]:
        """Yield (name, bytes, records) for each segment with records after index `base`. `_end` tracks the last record read."""
        chain: Chain | None = None
        for first, name in needed(segments(self._storage.names()), base).items():
            data = self._storage.read(name)
            head = decode_head(name, first, data, self._form.version)
            self._is_earlier = head.version < self._form.version
            if chain is None and first > base + 1:
                raise corrupt(name, 0, f"records {base + 1} to {first - 1} are missing")
            chain = chain or Chain(head.term, first - 1, head.previous_crc)
            chain.enter(name, head)
            self._end, self._seed = chain, head.seed
            yield name, data, chain.walk(name, data, head.seed)

    def _cut_torn_tail(self, name: str, data: bytes, end: int, *, is_last: bool) -> None:
        if not is_last:
            raise corrupt(
                name, end, "a bad record in a segment that was synced before the next one was begun"
            )
        behind = valid_behind(data, end, self._seed)
        if behind is not None:
            raise corrupt(name, end, f"a bad record, and a valid one behind it at byte {behind}")
        self._storage.truncate(name, end)

    def _replay(self, base: int, last: int) -> Iterator[Record]:
        chain = Chain(0, 0, 0)
        for first, name in needed(segments(self._storage.names()), base).items():
            if first > last:
                return
            data = self._storage.read(name)
            head = decode_head(name, first, data, self._form.version)
            chain = Chain(head.term, first - 1, head.previous_crc)
            for entry in chain.walk(name, data, head.seed):
                if entry.record.index > last:
                    return
                if entry.record.index > base:
                    yield self._form.record(entry.record, head.version)
        if chain.index < last:
            raise corrupt(
                segment_name(last), 0, f"record {chain.index + 1} verified before and no longer does"
            )

    # Files

    def _make_room(self, batch_bytes: int) -> None:
        room_bytes = self._limits.segment_bytes_max
        if batch_bytes > room_bytes:
            raise InvalidPayload(
                f"a batch of {batch_bytes} bytes is too large; a segment holds {room_bytes}",
                hint="append it in parts",
            )
        has_records = self._size_bytes > SEGMENT_HEAD_BYTES
        is_full = has_records and (self._turn_page or self._size_bytes + batch_bytes > room_bytes)
        if is_full or self._is_earlier:
            # Switching segments blocks the event loop for one fdatasync. That is brief, since most of the segment is already
            # synced.
            with self._switching:
                self.check()
                self._sync_locked()
                self._begin_segment(self._end)

    def _begin_segment(self, end: Chain) -> None:
        head = SegmentHead(end.index + 1, end.term, end.crc, self._form.version)
        name = segment_name(head.first_index)
        self._publish(name, head.encode())
        try:
            self._size_bytes = self._storage.open(name)
        except OSError as error:
            self._fail(error)
        self._end, self._seed, self.durable_index = end, head.seed, end.index
        self._turn_page = self._is_earlier = False

    def _write_snapshot(self, snapshot: Snapshot) -> None:
        self._publish(snapshot_name(snapshot.index), *encode_snapshot(snapshot))

    def _publish(self, name: str, *parts: bytes) -> None:
        """Create a file atomically, so that it is complete or absent even after a power cut."""
        self._place(name, *parts)
        self._sync_folder()

    def _place(self, name: str, *parts: bytes) -> None:
        temporary = name + _TEMPORARY
        try:
            self._storage.write(temporary, *parts)
        except OSError as error:
            self._refuse_or_fail(error, name)
        try:
            self._storage.rename(temporary, name)
        except OSError as error:
            # A rename can hit a full disk too, since the folder may need a block.
            self._refuse_or_fail(error, name)

    def _sync_folder(self) -> None:
        try:
            self._storage.sync_folder()
        except OSError as error:
            self._fail(error)

    def _drop_covered(self, snapshots_kept: int) -> None:
        """Remove older snapshots, and the segments that end before the oldest remaining snapshot."""
        present = snapshots(self._storage.names())
        kept = sorted(present)[-snapshots_kept:]
        by_first_index = segments(self._storage.names())
        still_needed = needed(by_first_index, kept[0] if len(kept) == snapshots_kept else 0)
        try:
            for name in [name for index, name in present.items() if index not in kept]:
                self._storage.remove(name)
            for name in [name for first, name in by_first_index.items() if first not in still_needed]:
                self._storage.remove(name)
        except OSError as error:
            self._fail(error)

    def _sync_locked(self) -> int:
        upto = self._end.index  # Read before the fdatasync: a record appended during it is not covered.
        try:
            self._storage.sync()
        except OSError as error:
            self._fail(error)
        self.durable_index = upto
        return upto

    def check(self) -> None:
        """Raise `JournalFailed` if the disk has failed under this journal."""
        if self._state == "failed":
            raise JournalFailed("the journal failed earlier and accepts no more writes")
        if self._state == "closed":
            raise UsageError("the journal is closed")

    def _refuse_or_fail(self, error: OSError, what: str) -> NoReturn:
        if error.errno in NO_ROOM:
            raise DiskFull(f"no room for {what}: {error.strerror}") from error
        self._fail(error)

    def _fail(self, error: OSError) -> NoReturn:
        self._state = "failed"
        raise JournalFailed(f"the disk failed under the journal: {error}") from error


class GroupCommit:
    """Lets many callers wait for durability, and serves them all with one fsync.

    An idle journal needs one fsync per record. Under load, a slower disk means that more records share an fsync (`batcher.py`).
    The fsync runs in `executor`, so that the event loop is not blocked. After a failed fsync, all current and later callers get
    `JournalFailed`. Use this class only on the event loop that appends to the journal.

    With `may_block`, the event loop calls fsync itself while the disk is fast. It runs all ready tasks first, as Redis does.
    After a slow fsync, the executor takes over until an fsync is fast again.

    Source: DeWitt et al., "Implementation Techniques for Main Memory Database Systems" (SIGMOD 1984), section on group commit.
    """

    def __init__(self, journal: Journal, executor: Executor, *, may_block: bool = False) -> None:
        self._journal = journal
        self._executor = executor
        self._may_block = may_block
        self._blocks = False
        self._waiting: Batcher[int, None] = Batcher(self._sync, lambda index: 0)
        self.syncs = 0  # The number of fsyncs started, which shows how large the groups are.

    async def durable(self, index: int | None = None) -> None:
        """Return once record `index` (default: the last one) survives a power cut."""
        index = self._journal.last_index if index is None else index
        if index > self._journal.last_index:
            raise UsageError(
                f"record {index} was not appended; the journal ends at {self._journal.last_index}"
            )
        if index <= self._journal.durable_index:
            return
        if not self._blocks:
            await self._waiting.submit(index)
            return
        await asyncio.sleep(0)  # Let other ready tasks append first.
        if index > self._journal.durable_index:
            self.syncs += 1
            self._timed_sync()

    synced = durable  # This alias waits only for the local disk, even if a subclass overrides `durable`.

    async def _sync(self, indexes: list[int]) -> list[None]:
        # Skip the fsync if the previous one has already covered these records.
        if max(indexes) > self._journal.durable_index:
            self.syncs += 1
            try:
                await asyncio.get_running_loop().run_in_executor(self._executor, self._timed_sync)
            except RuntimeError as error:  # The executor has been shut down.
                raise JournalFailed(f"no fsync can run, since the executor has shut down: {error}") from error
            except asyncio.CancelledError:
                task = asyncio.current_task()
                if task is not None and task.cancelling():
                    raise
                raise JournalFailed("cannot sync: the executor shut down before the fsync ran") from None
        return [None] * len(indexes)

    def _timed_sync(self) -> None:
        began = time.monotonic()
        self._journal.sync()
        self._blocks = self._may_block and time.monotonic() - began < FAST_SYNC_S


class _FolderCopy:
    """A `Storage` in memory, with a copy of a folder's segments and snapshots. Pages never change, so they are read on demand."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        names = [path.name for path in journal_files(folder) if not path.name.startswith("page-")]
        self._files = {name: bytearray(self._read_original(name)) for name in names}
        self._open = bytearray()

    def names(self) -> list[str]:
        return sorted(self._files)

    def read(self, name: str) -> bytes:
        return self._read_original(name) if name.startswith("page-") else bytes(self._file(name))

    def write(self, name: str, *parts: bytes) -> None:
        self._files[name] = bytearray().join(parts)

    def rename(self, old: str, new: str) -> None:
        self._files[new] = self._file(old)
        del self._files[old]

    def remove(self, name: str) -> None:
        self._files.pop(name, None)

    def truncate(self, name: str, size_bytes: int) -> None:
        del self._file(name)[size_bytes:]

    def open(self, name: str) -> int:
        self._open = self._file(name)
        return len(self._open)

    def append(self, data: bytes) -> None:
        self._open += data

    def sync(self) -> None: ...

    def sync_folder(self) -> None: ...

    def close(self) -> None: ...

    def _file(self, name: str) -> bytearray:
        if name not in self._files:
            raise FileNotFoundError(errno.ENOENT, "no such file in the journal's copy", name)
        return self._files[name]

    def _read_original(self, name: str) -> bytes:
        return opened(self._folder, name, (self._folder / name).read_bytes())


def open_copy(folder: Path, form: Form = FIRST) -> Journal:
    """Open an in-memory copy of the journal in `folder`, even while it is being written.

    A missing folder gives an empty journal.

    This takes no lock, changes nothing, and returns a prefix of what was written. If the writer takes a snapshot and removes
    old segments meanwhile, the copy is restarted. Raises `Corrupt` as `Journal` does.
    """
    for _ in range(COPY_TRIES_MAX):
        try:
            disk = _FolderCopy(folder)
        except FileNotFoundError:
            continue
        return Journal(disk, form=form)
    raise JournalHeld(
        f"cannot copy the journal: {folder} changes faster than it can be read", hint="try again in a moment"
    )


def journal_files(folder: Path) -> list[Path]:
    """List the segments, snapshots and pages in a journal's folder."""
    return files_in(folder, _OWN_FILE)
