"""Computes a project's quota usage from its files."""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path

import msgspec

from aip.actors.records.run_spec import folder
from aip.actors.records.stored_ledger import stored_ledger
from aip.actors.root.project_quotas import runs_of, tally_of

from ...base.ids import project_account
from ...governance.projects import Use
from ...memory.store import size_of
from ...orchestration.artifact import ArtifactStore
from ...orchestration.stored_runs.catalog import reading
from ...storage import stores
from ...storage.settings import Home
from ...storage.stores.store import Quota

# The maximum average number of files measured per second. This rate costs a few percent of a core.
FILES_PER_S = 600


def use_of(home: Home, tenant: str, now: float) -> Use:
    """Return a project's quota usage, computed from the stored files of its runs and calls.

    Long-lived agents, which belong to no run, are not counted. Only a running platform knows how many there are.
    """
    usage, ledger = tally_of(home, tenant), stored_ledger(home)
    usage.of_today = ledger.of_run
    use = usage.use(now, called_usd_micro=sum(ledger.of_calls(project_account(tenant), now)))
    return msgspec.structs.replace(use, stored_bytes=stored_by(home, tenant))


class StoredBytes:
    """Measures how many bytes each project stores. It is fast enough to be called on every request.

    A project's folder can contain very many files: for example, each conversation may have its own memory folder. The size of
    such a large folder is cached for a while.
    """

    def __init__(self, home: Home, clock: Callable[[], float] = time.monotonic) -> None:
        self._home = home
        self._clock = clock
        # Maps a folder to its cache expiry time and its size in bytes.
        self._remembered: dict[Path, tuple[float, int]] = {}

    def of(self, tenant: str) -> int:
        """Return the bytes that a project stores: the files of its runs, plus its other folders, such as memories."""
        folders = (store.at(self._home, tenant) for store in stores.ALL if store.quota is Quota.FOLDER)
        return self._of_runs(tenant) + sum(map(self._of_folder, folders))

    def _of_runs(self, tenant: str) -> int:
        with reading(self._home, exact=False) as catalog:
            runs = runs_of(self._home, tenant) if catalog is None else catalog.open_runs(tenant)
            ended = {} if catalog is None else catalog.totals(tenant)
        return sum(stored_bytes(self._home, run) for run in runs) + sum(size for _, size in ended.values())

    def _of_folder(self, folder: Path) -> int:
        until_s, size_bytes = self._remembered.get(folder, (0.0, 0))
        if (now := self._clock()) >= until_s:
            size_bytes = count = 0
            for place, inner, names in os.walk(folder):
                count += len(inner) + len(names)
                for name in names:
                    with suppress(FileNotFoundError):
                        size_bytes += os.lstat(f"{place}/{name}").st_size
            self._remembered[folder] = now + count // FILES_PER_S, size_bytes
        return size_bytes


def stored_by(home: Home, tenant: str) -> int:
    """Return the bytes that a project stores: the files of its runs, plus its other folders, such as memories."""
    return StoredBytes(home).of(tenant)


def stored_bytes(home: Home, run: str) -> int:
    """Return the size of a run's files and of the results that it refers to, including results shared with other runs."""
    store = ArtifactStore(home.artifacts)
    return size_of(folder(home, run)) + sum(map(store.size_of, store.held_by(run)))
