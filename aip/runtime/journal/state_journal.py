"""Keeps a state machine in a journal: replays it, appends to it, syncs what gathered, and shortens it by snapshots.

    journal = StateJournal(DiskStorage(folder, holder), table)     the table as it was when the last process ended
    journal.append((SAVED, payload)); table.save(…)                survives kill -9
    await journal.durable()                                        survives a power cut; with replicas, the loss of the disk

Change the state right after `append`, before anything is awaited: a snapshot is taken between two turns of the event loop and
stands for all records up to then.

What it guarantees, beside the journal's own promises (`log.py`)
  - Every fsync and every write of a snapshot runs in an executor; the event loop waits only when a segment is full, or
    where it `may_block` and the disk is fast (`GroupCommit`).
  - A record that nobody waits for is durable `SYNC_EVERY_S` and one fsync later at most. One that `can_wait` shares
    the fsync of a later record, and gets its own after `SYNC_LATE_S`.
  - A snapshot is taken after `snapshot_records` records or `SNAPSHOT_BYTES`, whichever comes first, where the disk has room for
    it. That bounds the folder, and what a start replays. It waits for half as many bytes as the last one had, so a state that
    grows large does not spend its time on snapshots.
  - A snapshot leaves older files in place. After `purge` the folder has no byte that the state has dropped. With
    `keep_purging` that happens `FIRST_PURGE_S` after a start and every `PURGE_EVERY_S`, however few records come.

A journal without a state takes no snapshots and keeps every record: that of a run with tasks, whose history people read.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, ThreadPoolExecutor
from functools import partial
from typing import Any, NoReturn, Protocol, runtime_checkable

from .log import DiskFull, Journal, Storage
from .pages import Pages
from .records import FIRST, Form, Record
from .replicated import commit_of, open_journal

SNAPSHOT_RECORDS = 10_000
SNAPSHOT_BYTES = 16 * 2**20  # A folder has up to three times as many bytes of records.
SYNC_EVERY_S = 0.05
SYNC_LATE_S = 1.0
FIRST_PURGE_S = 60.0  # The last process may have ended before its purge. A start has more urgent work.
PURGE_EVERY_S = 86_400.0  # The event loop waits while the whole state is written.
PURGE_AGAIN_S = 60.0  # After a full disk.


class JournaledState(Protocol):
    """State that follows from the records of a journal alone."""

    def restore(self, snapshot: bytes) -> None:
        """Take over what `snapshot` returned. Called first, on a new state."""

    def apply(self, record: Record) -> None: ...

    def snapshot(self) -> bytes: ...


@runtime_checkable
class PagedState(JournaledState, Protocol):
    """State of which a part stays on disk (`pages.py`)."""

    pages: Pages | None  # Set before `restore`.

    def waiting_bytes(self) -> int:
        """The memory and disk that `page_out` would free, roughly. They count like bytes of records."""

    def page_out(self) -> None:
        """Move to new pages what need not be in memory. Called right before `snapshot`."""

    def named_pages(self) -> frozenset[int]: ...


def replay(journal: Journal, state: JournaledState) -> tuple[int, int]:
    """Bring a new state to the end of the journal. Returns the bytes of its snapshot, and those of the records behind it."""
    snapshot_bytes = behind_bytes = 0
    if isinstance(state, PagedState):
        state.pages = Pages(journal)
    if (snapshot := journal.newest_snapshot()) is not None:
        state.restore(snapshot.state)
        snapshot_bytes = len(snapshot.state)
    if isinstance(state, PagedState) and state.pages is not None:
        state.pages.named = state.named_pages()
    for record in journal.replay():
        state.apply(record)
        behind_bytes += len(record.payload)
    return snapshot_bytes, behind_bytes


class StateJournal:
    """Belongs to one event loop, and is its folder's one writer."""

    def __init__(
        self,
        storage: Storage,
        state: JournaledState | None = None,
        *,
        form: Form = FIRST,
        snapshot_records: int = SNAPSHOT_RECORDS,
        executor: Executor | None = None,
        start_task: Callable[[Coroutine[Any, Any, None]], object] = asyncio.ensure_future,
        may_block: bool = False,
        takes_snapshots: bool = True,
    ) -> None:
        """`start_task` runs what syncs in the background, so that the owner learns of a disk that failed.

        Without `takes_snapshots` the owner shortens the journal itself, by `compact`.
        """
        self._takes_snapshots = takes_snapshots
        self.journal = open_journal(storage, form=form)
        self._state = state
        self._paged = state if isinstance(state, PagedState) else None
        self._snapshot_records = snapshot_records
        # Two threads: nobody who waits for an fsync waits for a snapshot.
        self._executor = executor or ThreadPoolExecutor(2, thread_name_prefix="journal")
        self._commit = commit_of(self.journal, self._executor, may_block=may_block)
        self._start_task = start_task
        self._is_syncing = self._syncs_late = False
        self._due_index = 0  # Of the last record that is to be synced soon.
        self._purged_index = 0
        self._is_taking_snapshot = asyncio.Lock()
        self._snapshot_bytes = self._behind_bytes = 0  # Of the newest snapshot, and of the records behind it.
        if state is not None:
            self._snapshot_bytes, self._behind_bytes = replay(self.journal, state)
        self._snapshot_at = self.journal.snapshot_index + snapshot_records
        self._snapshot_at_bytes = SNAPSHOT_BYTES

    @property
    def syncs(self) -> int:
        """fsyncs so far, to see how many records share one."""
        return self._commit.syncs

    def append(self, *records: tuple[int, bytes], can_wait: bool = False) -> None:
        """Write records of (kind, payload) at once: all, or an error and none.

        Records `can_wait` for their sync if a power cut that takes them undoes no finished work.
        """
        if not records:
            return
        self.journal.append_many(records)
        self._behind_bytes += sum([len(payload) for _, payload in records])
        if not can_wait:
            self._sync_soon()
        elif not self._syncs_late:
            self._syncs_late = True
            self._start_task(self._sync_late())

    def _sync_soon(self) -> None:
        self._due_index = self.journal.last_index
        if not self._is_syncing:
            self._is_syncing = True
            self._start_task(self._sync_behind())

    async def _sync_late(self) -> None:
        await asyncio.sleep(SYNC_LATE_S)
        self._syncs_late = False
        self._sync_soon()

    async def durable(self) -> None:
        """Return when all that was appended survives a power cut. Callers that wait together share one fsync."""
        await self._commit.durable()

    async def keep_up(self) -> None:
        """Wait while a snapshot is being written and the next is due: changed pages must not gather faster than they leave."""
        if self._is_taking_snapshot.locked() and self._waiting_bytes() >= SNAPSHOT_BYTES:
            async with self._is_taking_snapshot:
                pass

    async def synced(self) -> None:
        """Return when the local disk has all that was appended, without waiting for replicas."""
        await self._commit.synced()

    async def _sync_behind(self) -> None:
        """Sync and shorten the journal until nothing new has come."""
        try:
            while self.journal.durable_index < self._due_index:
                # Not at once: whoever waits for the next record would also wait for this fsync.
                await asyncio.sleep(SYNC_EVERY_S)
                await self._commit.synced()
                if self._state is not None and self._takes_snapshots and self._is_snapshot_due():
                    await self._take_snapshot(self._state)
        finally:
            self._is_syncing = False

    def _waiting_bytes(self) -> int:
        return self._behind_bytes + (0 if self._paged is None else self._paged.waiting_bytes())

    def _is_snapshot_due(self) -> bool:
        waiting_bytes = self._waiting_bytes()
        is_long = self.journal.last_index >= self._snapshot_at or waiting_bytes >= self._snapshot_at_bytes
        return is_long and 2 * waiting_bytes >= self._snapshot_bytes

    def _prepare(
        self, state: JournaledState, write: Callable[[bytes], None], *, is_alone: bool
    ) -> tuple[Callable[[], None], int]:
        """A call that stores the state of this moment with `write`, and the bytes of its snapshot."""
        paged = self._paged
        if paged is None or paged.pages is None:
            data = state.snapshot()
            return partial(write, data), len(data)
        paged.page_out()
        data = state.snapshot()
        return paged.pages.storing(paged.named_pages(), partial(write, data), is_alone=is_alone), len(data)

    async def _take_snapshot(self, state: JournaledState) -> None:
        async with self._is_taking_snapshot:
            at = self.journal.position
            if self._paged is not None and at.index == self.journal.snapshot_index:
                return  # It would replace the newest one, and the one before would lose its pages.
            store, size_bytes = self._prepare(
                state, lambda data: self.journal.snapshot(data, at), is_alone=False
            )
            covered_bytes, self._behind_bytes = self._behind_bytes, 0
            loop = asyncio.get_running_loop()
            try:
                await loop.run_in_executor(self._executor, store)
            except DiskFull:  # The records are all there. It is tried again when there are a tenth more.
                self._snapshot_at = at.index + self._snapshot_records // 10
                self._behind_bytes += covered_bytes
                self._snapshot_at_bytes = self._waiting_bytes() + SNAPSHOT_BYTES // 10
            else:
                self._snapshot_at = at.index + self._snapshot_records
                self._snapshot_bytes, self._snapshot_at_bytes = size_bytes, SNAPSHOT_BYTES

    async def compact(self) -> None:
        """Keep the present state alone, durably: what it has erased is gone from the folder. Raises `DiskFull`."""
        assert self._state is not None
        async with self._is_taking_snapshot:
            store, size_bytes = self._prepare(self._state, self.journal.compact, is_alone=True)
            store()
            self._snapshot_at = self.journal.last_index + self._snapshot_records
            self._snapshot_bytes, self._behind_bytes, self._snapshot_at_bytes = size_bytes, 0, SNAPSHOT_BYTES

    async def purge(self) -> None:
        """Compact the journal if it has new records, until no page has dropped bytes either. Raises `DiskFull`."""
        if (index := self.journal.last_index) == self._purged_index:
            return
        await self.compact()
        # One compaction rewrites a limited number of pages. A damaged page stays, and ends the loop.
        before_bytes = math.inf
        while 0 < (waiting_bytes := self._waiting_bytes()) < before_bytes:
            before_bytes = waiting_bytes
            await asyncio.sleep(0)
            await self.compact()
        self._purged_index = index

    async def keep_purging(self) -> NoReturn:
        """Purge the journal at its stated times. The owner runs this as a task."""
        pause_s = FIRST_PURGE_S
        while True:
            await asyncio.sleep(pause_s)
            try:
                await self.purge()
                pause_s = PURGE_EVERY_S
            except DiskFull:
                pause_s = PURGE_AGAIN_S

    async def close(self, *, snapshot: bool = False) -> None:
        """Sync, and let go of the folder. With a `snapshot` the next start replays nothing."""
        try:
            await self._commit.synced()
            if snapshot and self._state is not None:
                await self._take_snapshot(self._state)
        finally:
            async with self._is_taking_snapshot:
                self.journal.close()
