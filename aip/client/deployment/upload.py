"""Plans that arrive at a gateway with their code in a zip file. The same upload is unpacked once, while its bundle is kept."""

from __future__ import annotations

import hashlib
from pathlib import Path

from ...base.system.sized_cache import SizedCache
from ...compute.bundle import pack, renewed, unpack
from ...orchestration.parse import parse

CACHED_BYTES_MAX = 1 << 20
ENTRY_BYTES = 1_024

# By store, file name and the digests of plan and archive: the bundle's digest, and whether it has code.
_stored: SizedCache[tuple[Path, str, bytes, bytes], tuple[str, bool]] = SizedCache(CACHED_BYTES_MAX)


class Upload:
    """An upload on its way through an empty folder into the store of bundles. Raises `InvalidPayload`."""

    def __init__(self, plan: bytes, file: str, archive: bytes, folder: Path, store: Path) -> None:
        self._plan, self._file, self._folder, self._store = plan, file, folder, store
        self._key = store, file, hashlib.sha256(plan).digest(), hashlib.sha256(archive).digest()
        known = _stored.get(self._key)
        if known is None or not renewed(store / known[0]):
            known = "", bool(archive) and unpack(archive, folder)
            (folder / file).write_bytes(plan)
        self._digest, self.has_code = known

    def bundle(self) -> tuple[str, Path]:
        """Digest and place of its bundle."""
        if not self._digest:
            plan = parse(self._plan, self._file)
            self._digest, _ = pack(self._folder, self._store, is_upload=True)
            # The plans that its tasks and schedules run are read from the folder, each time.
            if not (
                plan.schedules
                or plan.triggers
                or any(one.plan for one in {**plan.tasks, **plan.closing}.values())
            ):
                _stored.put(self._key, (self._digest, self.has_code), ENTRY_BYTES)
        return self._digest, self._store / self._digest
