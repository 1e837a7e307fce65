"""Archives old segments of the audit log: they move to the folder `archive` beside it, and an entry says so.

An archived segment is still a part of the log for every reader. The entry (`audit.archived`) is durable before the move, and lets
the log verify when its owner takes these files away, the oldest first: their leaf hashes stay, as after retention.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import takewhile
from pathlib import Path

from ...base.system.private_file import sync_folder
from .compressed import compress
from .segments import (
    DAY_S,
    SealedRange,
    archived_path,
    compressed_path,
    ranges_of,
    sealed_path,
    unarchived_segments,
)

SEGMENTS_AT_ONCE_MAX = 4  # Each takes a second or two if it has to be compressed first.


def due(path: Path, keep_days: float, now: float, signed: int) -> list[SealedRange]:
    """The first segments that are not archived, older than `keep_days`, and under a checkpoint of `signed` entries."""
    ranges = ranges_of(path, unarchived_segments(path))
    return list(takewhile(lambda one: now - one.ended_at >= keep_days * DAY_S and one.end <= signed, ranges))


def summary(path: Path, going: Sequence[SealedRange]) -> dict[str, int]:
    """The number of these segments, of their entries, and of the bytes that they have now."""
    firsts = {one.first for one in going}
    size_bytes = sum(one.path.stat().st_size for one in unarchived_segments(path) if one.first in firsts)
    entries = sum(one.end - one.first for one in going)
    return {"segments": len(going), "entries": entries, "size_bytes": size_bytes}


def detail(going: Sequence[SealedRange], by: str) -> dict[str, object]:
    """That of the entry about the move."""
    return {"first": going[0].first, "end": going[-1].end, **({"by": by} if by else {})}


def move(path: Path, going: Sequence[SealedRange]) -> None:
    """Move segments into the archive, compressed. Raises `OSError`."""
    for one in going:
        if (plain := sealed_path(path, one.first)).exists():
            compress(plain)
        archived = archived_path(path, one.first)
        archived.parent.mkdir(mode=0o700, exist_ok=True)
        compressed_path(path, one.first).rename(archived)
        sync_folder(archived.parent)
        sync_folder(path.parent)
