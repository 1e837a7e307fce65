"""Stores a plan and its zipped code, uploaded to a gateway, as a code bundle.

An identical upload reuses the stored bundle, unless the bundle has been deleted.
"""

from __future__ import annotations

import hashlib
from pathlib import Path

from ...base.system.sized_cache import SizedCache
from ...compute.bundle import pack, renewed, unpack
from ...orchestration.parse import parse

CACHED_BYTES_MAX = 1 << 20
ENTRY_BYTES = 1_024

# Maps (bundle folder, plan file name, plan digest, zip digest) to (bundle digest, whether the bundle contains code).
_stored: SizedCache[tuple[Path, str, bytes, bytes], tuple[str, bool]] = SizedCache(CACHED_BYTES_MAX)


class Upload:
    """An uploaded plan with its zipped code, to be unpacked and stored. The constructor raises `InvalidPayload` for a bad zip."""

    def __init__(self, plan: bytes, file: str, archive: bytes, folder: Path, store: Path) -> None:
        self._plan, self._file, self._folder, self._store = plan, file, folder, store
        self._key = store, file, hashlib.sha256(plan).digest(), hashlib.sha256(archive).digest()
        cached = _stored.get(self._key)
        if cached is None or not renewed(store / cached[0]):
            cached = "", bool(archive) and unpack(archive, folder)
            (folder / file).write_bytes(plan)
        self._digest, self.has_code = cached

    def bundle(self) -> tuple[str, Path]:
        """Store the upload as a bundle if necessary, and return the bundle's digest and path."""
        if not self._digest:
            plan = parse(self._plan, self._file)
            self._digest, _ = pack(self._folder, self._store, is_upload=True)
            # Do not cache a plan with sub-plans, schedules or triggers: the plans that it runs are read from the folder each
            # time.
            if not (
                plan.schedules
                or plan.triggers
                or any(task.plan for task in {**plan.tasks, **plan.closing}.values())
            ):
                _stored.put(self._key, (self._digest, self.has_code), ENTRY_BYTES)
        return self._digest, self._store / self._digest
