"""Query the audit log through an SQLite index beside it, which can be deleted at any time.

For the active segment the index holds the position of each entry and the fields that queries use: time, kind, subject, run,
tenant, producer, refused or not. For sealed segments it only knows which blocks of entries have a value (`block_index.py`).
Results are read from the log itself, and each is checked to be the entry that the index names. An index that is missing,
damaged, of an older format or of another log is built again from the log (some ten seconds for a million entries).

Results come newest first, by the time that producers state. A query with one field, with or without a range of time, uses one SQL
index. With two fields, the one listed first in `_FIELDS` is looked up, and the result is searched for the other one, up to
`EXAMINED_MAX` entries of each of the two parts; a result that was cut short there is not `complete`.

`entry_fields.py` defines the run of an entry and whether it is refused.
"""

from __future__ import annotations

import heapq
import io
import re
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass, replace
from itertools import groupby, islice, takewhile
from operator import itemgetter
from pathlib import Path
from typing import Any, BinaryIO, NamedTuple, Self

import msgspec

from ...errors import Corrupt, UsageError
from . import block_index
from .block_index import EVERY, Block, BlockIndex, term
from .compressed import BLOCK_BYTES
from .entry import LINE_BYTES_MAX, SEGMENT
from .entry_fields import EFFECT_BEGUN, EFFECT_ENDED, is_refusal_kind, run_said
from .segments import active_first, is_kept, log_path, open_sealed, open_segments, sealed_segments

FORMAT = 3  # An index of another format is built again.
ROWS_AT_ONCE = 5_000  # Of one transaction, which blocks another writer for some 50 ms.
LIMIT_MAX = 10_000
EXAMINED_MAX = 100_000  # Entries that one query may search, in some 50 ms.
# Kinds that match a query; each is looked up by itself. Kinds come from code, not from data.
KINDS_MAX = 1_000
BUSY_TIMEOUT_S = 30.0
OPEN_FILES_MAX = 8  # Of one query, which may read a thousand segments.

_SCHEMA = f"""
CREATE TABLE entries (
    n INTEGER PRIMARY KEY, at REAL NOT NULL, kind TEXT NOT NULL, subject TEXT NOT NULL, producer TEXT NOT NULL,
    run TEXT, tenant TEXT, refused INTEGER NOT NULL, segment INTEGER NOT NULL, byte INTEGER NOT NULL
);
CREATE INDEX by_at ON entries (at);
CREATE INDEX by_kind ON entries (kind, at);
CREATE INDEX by_subject ON entries (subject, at);
CREATE INDEX by_producer ON entries (producer, at);
CREATE INDEX by_run ON entries (run, at) WHERE run IS NOT NULL;
CREATE INDEX by_tenant ON entries (tenant, refused, at) WHERE tenant IS NOT NULL;
CREATE INDEX by_refused ON entries (refused, at);
{block_index.SCHEMA}
PRAGMA user_version = {FORMAT};
"""
# The most selective field comes first, and determines the index.
_FIELDS = {
    "run": "by_run",
    "subject": "by_subject",
    "producer": "by_producer",
    "kind": "by_kind",
    "tenant": "by_tenant",
    "refused": "by_refused",
}
_CONDITIONS = {  # Without an index: checked on the rows that another field gives.
    "run_begins": "run >= :run_begins AND run < :run_below",
    "subject_has": "instr(subject, :subject_has) > 0",
    "but": "kind <> :but",
}
_LAST = chr(0x10FFFF)  # Sorts behind every text with the same beginning.
_PLAIN = re.compile(r"[A-Za-z0-9 _.:/@#+=-]+")  # Stands in a line as it is.
_SEGMENT_NAME = re.compile(r"-(\d+)\.jsonl")
_INSERT = "INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"


@dataclass(frozen=True, slots=True)
class Query:
    """A filter whose given fields must all match. `kind` includes its subkinds: `effect` matches `effect.begun` too.

    The command line uses `kinds` (beginnings of kinds, one of which must match), `run_begins` (the beginning of a run's id) and
    `subject_has` (a part of the subject). `but` is an excluded kind.
    """

    since: float | None = None
    until: float | None = None
    kind: str | None = None
    kinds: tuple[str, ...] = ()
    but: str | None = None
    subject: str | None = None
    subject_has: str | None = None
    run: str | None = None
    run_begins: str | None = None
    tenant: str | None = None
    producer: str | None = None
    refused: bool | None = None
    limit: int = 100


@dataclass(frozen=True, slots=True)
class QueryResult:
    """Entries, newest first. If it is not `complete`, older entries may match too: a limit was reached."""

    entries: list[dict[str, Any]]
    complete: bool


class _Detail(msgspec.Struct, frozen=True):
    run: Any = None
    tenant: Any = None
    key: Any = ""


class _Indexed(msgspec.Struct, frozen=True):
    index: int
    at: float
    kind: str
    subject: str
    producer: str
    detail: _Detail


class _Row(NamedTuple):
    n: int
    at: float
    kind: str
    subject: str
    producer: str
    run: str | None
    tenant: str | None
    refused: int
    segment: int
    byte: int


_Hit = tuple[float, int, int, int]  # at, n, segment, byte

_decode = msgspec.json.Decoder(_Indexed).decode


def index_path(path: Path) -> Path:
    return path.with_suffix(".index")


class AuditIndex:
    """The index of the log in a folder. A context manager, for one thread."""

    def __init__(self, folder: Path) -> None:
        self._log = log_path(folder)
        self._path = index_path(self._log)
        self._database = self._open()

    @property
    def _blocks(self) -> BlockIndex:
        return BlockIndex(self._database)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        self._database.close()

    def catch_up(self) -> int:
        """Index new entries. Returns the number of indexed entries."""
        try:
            if not self._fits():
                self._make_anew()
            return self._index_rest()
        except sqlite3.OperationalError:
            raise  # The database is busy or the disk full: the index is not damaged.
        except sqlite3.DatabaseError:
            self._make_anew()
            return self._index_rest()

    def search(self, query: Query) -> QueryResult:
        """Search the indexed entries. Call `catch_up` before to include the latest ones."""
        if not 0 < query.limit <= LIMIT_MAX:
            raise UsageError(f"limit: {query.limit} is not within 1 and {LIMIT_MAX}")
        with _transaction(self._database, "DEFERRED"), _EntryReader(self._log) as lines:
            query = self._with_run(query)
            hits = [(at, n, segment, byte) for n, at, segment, byte in self._rows(query)]
            cut = len(hits) <= query.limit and self._looked_through(query)
            entries: dict[int, bytes] = {}
            if not cut:
                hits, cut = self._with_sealed(query, hits, lines, entries)
            found = [
                msgspec.json.decode(entries[n]) if n in entries else lines.entry(n, segment, byte)
                for _, n, segment, byte in hits[: query.limit]
            ]
        return QueryResult(found, len(hits) <= query.limit and not cut)

    # Look-ups in sealed segments (`lookup.py`). Each returns lines, and the first entry that it knows nothing about.

    def about_run(self, run: str) -> tuple[Iterator[bytes], int]:
        with _transaction(self._database, "DEFERRED"):
            return self._lines_with([term("run", run)])

    def of_kinds(self, kinds: Sequence[str]) -> tuple[Iterator[bytes], int]:
        with _transaction(self._database, "DEFERRED"):
            found = self._sealed_kinds(Query(kinds=tuple(kinds)))
            return self._lines_with([EVERY] if found is None else [term("kind", kind) for kind in found])

    def begun(self) -> tuple[Iterator[bytes], int]:
        with _transaction(self._database, "DEFERRED"):
            return (iter(list(self._blocks.begun())), self._blocks.end()) if self._fits() else (iter(()), 0)

    def _lines_with(self, terms: list[int]) -> tuple[Iterator[bytes], int]:
        if not self._fits():
            return iter(()), 0
        return _lines_of(self._log, sorted(self._blocks.newest_first(terms, None, None))), self._blocks.end()

    # Queries of sealed segments

    def _with_sealed(
        self, query: Query, hits: list[_Hit], reader: _EntryReader, entries: dict[int, bytes]
    ) -> tuple[list[_Hit], bool]:
        """One more than the limit of these hits and those in blocks, newest first, and whether the search was cut short.

        `entries` gets the lines of hits in blocks.
        """
        blocks, best, examined = self._blocks, sorted(hits), 0
        first, *others = self._terms(query)
        part = _part_of_each(query)
        for block in blocks.newest_first(first, query.since, query.until):
            if len(best) > query.limit and best[0][0] > block.latest:
                break
            if examined >= EXAMINED_MAX:
                return sorted((hit for hit in best if hit[0] > block.latest), reverse=True), True
            if not all(blocks.has(block, terms) for terms in others):
                examined += 1
                continue
            matches = [one for one in reader.rows(block, part) if _matches(one[0], query)]
            examined += 0 if matches else block.entries
            for row, line in matches:
                entries[row.n] = line
                heapq.heappush(best, (row.at, row.n, row.segment, row.byte))
                if len(best) > query.limit + 1:
                    entries.pop(heapq.heappop(best)[1], None)
        return sorted(best, reverse=True), False

    def _terms(self, query: Query) -> list[list[int]]:
        """For each field of the query, the terms of which a block must have one. The most selective field comes first."""
        found = []
        for field in _FIELDS:
            if field == "kind":
                if (kinds := self._sealed_kinds(query)) is not None:
                    found.append([term(field, kind) for kind in kinds])
            elif (value := getattr(query, field)) is not None:
                found.append([term(field, str(value))])
        return found or [[EVERY]]

    def _sealed_kinds(self, query: Query) -> list[str] | None:
        """The matching kinds in blocks, or None for any kind."""
        if not (ranges := _kind_ranges(query)):
            return None
        found = {kind for within in ranges for kind in self._blocks.names("kind", *within, KINDS_MAX)}
        return None if len(found) >= KINDS_MAX else sorted(found)

    # Queries of the active segment

    def _with_run(self, query: Query) -> Query:
        """Replace the beginning of a run's id by the whole id if only one run matches, since whole ids have an index."""
        if query.run_begins is None or query.run is not None:
            return query
        begins, below = query.run_begins, query.run_begins + _LAST
        statement = (
            "SELECT (SELECT min(run) FROM entries WHERE run >= :begins AND run < :below),"
            " (SELECT max(run) FROM entries WHERE run >= :begins AND run < :below)"
        )
        active = self._database.execute(statement, {"begins": begins, "below": below}).fetchone()
        runs = {*filter(None, active), *self._blocks.names("run", begins, below, 2)}
        return replace(query, run=min(runs, default=begins)) if len(runs) < 2 else query

    def _rows(self, query: Query) -> Iterator[tuple[int, float, int, int]]:
        """One more than the limit, newest first: (n, at, segment, byte)."""
        found = [self._rows_of(query, kind) for kind in self._kinds(query)]
        merged = heapq.merge(*found, key=itemgetter(1, 0), reverse=True)
        return islice(merged, query.limit + 1)

    def _rows_of(self, query: Query, kind: str | None) -> Iterator[tuple[int, float, int, int]]:
        index, inner, outer, values = _conditions(query, kind)
        # The inner select reads a bounded number of entries in the order of its index; the outer one checks the other fields.
        statement = (
            f"SELECT n, at, segment, byte FROM (SELECT * FROM entries INDEXED BY {index} WHERE {inner} "  # noqa: S608
            f"ORDER BY at DESC, n DESC LIMIT {EXAMINED_MAX}) WHERE {outer} LIMIT :rows"
        )
        return self._database.execute(statement, {**values, "rows": query.limit + 1})

    def _looked_through(self, query: Query) -> bool:
        """Whether a search for a second field stopped at `EXAMINED_MAX`."""
        for kind in self._kinds(query):
            index, inner, outer, values = _conditions(query, kind)
            if outer == "1":
                continue
            statement = (
                f"SELECT 1 FROM entries INDEXED BY {index} WHERE {inner} LIMIT 1 OFFSET {EXAMINED_MAX}"  # noqa: S608
            )
            if self._database.execute(statement, values).fetchone():
                return True
        return False

    def _kinds(self, query: Query) -> list[str] | list[None]:
        """The matching kinds in the log, or `[None]` for any kind."""
        if not (ranges := _kind_ranges(query)):
            return [None]
        found = set(self._kinds_within(ranges))
        return sorted(kind for kind in found if not query.kinds or kind.startswith(query.kinds))

    def _kinds_within(self, ranges: Iterable[tuple[str, str]]) -> Iterator[str]:
        """Find kinds by one index lookup each."""
        for lowest, below in ranges:
            at, inclusive = lowest, True
            for _ in range(KINDS_MAX):
                comparison = ">=" if inclusive else ">"
                row = self._database.execute(
                    f"SELECT min(kind) FROM entries WHERE kind {comparison} ? AND kind < ?",  # noqa: S608
                    (at, below),
                ).fetchone()
                if row[0] is None:
                    break
                at, inclusive = row[0], False
                yield at
            else:
                raise UsageError(f"more than {KINDS_MAX} kinds of entries begin so", hint="ask for fewer")

    # Indexing

    def _open(self) -> sqlite3.Connection:
        database = sqlite3.connect(self._path, timeout=BUSY_TIMEOUT_S, isolation_level=None)
        self._path.chmod(0o600)
        try:
            # Entries that a power cut removes from the index are indexed again.
            database.execute("PRAGMA journal_mode = WAL")
            database.execute("PRAGMA synchronous = OFF")
            (format_,) = database.execute("PRAGMA user_version").fetchone()
        except sqlite3.DatabaseError:
            database.close()
            self._remove()
            return self._open()
        if format_ != FORMAT:
            self._create(database)
        return database

    @staticmethod
    def _create(database: sqlite3.Connection) -> None:
        with _transaction(database):
            (format_,) = database.execute("PRAGMA user_version").fetchone()
            if format_ == FORMAT:
                return  # Another process was first.
            for table in ("entries", *block_index.TABLES):
                database.execute(f"DROP TABLE IF EXISTS {table}")
            for statement in _SCHEMA.split(";"):
                database.execute(statement)
        if format_:
            with suppress(sqlite3.OperationalError):  # Another process uses it: later entries fill the room.
                database.execute("VACUUM")

    def _remove(self) -> None:
        for suffix in ("", "-wal", "-shm"):
            self._path.with_name(self._path.name + suffix).unlink(missing_ok=True)

    def _make_anew(self) -> None:
        self.close()
        self._remove()
        self._database = self._open()

    def _fits(self) -> bool:
        """Whether the last indexed entries are in the log at their positions, and no older segment has come back."""
        row = self._database.execute(
            "SELECT n, segment, byte FROM entries ORDER BY n DESC LIMIT 1"
        ).fetchone()
        first, last = self._blocks.first(), self._blocks.last()
        try:
            with _EntryReader(self._log) as lines:
                if row is not None:
                    lines.entry(*row)
                if last is not None:
                    lines.entry(last.n, last.segment, last.byte)
                if first is None or not first.n or not is_kept(self._log, first.segment):
                    return True
                oldest = lines.entry(first.n, first.segment, first.byte)
        except Corrupt:
            return False
        before = _SEGMENT_NAME.search(oldest["subject"]) if oldest["kind"] == SEGMENT else None
        return before is None or not is_kept(self._log, int(before[1]))

    def _index_rest(self) -> int:
        self._forget_dropped()
        while self._index_sealed() or self._index_some():
            pass
        lowest, highest = self._database.execute(
            "SELECT (SELECT min(n) FROM entries), (SELECT max(n) FROM entries)"
        ).fetchone()
        first = self._blocks.first()
        return (0 if lowest is None else int(highest - lowest + 1)) + (
            0 if first is None else self._blocks.end() - first.n
        )

    def _index_some(self) -> bool:
        """Index the entries of one transaction. Returns whether there may be more."""
        with _transaction(self._database):
            (last,) = self._database.execute("SELECT max(n) FROM entries").fetchone()
            first = self._blocks.end() if last is None else last + 1
            rows = [row for row, _, _ in islice(_indexed(self._log, first), ROWS_AT_ONCE)]
            self._database.executemany(_INSERT, rows)
        return len(rows) == ROWS_AT_ONCE

    def _index_sealed(self) -> bool:
        """Put the entries of one transaction into blocks, in the place of their rows. Returns whether there were any."""
        blocks, end = self._blocks, active_first(self._log) or 0
        if blocks.end() >= end:
            return False
        with _transaction(self._database):
            sealed = takewhile(lambda one: one[0].n < end, _indexed(self._log, blocks.end()))
            found = list(islice(sealed, ROWS_AT_ONCE))
            for _, group in groupby(found, key=lambda one: (one[0].segment, one[0].byte // BLOCK_BYTES)):
                _add_block(blocks, list(group))
            self._database.execute("DELETE FROM entries WHERE n < ?", (blocks.end() if found else end,))
        return bool(found)

    def _forget_dropped(self) -> None:
        first = self._blocks.first()
        if first is not None and not is_kept(self._log, first.segment):
            kept = sealed_segments(self._log)
            with _transaction(self._database):
                self._blocks.forget_before(kept[0].first if kept else self._blocks.end())


def _add_block(blocks: BlockIndex, found: list[tuple[_Row, _Indexed, bytes]]) -> None:
    rows = [row for row, _, _ in found]
    values = {(field, getattr(row, field)) for row in rows for field in _FIELDS}
    names = [(field, value) for field, value in values if field in ("kind", "run") and value is not None]
    for row, entry, line in found:
        # A trace of a run has the entries of its agents too.
        for named in (row.subject, row.subject.partition("/")[2].partition(".")[0]):
            if named.startswith("r-"):
                values.add(("run", named))
        if row.kind == EFFECT_BEGUN:
            blocks.effect_began(row.subject, repr(entry.detail.key), row.n, line)
        elif row.kind in EFFECT_ENDED:
            blocks.effect_ended(row.subject, repr(entry.detail.key))
    terms = [
        term(field, str(bool(value) if field == "refused" else value))
        for field, value in values
        if value is not None
    ]
    first, times, size = rows[0], [row.at for row in rows], sum(len(line) for _, _, line in found)
    block = Block(first.n, rows[-1].n + 1 - first.n, first.segment, first.byte, size, min(times), max(times))
    blocks.add(block, terms, names)


def _kind_ranges(query: Query) -> list[tuple[str, str]]:
    """The ranges of kinds in which those lie that match; none for any kind."""
    if (wanted := query.kind) is not None:
        return [(wanted, f"{wanted}\0"), (f"{wanted}.", f"{wanted}/")]
    return [(begins, begins + _LAST) for begins in query.kinds]


def _part_of_each(query: Query) -> bytes:
    """Bytes that each matching line has: the other lines of a block need not be decoded."""
    texts = (query.run, query.subject, query.subject_has, query.run_begins, query.kind, query.tenant)
    more = (
        query.kinds[0] if len(query.kinds) == 1 else "",
        "refused" if query.refused else "",
        query.producer,
    )
    return next((text.encode() for text in (*texts, *more) if text and _PLAIN.fullmatch(text)), b"")


def _matches(row: _Row, query: Query) -> bool:
    """The test of `_conditions`, for the rows of the active segment."""
    return (
        (query.since is None or row.at >= query.since)
        and (query.until is None or row.at < query.until)
        and (query.kind is None or f"{row.kind}.".startswith(f"{query.kind}."))
        and (not query.kinds or row.kind.startswith(query.kinds))
        and row.kind != query.but
        and query.subject in (None, row.subject)
        and (query.subject_has or "") in row.subject
        and query.run in (None, row.run)
        and (query.run_begins is None or (row.run is not None and row.run.startswith(query.run_begins)))
        and query.tenant in (None, row.tenant)
        and query.producer in (None, row.producer)
        and query.refused in (None, bool(row.refused))
    )


def _lines_of(path: Path, blocks: list[Block]) -> Iterator[bytes]:
    for segment, within in groupby(blocks, key=lambda block: block.segment):
        if is_kept(path, segment):
            with _EntryReader(path) as reader:
                for block in within:
                    yield from reader.lines(block)


def _conditions(query: Query, kind: str | None) -> tuple[str, str, str, dict[str, Any]]:
    """The SQL index to use, the condition for it, the condition for the rows it gives, and the values of both."""
    fields = {name: getattr(query, name) for name in (*_FIELDS, *_CONDITIONS)}
    fields["kind"] = kind
    given = {name: value for name, value in fields.items() if value is not None}
    conditions = {name: _CONDITIONS.get(name, f"{name} = :{name}") for name in given}
    first = next((name for name in _FIELDS if name in given), "")
    looked_up = [name for name in (first,) if name]
    if first == "tenant" and "refused" in given:
        looked_up.append("refused")
    inner = [conditions[name] for name in looked_up]
    if query.since is not None:
        inner.append("at >= :since")
    if query.until is not None:
        inner.append("at < :until")
    outer = [conditions[name] for name in given if name not in looked_up]
    run_below = (query.run_begins or "") + _LAST
    values = {**given, "since": query.since, "until": query.until, "run_below": run_below}
    return _FIELDS.get(first, "by_at"), " AND ".join(inner) or "1", " AND ".join(outer) or "1", values


def _indexed(path: Path, first: int) -> Iterator[tuple[_Row, _Indexed, bytes]]:
    for file in open_segments(path, first):
        byte = file.tell()
        file.seek(0)
        try:
            segment = _decode(file.readline(LINE_BYTES_MAX)).index
        except msgspec.DecodeError:
            return  # The active segment, whose first line is not whole yet.
        file.seek(byte)
        for line in iter(lambda file=file: file.readline(LINE_BYTES_MAX), b""):  # type: ignore[misc]
            if not line.endswith(b"\n"):
                return
            try:
                entry = _decode(line)
            except msgspec.DecodeError as error:
                raise Corrupt(f"{file.name}, byte {byte}: {error}", hint="see `aip audit verify`") from None
            yield _row(entry, segment, byte), entry, line
            byte += len(line)


def _row(entry: _Indexed, segment: int, byte: int) -> _Row:
    said, tenant = (
        value if isinstance(value, str) else "" for value in (entry.detail.run, entry.detail.tenant)
    )
    return _Row(
        entry.index,
        entry.at,
        entry.kind,
        entry.subject,
        entry.producer,
        run_said(said, entry.kind, entry.subject) or None,
        tenant or None,
        int(is_refusal_kind(entry.kind)),
        segment,
        byte,
    )


class _EntryReader:
    """Reads single entries from the log's files by their indexed positions."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._files: dict[int, BinaryIO] = {}

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        for file in self._files.values():
            file.close()

    def entry(self, index: int, segment: int, byte: int) -> dict[str, Any]:
        file = self._file(segment)
        file.seek(byte)
        try:
            entry: dict[str, Any] = msgspec.json.decode(file.readline(LINE_BYTES_MAX))
            if entry["index"] == index:
                return entry
        except (msgspec.DecodeError, KeyError, TypeError):
            pass  # Another line than the index says: raise the error below.
        raise _not_there(file, byte, index)

    def lines(self, block: Block) -> list[bytes]:
        file = self._file(block.segment)
        file.seek(block.byte)
        return io.BytesIO(file.read(block.size)).readlines()

    def rows(self, block: Block, part: bytes) -> Iterator[tuple[_Row, bytes]]:
        """The entries of a block whose lines have these bytes."""
        for line in [line for line in self.lines(block) if part in line]:
            try:
                entry = _decode(line)
            except msgspec.DecodeError:
                entry = None
            if entry is None or not 0 <= entry.index - block.n < block.entries:
                raise _not_there(self._file(block.segment), block.byte, block.n)
            yield _row(entry, block.segment, block.byte), line

    def _file(self, segment: int) -> BinaryIO:
        if segment not in self._files:
            if len(self._files) >= OPEN_FILES_MAX:
                self._files.pop(next(iter(self._files))).close()
            self._files[segment] = self._open(segment)
        return self._files[segment]

    def _open(self, segment: int) -> BinaryIO:
        try:
            return open_sealed(self._path, segment)
        except FileNotFoundError:
            return self._path.open("rb")  # Not sealed yet. (If it was dropped, the entry is not found.)


def _not_there(file: BinaryIO, byte: int, index: int) -> Corrupt:
    return Corrupt(
        f"{file.name}, byte {byte}: not entry {index}, which the index has there",
        hint="see `aip audit verify`",
    )


@contextmanager
def _transaction(database: sqlite3.Connection, kind: str = "IMMEDIATE") -> Iterator[None]:
    """By default a write transaction from its beginning on, so that two processes that catch up take turns."""
    database.execute(f"BEGIN {kind}")
    try:
        yield
    except BaseException:
        database.execute("ROLLBACK")
        raise
    database.execute("COMMIT")
