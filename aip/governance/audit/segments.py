"""The files of the audit log: an active segment, which grows, and the sealed segments before it.

    file                         content
    audit.jsonl                  the active segment: new entries are appended to it
    audit-000000000000.jsonl     a sealed segment, named by the index of its first entry; it never changes
    audit-000000000000.jsonl.gz  the same, compressed by the platform (`compressed.py`); old ones are in archive/ (`archive.py`)
    audit.checkpoint             the last signed checkpoint
    audit.vkey                   the log's public keys
    audit.witnessed              the last checkpoint that witnesses cosigned
    audit.witnesses              the witnesses' public keys
    audit.tree/0, 1, …           hashes of the Merkle tree by level (`merkle_tree.py`)
    audit.messages/…             records of admitted messages (`message_records.py`)

A log from an AIP version without segments counts as one active segment. All file names derive from the active segment's name,
so a copy under another name is a log too.

Sealing a segment is one rename. A reader opens the active segment first, and only then lists the sealed segments. So the reader
sees each existing entry exactly once, even if segments are sealed meanwhile.

Retention deletes (drops) old sealed segments, but never the active segment (`LogWriter.drop`). The leaf hashes of dropped
entries are kept forever, at 32 bytes each. So all roots, proofs and checkpoints stay valid, and an exported old entry can still
be proved. An `audit.dropped` entry is written durably before segments are deleted. Without that entry, `verification.py`
reports the segments as missing.
"""

from __future__ import annotations

import io
import itertools
import json
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, BinaryIO

import msgspec

from ...errors import Corrupt, UsageError
from .compressed import SUFFIX, open_file
from .entry import LINE_BYTES_MAX, AuditChain, Head, decode_head

INDEX_DIGITS = 12
ARCHIVE = "archive"
DAY_S = 86_400.0
# EU AI Act, Articles 19(1) and 26(6): automatically generated logs are kept for at least six months.
KEEP_DAYS_MIN = 183


@dataclass(frozen=True, slots=True)
class Segment:
    """A log file that is complete and never changes, with the index of its first entry."""

    path: Path
    first: int


@dataclass(frozen=True, slots=True)
class SealedRange:
    """The range of entries in a sealed segment, `first` to `end` - 1. All of them were written before `ended_at`."""

    first: int
    end: int
    ended_at: float


def log_path(folder: Path) -> Path:
    """Return the path of the active segment, which also identifies the whole log."""
    return folder / "audit.jsonl"


def sealed_path(path: Path, first: int) -> Path:
    return path.with_name(f"{path.stem}-{first:0{INDEX_DIGITS}d}{path.suffix}")


def compressed_path(path: Path, first: int) -> Path:
    return path.with_name(sealed_path(path, first).name + SUFFIX)


def archived_path(path: Path, first: int) -> Path:
    return path.parent / ARCHIVE / compressed_path(path, first).name


def places_of(path: Path, first: int) -> tuple[Path, ...]:
    """Return the possible paths of the sealed segment that starts with entry `first`: plain, compressed and archived.

    A segment moves through these paths in that order. After a crash it may exist at two of them.
    """
    return sealed_path(path, first), compressed_path(path, first), archived_path(path, first)


def checkpoint_path(path: Path) -> Path:
    return path.with_suffix(".checkpoint")


def verifier_path(path: Path) -> Path:
    return path.with_suffix(".vkey")


def witnessed_path(path: Path) -> Path:
    return path.with_suffix(".witnessed")


def witnesses_path(path: Path) -> Path:
    return path.with_suffix(".witnesses")


def tree_path(path: Path) -> Path:
    return path.with_suffix(".tree")


def sealed_segments(path: Path) -> list[Segment]:
    """List the sealed segments of a log in order. They may move at any time, so read them with `open_sealed`."""
    # Listed before the archive, so a file moved there meanwhile is not missed.
    here = unarchived_segments(path)
    by_first = {
        segment.first: segment for segment in (*_segments_in(path.parent / ARCHIVE, path, SUFFIX), *here)
    }
    return [by_first[first] for first in sorted(by_first)]


def unarchived_segments(path: Path) -> list[Segment]:
    return _segments_in(path.parent, path, f"(?:{SUFFIX})?")


def _segments_in(folder: Path, path: Path, ending: str) -> list[Segment]:
    form = re.compile(re.escape(path.stem) + rf"-(\d{{{INDEX_DIGITS}}})" + re.escape(path.suffix) + ending)
    # A segment may exist both as `NAME` and as `NAME.gz`. Reverse order puts `NAME` last, so the plain file wins in the dict
    # below.
    names = sorted(os.listdir(folder), reverse=True) if folder.is_dir() else []
    by_first = {int(match[1]): name for name in names if (match := form.fullmatch(name))}
    return [Segment(folder / by_first[first], first) for first in sorted(by_first)]


def open_sealed(path: Path, first: int) -> BinaryIO:
    """Open the sealed segment that starts with entry `first`, wherever it is stored. Raises `FileNotFoundError`."""
    *earlier, last = places_of(path, first)
    for place in earlier:
        with suppress(FileNotFoundError):
            return open_file(place)
    return open_file(last)


def is_kept(path: Path, first: int) -> bool:
    """Return whether the sealed segment that starts with entry `first` still exists."""
    return any(place.exists() for place in places_of(path, first))


def is_log(path: Path) -> bool:
    """Return whether a log exists at `path`. The active segment is missing if a writer died right after sealing."""
    return path.is_file() or bool(sealed_segments(path))


def sealed_ranges(path: Path) -> list[SealedRange]:
    """Return the range of entries in each sealed segment. A range ends where the next segment begins."""
    return list(ranges_of(path, sealed_segments(path)))


def ranges_of(path: Path, segments: Iterable[Segment]) -> Iterator[SealedRange]:
    """Yield the ranges of entries in `segments`, which must be the log's last sealed segments. Each file is read lazily."""
    sealed = (first_head(path, segment.first) for segment in segments)
    heads = itertools.chain(sealed, map(first_head, [path]))
    for here, after in itertools.pairwise(head for head in heads if head is not None):
        yield SealedRange(here.index, after.index, after.at)


def first_head(path: Path, sealed: int | None = None) -> Head | None:
    """Return the first entry of the active segment, or of the sealed segment that starts at index `sealed`.

    Returns None if the file is missing or has no complete line.
    """
    try:
        with open_file(path) if sealed is None else open_sealed(path, sealed) as file:
            return _head_of(file)
    except FileNotFoundError:
        return None


def active_first(path: Path) -> int | None:
    """Return the index of the active segment's first entry, or None if it has no readable entry."""
    with _opened(path) as active:
        return _first_of(active)


def last_index(path: Path) -> int | None:
    """Return the index of the active segment's last entry, or None if it has no readable entry."""
    with _opened(path) as active:
        if active is None:
            return None
        active.seek(max(0, active.seek(0, io.SEEK_END) - 2 * LINE_BYTES_MAX))
        line = active.read().rpartition(b"\n")[0].rpartition(b"\n")[2]
    try:
        return decode_head(line).index
    except msgspec.DecodeError, UnicodeDecodeError:
        return None


def _first_of(file: BinaryIO | None) -> int | None:
    try:
        head = None if file is None else _head_of(file)
    except Corrupt:
        return None  # The first line is damaged. Reading the entries will report that.
    return None if head is None else head.index


def _head_of(file: BinaryIO) -> Head | None:
    file.seek(0)
    line = file.readline(LINE_BYTES_MAX)
    if not line.endswith(b"\n"):
        return None
    try:
        return decode_head(line)
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        raise Corrupt(f"{file.name}: not an entry: {error}", hint="see `aip audit verify`") from None


def lines(path: Path, first: int = 0) -> Iterator[bytes]:
    """Yield each line of the log from entry `first` on, with its newline. A torn or overlong line is yielded without one."""
    for file in open_segments(path, first):
        yield from iter(lambda file=file: file.readline(LINE_BYTES_MAX), b"")  # type: ignore[misc]


def open_segments(path: Path, first: int = 0) -> Iterator[BinaryIO]:
    """Yield the log's open files in order, each positioned at entry `first` or at its start.

    A file is only valid until the next one is requested.
    """
    with _opened(path) as active:
        begins = _first_of(active) if first else None
        before = sealed_segments(path) if begins is None or first < begins else []
        if active and before and _was_sealed(active, path):  # The writer sealed it after it was opened above.
            begins = _first_of(active)
            before = [segment for segment in before if begins is None or segment.first < begins]
        for number, segment in enumerate(before, 1):
            if number < len(before) and before[number].first <= first:
                continue  # This segment ends before entry `first`.
            with open_sealed(path, segment.first) as file:
                seek(file, first)
                yield file
        if active:
            seek(active, first)
            yield active


def _was_sealed(active: BinaryIO, path: Path) -> bool:
    try:
        return not os.path.samestat(os.fstat(active.fileno()), path.stat())
    except FileNotFoundError:
        return True


@contextmanager
def _opened(path: Path) -> Iterator[BinaryIO | None]:
    """Open the active segment, or yield None if it is missing, as it is between sealing and the next entry."""
    try:
        file = path.open("rb")
    except FileNotFoundError:
        yield None
        return
    with file:
        yield file


def seek(file: BinaryIO, index: int) -> None:
    """Position `file` at the first line whose entry has `index` or a later one, using binary search."""
    low, high = 0, file.seek(0, io.SEEK_END)
    if index <= 0 or _index_behind(file, 0) >= index:
        file.seek(0)
        return
    # Find the lowest byte offset at which the next line has `index` or a later one. That offset always lies between `low` and
    # `high`.
    while low < high:
        middle = (low + high) // 2
        if _index_behind(file, middle) < index:
            low = middle + 1
        else:
            high = middle
    file.seek(low)
    file.readline(LINE_BYTES_MAX)


def _index_behind(file: BinaryIO, offset: int) -> int:
    """Return the index of the entry after the line that contains `offset`, or of the file's first entry if `offset` is 0."""
    file.seek(offset)
    if offset:
        file.readline(LINE_BYTES_MAX)
    line = file.readline(LINE_BYTES_MAX)
    if not line.endswith(b"\n"):
        return 2**63  # For the binary search, a partly written last line comes after every entry.
    try:
        return decode_head(line).index
    except msgspec.DecodeError as error:
        raise Corrupt(f"{file.name}: not an entry: {error}", hint="see `aip audit verify`") from None


def entries(folder: Path, first: int = 0, last: int | None = None) -> Iterator[dict[str, Any]]:
    """Yield the entries `first` to `last` inclusive, except those that retention has dropped."""
    decoded = _decoded(lines(log_path(folder), first))
    return decoded if last is None else itertools.takewhile(lambda entry: entry["index"] <= last, decoded)


def read(path: Path) -> Iterator[dict[str, Any]]:
    """Yield all entries in order, skipping a torn last line."""
    return _decoded(lines(path))


def _decoded(found: Iterator[bytes]) -> Iterator[dict[str, Any]]:
    for line in found:
        if line.endswith(b"\n"):
            yield json.loads(line)


def resume(path: Path) -> tuple[AuditChain, int]:
    """Restore the hash chain up to the last complete entry. Return it with the active segment's size in bytes up to that entry.

    Only one segment is read, since its first line holds all the state needed from earlier segments.
    """
    chain = AuditChain()
    if path.exists() and (size := _read_into(chain, path)):
        return chain, size
    if before := sealed_segments(path):
        _read_into(chain, before[-1].path)
    return chain, 0


def _read_into(chain: AuditChain, path: Path) -> int:
    size = 0
    with open_file(path) as file:
        for line in iter(lambda: file.readline(LINE_BYTES_MAX), b""):
            if not line.endswith(b"\n"):
                break
            try:
                chain.follow(line)
            except (msgspec.DecodeError, KeyError, TypeError) as error:
                raise Corrupt(
                    f"{path}, byte {size}: not an entry: {error}", hint="see `aip audit verify`"
                ) from None
            size += len(line)
    return size


@dataclass(frozen=True, slots=True)
class Retention:
    """How long audit entries are kept after they are written.

    The EU AI Act requires six months. A smaller `keep_days` is refused unless the flag `short` waives that minimum.
    """

    keep_days: float
    short: bool = False

    def __post_init__(self) -> None:
        if self.keep_days < 0:
            raise UsageError(f"the retention cannot be negative: keep_days is {self.keep_days:g}")
        if self.keep_days < KEEP_DAYS_MIN and not self.short:
            raise UsageError(
                f"the retention is too short: keep_days: {self.keep_days:g} is less than {KEEP_DAYS_MIN}, the minimum",
                hint="the EU AI Act requires six months; set the option `short` if that law does not apply to you",
            )


def dropped_before(segments: Sequence[SealedRange], retention: Retention, now: float, signed: int) -> int:
    """Return the index before which entries may be dropped, or 0 if none may.

    A segment may be dropped if it is old enough and lies within the first `signed` entries, which a checkpoint covers.

    A segment's age is measured from the first entry of the *next* segment, which is no older than any of the segment's entries.
    """
    end = 0
    for segment in segments:
        if now - segment.ended_at < retention.keep_days * DAY_S or segment.end > signed:
            break
        end = segment.end
    return end
