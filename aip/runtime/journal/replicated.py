"""Replicated journals (`aip/consensus`): a record becomes durable once a majority of the replicas has it.

The replicator reads the appended bytes from the files, so a writer appends as usual and then waits for the replicator. Without
a majority, `durable` waits as it does for a slow disk, and returns when the majority is back. Raising an error instead would
leave work half done, since the record is already written. Only the client's *request* times out (`within_patience`), with an
unknown outcome.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Awaitable, Callable
from concurrent.futures import Executor
from contextvars import ContextVar

from ...errors import NoMajority
from ..batcher import Batcher
from .disk import DiskStorage
from .log import GroupCommit, Journal, Storage
from .records import FIRST, Form

PATIENCE_S = 10.0  # Long enough for several elections, and shorter than callers' timeouts.
TOUCH_EVERY_S = 10.0

_overdue: ContextVar[asyncio.Future[None] | None] = ContextVar("overdue", default=None)


class Replicas:
    """Lets one process's writers wait for replication. `flush` must return once a majority has all earlier writes."""

    needs_disk = True  # With a database the local disk is only a cache, so no writer waits for it.
    confirmed_at_s = -math.inf  # When `majority` has last returned, by `time.monotonic`.

    def __init__(self, flush: Callable[[], Awaitable[None]]) -> None:
        self._loop = asyncio.get_running_loop()

        async def flush_for(waiting: list[None]) -> list[None]:
            await flush()
            return waiting

        self._flushes: Batcher[None, None] = Batcher(flush_for, lambda _: 0)

    def flushed(self) -> asyncio.Future[None]:
        return self._flushes.submit(None)

    async def majority(self, meanwhile: Awaitable[None] | None = None) -> None:
        """Wait, with no time limit, until a majority of replicas has all writes. Await `meanwhile` during that wait.

        Concurrent callers share one flush.
        """
        overdue, flushed = _overdue.get(), self.flushed()
        timer = None if overdue is None else self._loop.call_later(PATIENCE_S, overdue.cancel)
        try:
            if meanwhile is not None:
                await meanwhile
            await flushed
            self.confirmed_at_s = time.monotonic()
        finally:
            flushed.cancel()
            if timer is not None:
                timer.cancel()

    def majority_from_thread(self) -> None:
        """Wait for a majority from a thread other than the event loop's. Raise `NoMajority` after `PATIENCE_S`."""
        waiting = asyncio.run_coroutine_threadsafe(self.majority(), self._loop)
        try:
            waiting.result(PATIENCE_S)
        except TimeoutError:
            waiting.cancel()
            raise no_majority() from None


def no_majority() -> NoMajority:
    return NoMajority(
        f"no majority of the replicas has confirmed this within {PATIENCE_S:g} s; it may still happen"
    )


async def within_patience(handle: Callable[[bytes], Awaitable[bytes]], request: bytes) -> bytes:
    """Handle a request. Raise `NoMajority` once it has waited `PATIENCE_S` for a majority; its handler keeps running."""
    overdue: asyncio.Future[None] = asyncio.get_running_loop().create_future()
    before = _overdue.set(overdue)
    work = asyncio.ensure_future(handle(request))
    _overdue.reset(before)
    try:
        await asyncio.wait((work, overdue), return_when=asyncio.FIRST_COMPLETED)
    except asyncio.CancelledError:
        work.cancel()
        raise
    if not work.done():
        raise no_majority()
    return work.result()


class ReplicatedJournal(Journal):
    def __init__(self, storage: Storage, replicas: Replicas, name: str = "", form: Form = FIRST) -> None:
        self.replicas = replicas
        self._touched_at = -math.inf
        self._touch(storage)
        super().__init__(storage, name=name, form=form)

    def check(self) -> None:
        super().check()
        self._touch(self._storage)

    def _touch(self, storage: Storage) -> None:
        """Update the folder's modification time, so that the replicator resumes watching an idle folder
        (`consensus/watcher.py`).
        """
        if isinstance(storage, DiskStorage) and abs(time.time() - self._touched_at) > TOUCH_EVERY_S:
            self._touched_at = time.time()
            storage.touch()


class MajorityCommit(GroupCommit):
    """Waits for the local disk and for a majority, at the same time."""

    def __init__(self, journal: ReplicatedJournal, executor: Executor) -> None:
        super().__init__(journal, executor)
        self._replicas = journal.replicas
        self.replicated_index = 0

    async def durable(self, index: int | None = None) -> None:
        index = self._journal.last_index if index is None else index
        if index > self.replicated_index:
            await self._replicas.majority(self.synced(index) if self._replicas.needs_disk else None)
            self.replicated_index = max(self.replicated_index, index)


_replicas: list[Replicas] = []  # Holds this process's `Replicas`, if it has any.


def use_replicas(replicas: Replicas | None) -> None:
    """Replicate all journals that this process opens from now on."""
    _replicas[:] = [] if replicas is None else [replicas]


def open_journal(storage: Storage, name: str = "", form: Form = FIRST) -> Journal:
    """Open the journal of a folder, replicated if this process's platform has replicas."""
    if _replicas:
        return ReplicatedJournal(storage, _replicas[0], name, form)
    return Journal(storage, name=name, form=form)


def commit_of(journal: Journal, executor: Executor, *, may_block: bool = False) -> GroupCommit:
    """Return a `GroupCommit` for a journal.

    A replicated journal ignores `may_block`. Its event loop must stay free, so that the replicas can write during the local
    fsync.
    """
    if isinstance(journal, ReplicatedJournal):
        return MajorityCommit(journal, executor)
    return GroupCommit(journal, executor, may_block=may_block)


def wait_for_majority() -> None:
    """Block this thread until a majority of replicas, if there are any, has all writes. Raise `NoMajority` on timeout."""
    for replicas in _replicas:
        replicas.majority_from_thread()
