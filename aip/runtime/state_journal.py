"""Keeps a state machine in a journal: replays it, appends to it, syncs what gathered, and shortens it by snapshots.

    journal = StateJournal(DiskStorage(folder, holder), table)     the table as it was when the last process ended
    journal.append((SAVED, payload)); table.save(…)                survives kill -9
    await journal.durable()                                        survives a power cut; with replicas, the loss of the disk

Change the state right after `append`, before anything is awaited: a snapshot is taken between two turns of the event loop and
stands for all records up to then.

What it guarantees, beside the journal's own promises (`journal.py`)
  - Every fsync and every write of a snapshot runs in an executor; the event loop waits only when a segment is full, or
    where it `may_block` and the disk is fast (`GroupCommit`).
  - A record that nobody waits for is durable `SYNC_EVERY_S` and one fsync later at most.
  - A start replays at most `snapshot_records` records, or half as many bytes as the snapshot has, and those of the last moment,
    where the disk has room for snapshots. So a state that grows large does not spend its time on snapshots.

A journal without a state takes no snapshots and keeps every record: that of a run with tasks, whose history people read.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import Executor, ThreadPoolExecutor
from typing import Any, Protocol

from .journal import DiskFull, Journal, Storage
from .journal_format import FIRST, Form, Record
from .replicated_journal import commit_of, open_journal

SNAPSHOT_RECORDS = 10_000
SYNC_EVERY_S = 0.05


class JournaledState(Protocol):
    """State that follows from the records of a journal alone."""

    def restore(self, snapshot: bytes) -> None:
        """Take over what `snapshot` returned. Called first, on a new state."""
        ...

    def apply(self, record: Record) -> None: ...

    def snapshot(self) -> bytes: ...


def replay(journal: Journal, state: JournaledState) -> tuple[int, int]:
    """Bring a new state to the end of the journal. Returns the bytes of its snapshot, and those of the records behind it."""
    snapshot_bytes = behind_bytes = 0
    if (snapshot := journal.newest_snapshot()) is not None:
        state.restore(snapshot.state)
        snapshot_bytes = len(snapshot.state)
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
    ) -> None:
        """`start_task` runs what syncs in the background, so that the owner learns of a disk that failed."""
        self.journal = open_journal(storage, form=form)
        self._state = state
        self._snapshot_records = snapshot_records
        # Two threads: nobody who waits for an fsync waits for a snapshot.
        self._executor = executor or ThreadPoolExecutor(2, thread_name_prefix="journal")
        self._commit = commit_of(self.journal, self._executor, may_block=may_block)
        self._start_task = start_task
        self._is_syncing = False
        self._is_taking_snapshot = asyncio.Lock()
        self._snapshot_bytes = self._behind_bytes = 0  # Of the newest snapshot, and of the records behind it.
        if state is not None:
            self._snapshot_bytes, self._behind_bytes = replay(self.journal, state)
        self._snapshot_at = self.journal.snapshot_index + snapshot_records

    @property
    def syncs(self) -> int:
        """fsyncs so far, to see how many records share one."""
        return self._commit.syncs

    def append(self, *records: tuple[int, bytes]) -> None:
        """Write records of (kind, payload) at once: all, or an error and none."""
        if not records:
            return
        self.journal.append_many(records)
        self._behind_bytes += sum([len(payload) for _, payload in records])
        if not self._is_syncing:
            self._is_syncing = True
            self._start_task(self._sync_behind())

    async def durable(self) -> None:
        """Return when all that was appended survives a power cut. Callers that wait together share one fsync."""
        await self._commit.durable()

    async def synced(self) -> None:
        """Return when the local disk has all that was appended, without waiting for replicas."""
        await self._commit.synced()

    async def _sync_behind(self) -> None:
        """Sync and shorten the journal until nothing new has come."""
        try:
            while self.journal.durable_index < self.journal.last_index:
                # Not at once: whoever waits for the next record would also wait for this fsync.
                await asyncio.sleep(SYNC_EVERY_S)
                await self._commit.synced()
                is_due = self.journal.last_index >= self._snapshot_at
                if self._state is not None and is_due and 2 * self._behind_bytes >= self._snapshot_bytes:
                    await self._take_snapshot(self._state)
        finally:
            self._is_syncing = False

    async def _take_snapshot(self, state: JournaledState) -> None:
        async with self._is_taking_snapshot:
            at, data = self.journal.position, state.snapshot()
            covered_bytes, self._behind_bytes = self._behind_bytes, 0
            loop = asyncio.get_running_loop()
            try:
                await loop.run_in_executor(self._executor, self.journal.snapshot, data, at)
            except DiskFull:  # The records are all there. It is tried again when there are a tenth more.
                self._snapshot_at = at.index + self._snapshot_records // 10
                self._behind_bytes += covered_bytes
            else:
                self._snapshot_at = at.index + self._snapshot_records
                self._snapshot_bytes = len(data)

    async def compact(self) -> None:
        """Keep the present state alone, durably: what it has erased is gone from the folder. Raises `DiskFull`."""
        assert self._state is not None
        async with self._is_taking_snapshot:
            data = self._state.snapshot()
            self.journal.compact(data)
            self._snapshot_at = self.journal.last_index + self._snapshot_records
            self._snapshot_bytes, self._behind_bytes = len(data), 0

    async def close(self, *, snapshot: bool = False) -> None:
        """Sync, and let go of the folder. With a `snapshot` the next start replays nothing."""
        await self._commit.synced()
        if snapshot and self._state is not None:
            await self._take_snapshot(self._state)
        async with self._is_taking_snapshot:
            self.journal.close()
