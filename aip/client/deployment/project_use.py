"""The use of a project's quota, as its files show it."""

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

FILES_PER_S = 600  # Measured at most, on average: a few percent of a core.


def use_of(home: Home, tenant: str, now: float) -> Use:
    """The use of a project by its runs and calls. Agents outside of runs are known to a running platform only."""
    usage, ledger = tally_of(home, tenant), stored_ledger(home)
    usage.of_today = ledger.of_run
    use = usage.use(now, called_usd_micro=sum(ledger.of_calls(project_account(tenant), now)))
    return msgspec.structs.replace(use, stored_bytes=stored_by(home, tenant))


class StoredBytes:
    """The stored bytes of projects, for a process that asks at each request.

    Each memory has a folder, and each conversation may have a memory: the size of a store with many is used again for a while.
    """

    def __init__(self, home: Home, clock: Callable[[], float] = time.monotonic) -> None:
        self._home = home
        self._clock = clock
        self._remembered: dict[Path, tuple[float, int]] = {}  # By folder: until when, and the bytes.

    def of(self, tenant: str) -> int:
        """The size of all files of the project's runs, and of its folders in other stores."""
        folders = (one.at(self._home, tenant) for one in stores.ALL if one.quota is Quota.FOLDER)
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
    """The size of all files of the project's runs, and of its folders in other stores."""
    return StoredBytes(home).of(tenant)


def stored_bytes(home: Home, run: str) -> int:
    """The size of a run's files and of the results that it refers to, even if another run does so too."""
    store = ArtifactStore(home.artifacts)
    return size_of(folder(home, run)) + sum(map(store.size_of, store.held_by(run)))
