"""Moves old files (segments) of the audit log to the `archive` folder beside the log.

Readers still treat an archived segment as part of the log. Before each move, an `audit.archived` entry is written durably.

The owner may later delete archived files, oldest first, and the log still verifies. The `audit.archived` entry explains the
missing entries, and the Merkle tree keeps their leaf hashes.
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

SEGMENTS_AT_ONCE_MAX = 4  # The maximum segments moved per call. Compressing one takes a second or two.


def due(path: Path, keep_days: float, now: float, signed: int) -> list[SealedRange]:
    """Return the oldest unarchived segments that are older than `keep_days`.

    `signed` is the number of entries that the log has signed. A segment with any later entry is left out.
    """
    ranges = ranges_of(path, unarchived_segments(path))
    return list(
        takewhile(
            lambda segment: now - segment.ended_at >= keep_days * DAY_S and segment.end <= signed, ranges
        )
    )


def summary(path: Path, going: Sequence[SealedRange]) -> dict[str, int]:
    """Count the segments in `going`, their entries and their bytes on disk, as `segments`, `entries` and `size_bytes`."""
    firsts = {segment.first for segment in going}
    size_bytes = sum(
        segment.path.stat().st_size for segment in unarchived_segments(path) if segment.first in firsts
    )
    entries = sum(segment.end - segment.first for segment in going)
    return {"segments": len(going), "entries": entries, "size_bytes": size_bytes}


def detail(going: Sequence[SealedRange], by: str) -> dict[str, object]:
    """Return the `detail` field of the `audit.archived` entry, which records that `by` archives the segments `going`."""
    return {"first": going[0].first, "end": going[-1].end, **({"by": by} if by else {})}


def move(path: Path, going: Sequence[SealedRange]) -> None:
    """Compress the segments `going` of the log at `path`, and move them into the archive. Raises `OSError`."""
    for segment in going:
        if (plain := sealed_path(path, segment.first)).exists():
            compress(plain)
        archived = archived_path(path, segment.first)
        archived.parent.mkdir(mode=0o700, exist_ok=True)
        compressed_path(path, segment.first).rename(archived)
        sync_folder(archived.parent)
        sync_folder(path.parent)
