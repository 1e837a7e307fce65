"""Verify a whole audit log from its files, without a platform and with public keys only.

Each problem begins with one of these words:

    word           meaning
    changed        the content of a line does not match its hash; a line is not an entry, or too long for one; a compressed
                   segment is damaged
    moved          an entry does not have the expected index: entries are missing, added or reordered
    broken chain   an entry does not follow the one before it
    missing        the log does not begin with entry 0, and no entry says that the others were dropped or archived
    cut tail       the log's own signed checkpoint covers more entries than there are
    rewritten      the entries do not have the root that a checkpoint states for them
    rollback       an earlier checkpoint covers more entries than the log now signs: an older tree was signed again
    split view     two signed checkpoints contradict each other: they have the same size but different roots, or the entries
                   match the log's own checkpoint but not an earlier one (a rollback followed by new entries looks the same)
    tree           the stored leaf hashes do not match the entries
    signature      the log's checkpoint is not signed with the key beside it

A last line without a newline is reported as `torn`. This is not a problem, since the writer died before confirming that entry.
But if a checkpoint covers the entry, the problem is `cut tail`.

The argument `trusted` of `verify` holds checkpoints kept elsewhere, for example by a witness or on paper. Without them, the log
is compared only with its own last checkpoint. A person with the files and the signing key can rewrite that checkpoint too.

Speed: the log is read in ranges of about 1 MiB, and all lines of a range are checked at once (`check_range`). Each line must be
an entry, and must match its own hash and its stored leaf hash. It must also continue the index and hash chain of the previous
line. If any check fails, the range is checked again line by line to name the problem. Both passes use the same decoder and
hashes.

Ranges are independent, so child processes can check them in parallel. The parent checks the Merkle roots and the links between
ranges. The children are forked, so they can read the open file even if it is renamed. A parent with threads does not fork. If a
child dies, the parent checks that child's ranges.

Lines need not be canonical JSON (RFC 8785), so logs from older AIP versions verify too. All hashes cover the stored bytes. So
spelling the same values differently counts as changing the entry.
"""

from __future__ import annotations

import io
import multiprocessing
import signal
import threading
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from multiprocessing.connection import Connection
from operator import attrgetter
from pathlib import Path
from typing import BinaryIO

import msgspec

from ...errors import Corrupt
from .compressed import read_at
from .entry import (
    ARCHIVED,
    DROPPED,
    GAP,
    GENESIS,
    LINE_BYTES_MAX,
    OWN_NUMBER,
    Head,
    decode_head,
    line_hash,
    line_hashes,
)
from .merkle_tree import (
    TILE_HASHES,
    FileLevels,
    Frontier,
    Levels,
    Unverified,
    leaf_hash,
    leaf_hashes,
    root_of,
    split_hashes,
)
from .segments import open_segments, tree_path
from .signed_log import own_checkpoint, witnessed_checkpoint
from .signed_note import Checkpoint

PROBLEMS_MAX = 100
LEAVES_AT_ONCE = 1_024  # The stored leaf hashes of dropped entries are read in batches of this size.
RANGE_BYTES = 2**20  # The log is checked in chunks of this size: about 3,000 entries, or 10 ms of work.
LINES_AT_ONCE = 256  # The lines checked per batch. This many fit in a CPU cache, with their hashes.
# More processes would not help: the parent does 1% of the work, and the disk is the limit.
PROCESSES_MAX = 16
# A file up to this size takes about 0.1 s to check, too little to justify a fork.
ALONE_BYTES_MAX = 8 * 2**20
# The kinds of the log's own entries whose details the verification reads.
COUNTED = frozenset({GAP, DROPPED, ARCHIVED})

# These getters allow comparing whole lists, since a Python loop over the entries would cost as much as hashing them.
_HASH, _INDEX, _NUMBER, _PREVIOUS = map(attrgetter, ("hash", "index", "number", "previous"))


@dataclass(slots=True)
class Report:
    """The result of verifying a log.

    `ok` means that every hash matches, each entry follows the previous one, none is missing, and all known checkpoints match.
    """

    entries: int = 0
    ok: bool = True
    problems: list[str] = field(default_factory=list)
    head: str = GENESIS
    first_at: float | None = None
    last_at: float | None = None
    gaps: int = 0
    torn: bool = False
    first: int = 0  # The index of the first entry that retention has not dropped.
    root: str = ""
    checkpoint: int | None = None  # The number of entries that the log's own checkpoint covers.
    checkpoints_held: int = 0  # The number of checkpoints, own or trusted, that match the entries.

    def problem(self, text: str) -> None:
        self.ok = False
        if len(self.problems) < PROBLEMS_MAX:
            self.problems.append(text)


def verify(path: Path, trusted: Iterable[Checkpoint] = (), *, processes: int = 1) -> Report:
    """Verify the log whose active segment is `path`. Raises OSError if it cannot be read."""
    report = Report()
    # A running writer stores the entries first, then its signed checkpoint, and last the checkpoint cosigned by witnesses. Read
    # the three in reverse order. Otherwise a checkpoint could be newer than the entries read, and the log would look truncated.
    witnessed = _read_checkpoint(witnessed_checkpoint, path, report)
    signed = _read_checkpoint(own_checkpoint, path, report)
    report.checkpoint = signed.size if signed else None
    checkpoints = _known(signed, [*trusted, *([witnessed] if witnessed else [])], report)
    levels = FileLevels(tree_path(path))
    range_check = RangeCheck(levels, levels.size(0), sorted(checkpoints))
    check = _LogCheck(report, range_check, checkpoints)
    try:
        for file in open_segments(path):
            ranges = checked_ranges(file, range_check, processes)
            if not all(check.append_range(file, *result) for result in ranges):
                break
    except Corrupt as error:
        report.problem(f"changed: {error.message}; what follows was not checked")
        return report
    check.end()
    _report_roots(report, signed, check)
    _report_sizes(report, signed, checkpoints, check)
    return report


def _read_checkpoint(
    read: Callable[[Path], Checkpoint | None], path: Path, report: Report
) -> Checkpoint | None:
    try:
        return read(path)
    except Unverified as error:
        report.problem(f"signature: {error}")
        return None


def _known(own: Checkpoint | None, trusted: list[Checkpoint], report: Report) -> dict[int, Checkpoint]:
    """Index the checkpoints by size. If two of the same size have different roots, report it and keep the trusted one."""
    by_size: dict[int, Checkpoint] = {}
    for checkpoint in [*trusted, *([own] if own else [])]:
        first = by_size.setdefault(checkpoint.size, checkpoint)
        if first.root != checkpoint.root:
            report.problem(
                f"split view: two signed checkpoints of size {checkpoint.size}, roots {first.root.hex()} and "
                f"{checkpoint.root.hex()}"
            )
    return by_size


def _report_roots(report: Report, own: Checkpoint | None, check: _LogCheck) -> None:
    """Report each checkpoint whose Merkle root does not match the log's entries.

    `own` is the log's latest checkpoint. If the log is intact and matches `own`, it has signed two histories, and the problem
    is "split view". Otherwise the problem is "rewritten".
    """
    self_consistent = (
        report.ok and own is not None and own.size <= check.size and own not in check.contradicted
    )
    word = "split view: the log signs another history" if self_consistent else "rewritten"
    for seen in check.contradicted:
        report.problem(
            f"{word}: the first {seen.size} entries do not have the root {seen.root.hex()} that was signed"
        )


def _report_sizes(
    report: Report, own: Checkpoint | None, known: dict[int, Checkpoint], check: _LogCheck
) -> None:
    for size in known:
        if size <= check.size:
            continue
        if own is not None and size > own.size:
            report.problem(
                f"rollback: a checkpoint of {size} entries was seen, and the log now signs {own.size} and has {check.size}"
            )
        else:
            report.problem(f"cut tail: {size} entries were signed for, {check.size} are there")
    if own is not None and check.size >= (largest := max(known)) > own.size:
        report.problem(
            f"rollback: a checkpoint of {largest} entries was seen, and the log now signs {own.size}"
        )


class _LogCheck:
    """The state of one pass over the log, which checks the hash chain, the leaf hashes and the checkpoint roots."""

    def __init__(self, report: Report, range_check: RangeCheck, known: dict[int, Checkpoint]) -> None:
        self._report = report
        self._kept = range_check.kept
        self._kept_size = range_check.kept_size
        self._sizes = sorted(known)
        self._known = known
        self._frontier = Frontier()
        self._lines = 0
        self._expected = -1  # The index of the next entry, or -1 before the first is read.
        self._dropped_end = 0
        self._in_order = True
        self.contradicted: list[Checkpoint] = []  # Checkpoints whose root does not match the entries.
        self._check_roots()

    @property
    def size(self) -> int:
        return self._frontier.size

    def append_range(self, file: BinaryIO, span: Span, checked: Checked) -> bool:
        """Add the lines in the byte range `span` to the verification. Returns False if the rest of the log cannot be checked.

        `checked` is the result of the fast bulk check of those lines. If it is None, the lines are checked one by one.
        """
        if checked is None:
            return self._check_lines(file, span)
        entries, parts = checked
        if self._expected < 0:
            self._begin(entries.first, entries.previous, entries.first_at)
        report = self._report
        if not entries.first == self._expected == self.size or entries.previous != report.head:
            return self._check_lines(file, span)
        self._lines += entries.count
        self._expected += entries.count
        report.head, report.last_at = entries.head, entries.last_at
        report.entries += entries.count
        for content in entries.counted:
            self._count(decode_head(content), content)
        for part in parts:
            append = self._frontier.append_tiles if part.tiles else self._frontier.append
            append(split_hashes(part.hashes))
            self._check_roots()
        return True

    def _check_lines(self, file: BinaryIO, span: Span) -> bool:
        offset = file.seek(span.offset)
        while offset < span.offset + span.size:
            line = file.readline(LINE_BYTES_MAX)
            offset += len(line)
            self._lines += 1
            if not line.endswith(b"\n"):
                self._report_torn(line)
                return False
            self._line(self._lines, line[:-1])
        return True

    def _report_torn(self, line: bytes) -> None:
        if len(line) == LINE_BYTES_MAX:
            self._report.problem(
                f"changed: line {self._lines} is longer than an entry can be; what follows was not checked"
            )
        else:
            self._report.torn = True

    def _line(self, number: int, content: bytes) -> None:
        report = self._report
        try:
            head = decode_head(content)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            report.problem(f"changed: line {number} is not an entry ({error})")
            self._in_order = False
            return
        if self._expected < 0:
            self._begin(head.index, head.previous, head.at)
        if head.index != self._expected or head.previous != report.head or line_hash(content) != head.hash:
            self._report_entry(number, head, content)
        self._expected = head.index + 1
        report.head, report.last_at = head.hash, head.at
        report.entries += 1
        if head.kind in COUNTED:
            self._count(head, content)
        leaf = leaf_hash(content)
        if self._in_order and self.size < self._kept_size and self._kept.read(0, self.size, 1) != leaf:
            report.problem(f"tree: the kept leaf hash of entry {self.size} is not the entry's")
        self._add([leaf])

    def end(self) -> None:
        report = self._report
        report.root = self._frontier.root().hex()
        if report.first > self._dropped_end:
            report.problem(
                f"missing: entries {self._dropped_end} to {report.first - 1} are gone, and no entry says that they were dropped"
            )

    def _report_entry(self, number: int, head: Head, content: bytes) -> None:
        report = self._report
        if head.index != self._expected:
            report.problem(
                f"moved: line {number} is entry {head.index}, {self._expected} was due; entries are missing, added or moved"
            )
            self._in_order = False
        if head.previous != report.head:
            report.problem(
                f"broken chain: line {number}, entry {head.index}, does not follow the entry before it"
            )
        if line_hash(content) != head.hash:
            report.problem(f"changed: line {number}, entry {head.index}: its content does not match its hash")

    def _count(self, head: Head, content: bytes) -> None:
        if head.number != OWN_NUMBER:
            # Only entries that the log wrote itself can report gaps or drops; a producer could fake the kind.
            return
        self._report.gaps += head.kind == GAP
        if head.kind in (DROPPED, ARCHIVED):
            end = msgspec.json.decode(content)["detail"].get("end")
            self._dropped_end = max(self._dropped_end, end if isinstance(end, int) else 0)

    def _begin(self, first: int, previous: str, at: float) -> None:
        """Start at the first retained entry, after loading the stored leaf hashes of the dropped entries."""
        report = self._report
        report.first_at = at
        report.first = self._expected = first if 0 <= first <= self._kept_size else 0
        if report.first:
            # Take `previous` on trust, since retention deleted the entry that it refers to.
            report.head = previous
        for index in range(0, report.first, LEAVES_AT_ONCE):
            self._add(split_hashes(self._kept.read(0, index, min(LEAVES_AT_ONCE, report.first - index))))

    def _add(self, leaves: list[bytes]) -> None:
        """Append leaves, and check the root whenever the tree reaches the size of a known checkpoint."""
        while leaves:
            room = self._sizes[0] - self.size if self._sizes else len(leaves)
            self._frontier.append(leaves[:room])
            self._check_roots()
            leaves = leaves[room:]

    def _check_roots(self) -> None:
        while self._sizes and self._sizes[0] <= self._frontier.size:
            size = self._sizes.pop(0)
            if size == self._frontier.size and self._frontier.root() == self._known[size].root:
                self._report.checkpoints_held += 1
            else:
                self.contradicted.append(self._known[size])


# Ranges of entries that are checked at once ------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Span:
    """The offset and size in bytes of a range of lines in a log file."""

    offset: int
    size: int


@dataclass(frozen=True, slots=True)
class EntryRange:
    """A range of consecutive entries whose hashes and chain links were checked against each other."""

    count: int
    first: int
    previous: str  # The `previous` hash of the first entry in the range.
    head: str
    first_at: float
    last_at: float
    leaves: list[bytes]
    counted: tuple[bytes, ...]  # The lines of the gap, drop and archive entries that the log itself wrote.


@dataclass(frozen=True, slots=True)
class Part:
    """A series of hashes to append to the Merkle tree in one call.

    If `tiles` is true, each hash is the root of 256 leaves. Otherwise each is a leaf hash. A checkpoint's last leaf is always
    at the end of a series, so its root can be checked between calls.
    """

    tiles: bool
    hashes: bytes


@dataclass(frozen=True, slots=True)
class RangeCheck:
    """Checks a chunk of log lines against the stored leaf hashes, and returns the chunk's hashes in groups (`Part`).

    `sizes` holds each checkpoint's number of entries. A group ends at each of these sizes, so that the caller can check the
    root there.
    """

    kept: Levels
    kept_size: int
    sizes: Collection[int]

    def __call__(self, block: bytes) -> Checked:
        entries = check_range(block)
        if entries is None:
            return None
        count = min(entries.count, self.kept_size - entries.first)
        if count > 0 and self.kept.read(0, entries.first, count) != b"".join(entries.leaves[:count]):
            return None
        return replace(entries, leaves=[]), list(self._parts(entries.first, entries.leaves))

    def _parts(self, first: int, leaves: list[bytes]) -> Iterator[Part]:
        end = first + len(leaves)
        at = first
        for upto in sorted({end, *(size for size in self.sizes if first < size < end)}):
            tiles_start, tiles_end = -(-at // TILE_HASHES) * TILE_HASHES, upto // TILE_HASHES * TILE_HASHES
            if tiles_start < tiles_end:
                if at < tiles_start:
                    yield Part(False, b"".join(leaves[at - first : tiles_start - first]))
                starts = range(tiles_start - first, tiles_end - first, TILE_HASHES)
                yield Part(True, b"".join([root_of(leaves[start : start + TILE_HASHES]) for start in starts]))
                at = tiles_end
            if at < upto:
                yield Part(False, b"".join(leaves[at - first : upto - first]))
            at = upto


Checked = tuple[EntryRange, list[Part]] | None


def check_range(block: bytes) -> EntryRange | None:
    """Check all lines of a block at once. Returns None if anything is wrong."""
    lines = block.split(b"\n")
    if lines.pop() or not lines or max(map(len, lines)) >= LINE_BYTES_MAX:
        return None
    leaves: list[bytes] = []
    counted: list[bytes] = []
    try:
        first = last = decode_head(lines[0])
        index, previous = first.index, first.previous
        for at in range(0, len(lines), LINES_AT_ONCE):
            chunk = lines[at : at + LINES_AT_ONCE]
            heads, hashes = list(map(decode_head, chunk)), line_hashes(chunk)
            if (
                list(map(_HASH, heads)) != hashes
                or list(map(_PREVIOUS, heads)) != [previous, *hashes[:-1]]
                or list(map(_INDEX, heads)) != list(range(index, index + len(chunk)))
            ):
                return None
            if OWN_NUMBER in map(_NUMBER, heads):
                pairs = zip(chunk, heads, strict=True)
                counted += [
                    line for line, head in pairs if head.number == OWN_NUMBER and head.kind in COUNTED
                ]
            leaves += leaf_hashes(chunk)
            last, index, previous = heads[-1], index + len(chunk), hashes[-1]
    except msgspec.DecodeError, ValueError:
        return None
    if first.index < 0:
        return None
    return EntryRange(
        len(lines), first.index, first.previous, last.hash, first.at, last.at, leaves, tuple(counted)
    )


def checked_ranges(file: BinaryIO, range_check: RangeCheck, processes: int) -> Iterator[tuple[Span, Checked]]:
    """Check the ranges of a file with several processes, and yield the results in order."""
    spans = list(_spans(file))
    size = sum(span.size for span in spans)
    workers = min(processes, PROCESSES_MAX, len(spans))
    if workers < 2 or size <= ALONE_BYTES_MAX or threading.active_count() > 1:
        for span in spans:
            yield span, _read_and_check(file, range_check, span)
        return
    with _forked(file, range_check, [spans[first::workers] for first in range(workers)]) as readers:
        for number, span in enumerate(spans):
            try:
                result = readers[number % workers].recv()
            except EOFError, OSError:
                result = _read_and_check(file, range_check, span)
            yield span, result


def _spans(file: BinaryIO) -> Iterator[Span]:
    """Split a file into ranges, each of which ends after a newline unless a line is too long."""
    offset, end = 0, file.seek(0, io.SEEK_END)
    while offset < end:
        stop = file.seek(offset + RANGE_BYTES) + len(file.readline(LINE_BYTES_MAX))
        stop = min(stop, end)
        yield Span(offset, stop - offset)
        offset = stop


def _read_and_check(file: BinaryIO, range_check: RangeCheck, span: Span) -> Checked:
    try:
        block = read_at(file, span.size, span.offset)
    except Corrupt:
        return None  # None makes the caller recheck these bytes line by line, which locates the damage.
    return range_check(block)


@contextmanager
def _forked(
    file: BinaryIO, range_check: RangeCheck, shares: Sequence[Sequence[Span]]
) -> Iterator[list[Connection]]:
    """Fork a process to check each list of spans in `shares`, and yield the pipes on which their results arrive."""
    context = multiprocessing.get_context("fork")
    readers, children = [], []
    try:
        for share in shares:
            reader, writer = context.Pipe(duplex=False)
            readers.append(reader)
            child = context.Process(
                target=_check_share, args=(file, range_check, share, readers[:], writer), daemon=True
            )
            child.start()
            children.append(child)
            writer.close()
        yield readers
    finally:
        for reader in readers:
            reader.close()
        for child in children:
            child.kill()
            child.join()


def _check_share(
    file: BinaryIO,
    range_check: RangeCheck,
    share: Sequence[Span],
    readers: Sequence[Connection],
    writer: Connection,
) -> None:
    signal.signal(signal.SIGINT, signal.SIG_IGN)  # The parent handles Ctrl-C and ends this process.
    for reader in readers:
        reader.close()  # Close the inherited read ends, so that writes here fail once the parent exits.
    try:
        for span in share:
            writer.send(_read_and_check(file, range_check, span))
    except BrokenPipeError:
        return
