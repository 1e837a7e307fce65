"""Keeps the catalog of runs (`aip/orchestration/stored_runs/catalog.py`) in step with their files.

    situation                         what happens
    when a run starts or resumes      the catalog lists it as open, before its process starts
    when a run ends                   the catalog records its outcome; then the orchestrator's journal drops its idempotency key
    after a crash                     the open runs are checked again
    if the catalog is missing         it is rebuilt in the background, while submissions with an idempotency key wait

Losing the catalog loses no idempotency key. Each key is also in the orchestrator's journal, or in the specification file of a
started run.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import re
import shutil
import sqlite3
import time
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import msgspec

from aip.base.ids import KEY
from aip.errors import AIPError, NotFound, PlatformUnavailable
from aip.orchestration.artifact import ArtifactStore
from aip.orchestration.machine.run_lifecycle import ENDED
from aip.orchestration.stored_runs import USD, has_begun, stored_run
from aip.orchestration.stored_runs.catalog import CatalogState, CatalogWriter, Entry
from aip.results.runs import RunView
from aip.runtime.batcher import Batcher
from aip.runtime.journal.log import DiskFull
from aip.storage.settings import Home

from ..records.declarations import Declarations, Kind
from ..records.pool import PoolSpec
from ..records.run_spec import RunSpec, folder, read_spec, write_spec

T = TypeVar("T")

BATCH_RUNS = 200  # The maximum number of runs per transaction and per journal record.
# How long a submission waits for a catalog rebuild. This is below the client's timeout.
BUILT_WITHIN_S = 60.0
DAY_S = 86_400.0
# These errors indicate damaged files. Others, such as too many open files, do not mean that the run is damaged.
UNREADABLE = (
    AIPError,
    FileNotFoundError,
    NotADirectoryError,
    IsADirectoryError,
    PermissionError,
    ValueError,
    KeyError,
    TypeError,
)

_DIGEST = re.compile(rb"[0-9a-f]{64}")


class CatalogKeeper:
    def __init__(self, home: Home, declarations: Declarations, write: Callable[[int, bytes], None]) -> None:
        """Create this before the orchestrator journals its own start, while `declarations.term` is still its predecessor's.

        `write` journals a record and applies it to `declarations`.
        """
        self._home = home
        self._declarations = declarations
        self._write = write
        self._term = declarations.term + 1
        self.catalog = CatalogWriter(home, declarations.term)
        # This lock is held from reading a run's files until its entry is written, and while the files are deleted.
        self.entering = asyncio.Lock()
        self._catching_up = asyncio.Lock()
        self._built = asyncio.Event()
        self._is_first_look = True
        # Runs that start or end at the same time share a transaction.
        self._new: Batcher[RunSpec, None] = Batcher(partial(self.call, self._store_new), lambda spec: 0)
        self._changed: Batcher[str, None] = Batcher(self._file_changed)
        # Check all active runs: the previous orchestrator may have died before adding them to the catalog.
        self._missed = set(declarations.active)
        if self.catalog.noted("progress") != CatalogState.BUILDING:
            self._built.set()

    async def call(self, work: Callable[..., T], *arguments: Any) -> T:
        """Call `work`, a catalog operation, in a thread. Raises `DiskFull` and `PlatformUnavailable`.

        If the catalog turns out to be damaged, it is emptied so that it can be rebuilt.
        """
        try:
            return await asyncio.to_thread(work, *arguments)
        except sqlite3.DatabaseError as error:
            code = getattr(error, "sqlite_errorcode", 0) & 0xFF
            if code == sqlite3.SQLITE_FULL:
                raise DiskFull("the disk has no room for the catalog of runs") from None
            if code in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB):
                self._built.clear()
                await asyncio.to_thread(self.catalog.reset, self._term)
            raise PlatformUnavailable(
                f"a query of the catalog of runs failed: {error}", hint="try again"
            ) from None

    async def store(self, spec: RunSpec) -> None:
        """Write the specification of a run that is accepted, updated or given new code."""
        if folder(self._home, spec.run).exists():
            await asyncio.to_thread(write_spec, self._home, spec)
        else:
            await self._new.submit(spec)

    def _store_new(self, specs: list[RunSpec]) -> list[None]:
        """Create a folder, a catalog entry and a specification file for each new run. On failure, remove all the new folders."""
        created: list[Path] = []
        try:
            with self.catalog.changing_folder():
                for spec in specs:
                    folder(self._home, spec.run).mkdir(mode=0o700, parents=True)
                    created.append(folder(self._home, spec.run))
                self.catalog.enter(_open_entry(spec.run, spec) for spec in specs)
            write_spec(self._home, *specs)
        except BaseException:
            for place in created:
                shutil.rmtree(place, ignore_errors=True)
            raise
        return [None] * len(specs)

    async def changed(self, run: str) -> None:
        """Update the entry of a run that has resumed, ended or been passivated. If that fails, `catch_up` retries it."""
        await self._changed.submit(run)

    async def _file_changed(self, runs: list[str]) -> list[None]:
        try:
            await self.file(runs)
        except AIPError, OSError:
            self._missed.update(runs)
        return [None] * len(runs)

    async def file(self, runs: Sequence[str]) -> None:
        """Update these runs' catalog entries from their files. Active runs are recorded as open."""
        for start in range(0, len(runs), BATCH_RUNS):
            async with self.entering:
                batch = runs[start : start + BATCH_RUNS]
                active = {run for run in batch if run in self._declarations.active}
                entries = await self.call(self._file, batch, active)
                keys = self._declarations.keys
                if filed := [
                    entry.key for entry in entries if entry.state and keys.get(entry.key) == entry.run
                ]:
                    self._write(Kind.KEYS_FILED, msgspec.msgpack.encode(filed))

    def _file(self, runs: Sequence[str], active: set[str]) -> list[Entry]:
        existing = [run for run in runs if os.path.lexists(folder(self._home, run))]
        entries = [entry_of(self._home, run, is_active=run in active) for run in existing]
        self.catalog.enter(entries)
        return entries

    async def catch_up(self) -> bool:
        """Bring the catalog up to date with the runs' files.

        Return True if the catalog was so outdated that all run folders had to be listed.
        """
        async with self._catching_up:
            is_listed = not await self.call(self.catalog.is_current)
            if is_listed:
                missing, gone = await self.call(self.catalog.differences)
                await self.call(self.catalog.forget, gone, today_s(time.time()))
                await self.file(missing)
                await self.call(lambda: self.catalog.note(progress=CatalogState.WHOLE))
                self._built.set()
            missed = set(self._missed)
            await self.file([*missed, *(await self.call(self._ended_unseen) if self._is_first_look else ())])
            self._missed -= missed
            self._is_first_look = False
            return is_listed

    def _ended_unseen(self) -> list[str]:
        """Return the ended runs that the catalog still lists as open. The previous orchestrator did not record their end."""
        idle = (run for run in self.catalog.open_runs() if run not in self._declarations.active)
        return [run for run in idle if end_of(self._home, run) is not None]

    async def run_with_key(self, key: str) -> str:
        """Return the run with this idempotency key, or "" if there is none. Raises `PlatformUnavailable`."""
        if (run := self._declarations.keys.get(key)) or not self._declarations.has_filed_keys:
            return run or ""
        try:
            await asyncio.wait_for(self._built.wait(), BUILT_WITHIN_S)
        except TimeoutError:
            raise PlatformUnavailable(
                "the idempotency keys of ended runs are still being read",
                hint="submit again with the same key",
            ) from None
        return await self.call(self.catalog.with_key, key)


def today_s(now: float) -> float:
    """Return the start of the current quota day (midnight UTC)."""
    return now - now % DAY_S


def end_of(home: Home, run: str) -> RunView | None:
    """Return the stored summary of an ended run, or None if the run has not ended or cannot be read."""
    try:
        view = stored_run(home, run)
        return view if view["state"] in ENDED and view["finished_at_s"] else None
    except UNREADABLE:
        return None


def entry_of(home: Home, run: str, *, is_active: bool) -> Entry:
    """Build a run's catalog entry from its files. An unreadable run counts as open, so that retention never removes it."""
    try:
        spec = read_spec(home, run)
    except UNREADABLE:
        return Entry(run)
    # A crash may leave the specification of a run that never began. Such a run must not claim its idempotency key.
    entry = _open_entry(run, spec)._replace(key=spec.idempotency_key if has_begun(home, run) else "")
    if is_active or not KEY.match(run) or (view := end_of(home, run)) is None:
        return entry
    store = ArtifactStore(home.artifacts)
    held = store.held_by(run)
    return entry._replace(
        plan=entry.plan or view.get("plan", ""),
        state=view["state"],
        ended_s=view["finished_at_s"],
        size_bytes=size_of(folder(home, run)) + sum(map(store.size_of, held)),
        usd_micro=int(view.get("spend", {}).get("spent", {}).get(USD, 0)),
        uses={*held, *code_of(spec)},
        released=store.dropped_by(run),
        person=view.get("submitted_by", ""),
        accepted_s=view.get("accepted_at_s"),
    )


def _open_entry(run: str, spec: RunSpec) -> Entry:
    parent = spec.submitted_by.removeprefix("run/") if spec.submitted_by.startswith("run/") else ""
    return Entry(run, spec.project, spec.plan, parent)


def code_of(spec: RunSpec, watched_since_s: float = math.inf) -> Iterator[str]:
    """Yield the types and bundle digests that a run uses, including those of its sub-plans and old releases.

    A service that was updated after `watched_since_s` may still be rolled back, so its previous version counts as used too.
    """
    for pool in (
        *(use.spec for use in spec.pools),
        *(pool for old in spec.old_releases for pool in old.pools),
    ):
        yield from pool.types
        yield from bundles_of(pool)
    for inner in spec.plans.values():
        yield from code_of(inner)
    if spec.on_trial is not None and (spec.on_trial.failing or spec.on_trial.since_s >= watched_since_s):
        yield from code_of(spec.on_trial.before)


def code_of_run(home: Home, run: str, watched_since_s: float = math.inf) -> Iterator[str]:
    """Yield the agent types and code digests that the stored `run` uses, or nothing if the run does not exist.

    `watched_since_s` is passed to `code_of`. Raises `Corrupt`.
    """
    with contextlib.suppress(NotFound, NotADirectoryError):
        yield from code_of(read_spec(home, run), watched_since_s)


def bundles_of(pool: PoolSpec) -> set[str]:
    """Return the digests of the code bundles that a pool may use.

    Sandboxes and tool servers name bundles in their configs, so every string that looks like a digest counts.
    """
    texts = msgspec.json.encode((pool.code_root, pool.configs))
    return {digest.decode() for digest in _DIGEST.findall(texts)}


def size_of(place: Path) -> int:
    """Return the total size of the files under a folder, skipping files that vanish meanwhile."""
    total = 0
    for inside, _, names in os.walk(place):
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                total += os.lstat(f"{inside}/{name}").st_size
    return total
