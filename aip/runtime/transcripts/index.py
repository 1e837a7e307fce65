"""The index of transcript files, in `state/transcripts/due`.

With the index, a listing, an expiry sweep or an erasure reads only the relevant transcripts. It has these paths:

    due/TIME/            indexes the transcripts that expire at TIME; a sweep removes them, and then this folder
    due/TIME/KEY.index   lists those transcripts in write order; KEY selects all, or one project, run, agent or person

An index file is append-only, so a rewritten transcript gets new rows. The transcript's `Log.filed_us` tells which rows are
current. A row reaches the disk before the transcript's file does, so every transcript has a row. Rows hold ids, times and
hashes, and are not encrypted.
"""

from __future__ import annotations

import hashlib
import heapq
import os
import shutil
import struct
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from itertools import pairwise
from pathlib import Path
from typing import NamedTuple

from ...base.ids import name_in_plan, person_name, plain_type
from ...base.system import sync_file
from ...base.system.private_file import append_whole, cut_file, make_folder, sync_folder, write_private
from ...base.system.shared_sync import shared_sync
from . import lifetime
from .step_log import Log
from .transcript import Work

Key = tuple[str, ...]
ALL: Key = ("all",)
ROWS_AT_ONCE = 256
_ROW = struct.Struct(">Q16s4s4s4s?")


class Row(NamedTuple):
    """One index row. `run`, `task` and `agent` are short hashes (`tag`), so a listing can filter without opening files."""

    filed_us: int
    raw_id: bytes
    run: bytes
    task: bytes
    agent: bytes
    is_of_task: bool

    @property
    def id(self) -> str:
        return f"w-{self.raw_id.hex()}"


class Span:
    """A sequence of rows in several index files, held as position ranges and read on demand."""

    def __init__(self) -> None:
        self.parts: list[tuple[Path, range]] = []

    def __len__(self) -> int:
        return sum(len(places) for _, places in self.parts)

    def row(self, number: int) -> Row:
        """Read the row with this index. Raise `FileNotFoundError` if a sweep has removed it."""
        for path, places in self.parts:
            if number < len(places):
                return _rows(path, places[number], 1)[0]
            number -= len(places)
        raise IndexError(number)


def tag(name: str) -> bytes:
    return _hash((name,))[:4]


def _hash(key: Key) -> bytes:
    return hashlib.sha256("\0".join(key).encode(errors="surrogatepass")).digest()[:16]


def agent_name(address: str) -> str:
    """Return an agent's name in its plan, or else the name of its type."""
    return name_in_plan(address) or plain_type(address)


def person_key(person: str) -> Key:
    return "person", person_name(person)


def row_of(work: Work, at_us: int) -> Row:
    tags = tag(work.run), tag(work.labels.get("task", "")), tag(agent_name(work.agent))
    return Row(at_us, bytes.fromhex(work.id[2:]), *tags, lifetime.is_of_task(work))


def _keys(log: Log, now: float) -> Iterator[Key]:
    work = log.work
    yield ALL
    if work.person:
        yield person_key(work.person)
    if original_run := work.labels.get(lifetime.ORIGINAL_RUN):
        yield "rehearsed", original_run
    if lifetime.awaits_its_run(log, now):
        yield "awaits", work.run
    if lifetime.is_shown(log, now):
        yield "project", work.tenant
        yield "agent", agent_name(work.agent)
        if work.run:
            yield "run", work.run


class TranscriptIndex:
    """Reads and writes the index of transcripts, with blocking I/O. Only one process may write; any process may read."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def times(self) -> list[int]:
        try:
            return sorted(int(name) for name in os.listdir(self._folder) if name.isdecimal())
        except FileNotFoundError:
            return []

    def _path(self, due_s: int, key: Key) -> Path:
        return self._folder / _name(due_s, key)

    def add(self, logs: Iterable[Log], now: float) -> None:
        """Durably add rows for these logs, which must be ordered by `filed_us`."""
        rows: defaultdict[tuple[int, Key], list[bytes]] = defaultdict(list)
        for log in logs:
            row = _ROW.pack(*row_of(log.work, log.filed_us))
            for key in _keys(log, now):
                rows[log.due_s, key].append(row)
        for due_s in {due_s for due_s, _ in rows}:
            make_folder(self._folder / str(due_s))
        grown = set()
        with shared_sync(self._folder, len(rows)) as is_shared:
            for (due_s, key), added in rows.items():
                if _append(f"{self._folder}/{_name(due_s, key)}", b"".join(added), sync=not is_shared):
                    grown.add(due_s)
            for due_s in () if is_shared else grown:
                sync_folder(self._folder / str(due_s))

    def newest(self, key: Key, until_us: int) -> Iterator[Row]:
        """Yield the rows of a key that were written up to `until_us`, newest first."""
        return heapq.merge(
            *(self._backwards(self._path(at, key), until_us) for at in self.times()), reverse=True
        )

    def _backwards(self, path: Path, until_us: int) -> Iterator[Row]:
        # Do not keep the file open: a listing may merge more index files than a process can have open.
        with suppress(FileNotFoundError):
            with path.open("rb", buffering=0) as file:
                end = _rows_before(file.fileno(), until_us + 1)
            while end:
                start = max(0, end - ROWS_AT_ONCE)
                yield from reversed(_rows(path, start, end - start))
                end = start

    def between(self, key: Key, edges_us: Sequence[int]) -> list[Span]:
        """Group the rows of the index `key` by time, and return one `Span` of rows per interval.

        `edges_us` holds the boundaries of the intervals, so three times give two spans.
        """
        spans = [Span() for _ in edges_us[1:]]
        for path in (self._path(at, key) for at in self.times()):
            with suppress(FileNotFoundError), path.open("rb", buffering=0) as file:
                places = [_rows_before(file.fileno(), at_us) for at_us in edges_us]
                for span, (start, end) in zip(spans, pairwise(places), strict=True):
                    if end > start:
                        span.parts.append((path, range(start, end)))
        return spans

    def ids(self, key: Key, due_s: int | None = None) -> list[str]:
        """Return the transcript ids in the index `key`, such as a person's. `due_s` selects those with that removal time."""
        ids: dict[str, None] = {}
        for at in self.times() if due_s is None else [due_s]:
            with suppress(FileNotFoundError):
                ids.update(dict.fromkeys(row.id for row in _rows(self._path(at, key))))
        return list(ids)

    def keep_only(self, key: Key, ids: Collection[str]) -> None:
        """Remove all rows from the index `key`, such as a person's, except the rows of the transcripts `ids`.

        An emptied index file is deleted, so that the key's hash does not survive in the file name.
        """
        for path in (self._path(at, key) for at in self.times()):
            if path.exists():
                if rows := [_ROW.pack(*row) for row in _rows(path) if row.id in ids]:
                    write_private(path, b"".join(rows), replace=True)
                else:
                    path.unlink()
                    sync_folder(path.parent)

    def drop(self, due_s: int) -> None:
        shutil.rmtree(self._folder / str(due_s))


def _name(due_s: int, key: Key) -> str:
    return f"{due_s}/{_hash(key).hex()}.index"


def _append(path: str, rows: bytes, *, sync: bool) -> bool:
    """Append rows to an index file, and return whether the file had no rows before."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    try:
        size_bytes = os.lseek(descriptor, 0, os.SEEK_END)
        if size_bytes % _ROW.size:  # A full disk or a power cut has torn the last row.
            cut_file(descriptor, size_bytes - size_bytes % _ROW.size)
        append_whole(descriptor, rows)
        if sync:
            sync_file(descriptor)
    finally:
        os.close(descriptor)
    return size_bytes < _ROW.size


def _rows_before(descriptor: int, at_us: int) -> int:
    return bisect_left(
        range(os.fstat(descriptor).st_size // _ROW.size),
        at_us,
        key=lambda place: int.from_bytes(os.pread(descriptor, 8, place * _ROW.size)),
    )


def _rows(path: Path, start: int = 0, count: int | None = None) -> list[Row]:
    with path.open("rb") as file:
        file.seek(start * _ROW.size)
        data = file.read(None if count is None else count * _ROW.size)
    return list(map(Row._make, _ROW.iter_unpack(data[: len(data) - len(data) % _ROW.size])))
