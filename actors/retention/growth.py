"""Estimates a data directory's size, its growth, and when its disk will be full. It only reads, and samples large folders.

A store's growth rate comes from its files of the last week. Journals and agents' own files are rewritten, so their rate is the
average over the data directory's lifetime. A store with a retention time stops growing once it holds that many days of data.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass

from aip.errors import AIPError
from aip.storage import stores
from aip.storage.settings import Home
from aip.storage.settings.retention import RetentionSettings, load
from aip.storage.stores.store import ITSELF, Copy, Encryption, Store

DAY_S = 86_400.0
RECENT_DAYS = 7.0
SAMPLE_MAX = 2_000  # The approximate number of entries sampled in each store.
BLOCK_BYTES = 512  # The unit of `st_blocks`, see stat(2).


@dataclass(frozen=True, slots=True)
class Part:
    name: str  # The name of the store.
    size_bytes: int
    bytes_a_day: int
    kept_days: float | None = None

    def grown_bytes(self, days: float) -> float:
        """Return the expected growth in bytes over `days` days."""
        if self.kept_days is None:
            return self.bytes_a_day * days
        return min(self.bytes_a_day * days, max(0.0, self.bytes_a_day * self.kept_days - self.size_bytes))


def measure(home: Home, now_s: float) -> tuple[Part, ...]:
    """Measure the stores that are not empty, and return them with the fastest growing first."""
    wanted = RetentionSettings()
    with suppress(AIPError):  # With an invalid aip.yaml, retention removes nothing.
        wanted = load(home)
    folders = {store: str(store.at(home)) for store in stores.ALL if _can_grow(store)}
    apart = frozenset(folders.values())  # Sampling skips these, so a nested store is not counted twice.
    samples = {store: list(_files(folder, apart, SAMPLE_MAX)) for store, folder in folders.items()}
    oldest_s = min((at_s for files in samples.values() for at_s, _ in files), default=now_s)
    age_days = max(1.0, (now_s - oldest_s) / DAY_S)
    parts = []
    for store, files in samples.items():
        days = age_days if _is_rewritten(store) else min(age_days, RECENT_DAYS)
        recent_bytes = sum(size for at_s, size in files if at_s >= now_s - days * DAY_S - 1)
        if size_bytes := round(sum(size for _, size in files)):
            parts.append(Part(store.name, size_bytes, round(recent_bytes / days), wanted.days_of(store)))
    return tuple(sorted(parts, key=lambda part: -part.bytes_a_day))


def _can_grow(store: Store) -> bool:
    """Return whether to measure `store`: it has its own folder, and is not the fixed-size file that reserves disk space."""
    return store.files[0].names != ITSELF and store.relative() not in ("state", stores.RESERVE.path)


def _is_rewritten(store: Store) -> bool:
    first = store.files[0]
    return first.copy is Copy.IN_PLACE or (
        first.encryption is Encryption.JOURNAL and not store.retention.settings
    )


def _files(
    folder: str, apart: frozenset[str], most: int, weight: float = 1.0
) -> Iterator[tuple[float, float]]:
    """Yield (modification time, disk usage) for a sample of about `most` entries under `folder`, skipping paths in `apart`.

    Each size is scaled up to stand for the entries that were not sampled.
    """
    try:
        names = sorted(name for name in os.listdir(folder) if f"{folder}/{name}" not in apart)
    except OSError:
        return
    step = -(-len(names) // max(most, 50)) or 1
    sample = names[step // 2 :: step]
    for name in sample:
        with suppress(FileNotFoundError):
            path, share = f"{folder}/{name}", weight * len(names) / len(sample)
            status = os.lstat(path)
            yield status.st_mtime, status.st_blocks * BLOCK_BYTES * share
            if os.path.isdir(path) and not os.path.islink(path):
                yield from _files(path, apart, most // len(sample), share)


def days_until_full(parts: Sequence[Part], free_bytes: int, days_max: int = 3_660) -> int | None:
    """Return the number of whole days until the disk is full at these rates, or None if it exceeds `days_max`."""
    return next(
        (days for days in range(days_max) if sum(part.grown_bytes(days + 1) for part in parts) >= free_bytes),
        None,
    )
