"""Queries the audit log through an SQLite index. The index is stored beside the log, and can be deleted at any time.

The log consists of one growing file (the active segment) and finished files (sealed segments). For the active segment, the
index holds each entry's position, time, kind, subject, run, tenant, producer and refusal flag. For sealed segments, the index
records only which blocks of entries contain each value (`block_index.py`).

Results are read from the log itself, and checked against the index. The index is rebuilt if it is missing, damaged, in an older
format, or belongs to another log. Rebuilding takes about ten seconds for a million entries.

Results are sorted by their timestamps, newest first. A query on one field uses one SQL index, with or without a time range. A
query on two fields looks up the field that comes first in `_FIELDS`. It then scans the matches for the other field. The scan
examines up to `EXAMINED_MAX` entries in the active segment, and that many again in the sealed segments. If it reaches a limit,
the result's `complete` is false.

`entry_fields.py` defines which run an entry belongs to, and which entries are refusals.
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

FORMAT = 3  # An index with a different format version is rebuilt.
ROWS_AT_ONCE = 5_000  # The rows indexed per transaction, which blocks other writers for about 50 ms.
LIMIT_MAX = 10_000
EXAMINED_MAX = 100_000  # The maximum number of entries that one query scans (about 50 ms).
# The maximum number of kinds that a query may match, since each needs its own lookup. Kinds are defined by code, not by data.
KINDS_MAX = 1_000
BUSY_TIMEOUT_S = 30.0
OPEN_FILES_MAX = 8  # The maximum segment files that a query keeps open at once. It may read a thousand.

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
# Maps query fields to SQL indexes, most selective first. A query uses the index of the first listed field that it sets.
_FIELDS = {
    "run": "by_run",
    "subject": "by_subject",
    "producer": "by_producer",
    "kind": "by_kind",
    "tenant": "by_tenant",
    "refused": "by_refused",
}
# The SQL conditions for the filters that have no index. They are applied to the rows found through an indexed field.
_CONDITIONS = {
    "run_begins": "run >= :run_begins AND run < :run_below",
    "subject_has": "instr(subject, :subject_has) > 0",
    "but": "kind <> :but",
}
_LAST = chr(0x10FFFF)  # Appended to a prefix, this character sorts after every string with that prefix.
# Matches text that appears in a JSON line without escapes.
_PLAIN = re.compile(r"[A-Za-z0-9 _.:/@#+=-]+")
_SEGMENT_NAME = re.compile(r"-(\d+)\.jsonl")
_INSERT = "INSERT INTO entries VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?)"


@dataclass(frozen=True, slots=True)
class Query:
    """A search of the audit log; all fields that are set must match. `kind` includes subkinds: `effect` matches `effect.begun`.

    The command line uses `kinds` (prefixes of kinds, one of which must match), `run_begins` (a prefix of a run's id) and
    `subject_has` (a substring of the subject). `but` is a kind to exclude.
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
    """The matching entries, newest first. If `complete` is false, a limit was reached and older entries may match too."""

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


_Hit = tuple[float, int, int, int]  # A query hit: time, entry index, segment and byte offset.

_decode = msgspec.json.Decoder(_Indexed).decode


def index_path(path: Path) -> Path:
    return path.with_suffix(".index")


class AuditIndex:
    """The SQLite index of the audit log in a folder. Use it as a context manager, from a single thread."""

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
                self._recreate()
            return self._index_rest()
        except sqlite3.OperationalError:
            raise  # A busy database or a full disk is no reason to rebuild the index.
        except sqlite3.DatabaseError:
            self._recreate()
            return self._index_rest()

    def search(self, query: Query) -> QueryResult:
        """Search the indexed entries. Call `catch_up` first to include the latest entries."""
        if not 0 < query.limit <= LIMIT_MAX:
            raise UsageError(f"limit: {query.limit} is not between 1 and {LIMIT_MAX}")
        with _transaction(self._database, "DEFERRED"), _EntryReader(self._log) as lines:
            query = self._with_run(query)
            hits = [(at, n, segment, byte) for n, at, segment, byte in self._rows(query)]
            cut = len(hits) <= query.limit and self._hit_scan_limit(query)
            entries: dict[int, bytes] = {}
            if not cut:
                hits, cut = self._with_sealed(query, hits, lines, entries)
            results = [
                msgspec.json.decode(entries[n]) if n in entries else lines.entry(n, segment, byte)
                for _, n, segment, byte in hits[: query.limit]
            ]
        return QueryResult(results, len(hits) <= query.limit and not cut)

    # Lookups in sealed segments, used by `lookup.py`. Each returns the matching lines and the index of the first entry that it
    # did not search.

    def about_run(self, run: str) -> tuple[Iterator[bytes], int]:
        with _transaction(self._database, "DEFERRED"):
            return self._lines_with([term("run", run)])

    def of_kinds(self, kinds: Sequence[str]) -> tuple[Iterator[bytes], int]:
        with _transaction(self._database, "DEFERRED"):
            matching = self._sealed_kinds(Query(kinds=tuple(kinds)))
            return self._lines_with(
                [EVERY] if matching is None else [term("kind", kind) for kind in matching]
            )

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
        """Search the log's sealed segments, and merge the matches with the `hits` already found.

        Return a pair: the newest `query.limit + 1` hits, and whether the search stopped at `EXAMINED_MAX`.

        The log line of each new hit is added to `entries`, under its entry's index.
        """
        blocks, best, examined = self._blocks, sorted(hits), 0
        first, *others = self._terms(query)
        part = _required_bytes(query)
        for block in blocks.newest_first(first, query.since, query.until):
            if len(best) > query.limit and best[0][0] > block.latest:
                break
            if examined >= EXAMINED_MAX:
                return sorted((hit for hit in best if hit[0] > block.latest), reverse=True), True
            if not all(blocks.has(block, terms) for terms in others):
                examined += 1
                continue
            matches = [pair for pair in reader.rows(block, part) if _matches(pair[0], query)]
            examined += 0 if matches else block.entries
            for row, line in matches:
                entries[row.n] = line
                heapq.heappush(best, (row.at, row.n, row.segment, row.byte))
                if len(best) > query.limit + 1:
                    entries.pop(heapq.heappop(best)[1], None)
        return sorted(best, reverse=True), False

    def _terms(self, query: Query) -> list[list[int]]:
        """Return a list of terms per query field, most selective field first. A block must contain a term from each list."""
        terms = []
        for field in _FIELDS:
            if field == "kind":
                if (kinds := self._sealed_kinds(query)) is not None:
                    terms.append([term(field, kind) for kind in kinds])
            elif (value := getattr(query, field)) is not None:
                terms.append([term(field, str(value))])
        return terms or [[EVERY]]

    def _sealed_kinds(self, query: Query) -> list[str] | None:
        """Return the kinds in sealed segments that match the query, or None for any kind."""
        if not (ranges := _kind_ranges(query)):
            return None
        kinds = {kind for within in ranges for kind in self._blocks.names("kind", *within, KINDS_MAX)}
        return None if len(kinds) >= KINDS_MAX else sorted(kinds)

    # Queries of the active segment

    def _with_run(self, query: Query) -> Query:
        """Replace a run id prefix with the full id if only one run matches, since full ids are indexed."""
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
        """Yield up to `limit + 1` matching rows as (n, at, segment, byte), newest first."""
        cursors = [self._rows_of(query, kind) for kind in self._kinds(query)]
        merged = heapq.merge(*cursors, key=itemgetter(1, 0), reverse=True)
        return islice(merged, query.limit + 1)

    def _rows_of(self, query: Query, kind: str | None) -> Iterator[tuple[int, float, int, int]]:
        index, inner, outer, values = _conditions(query, kind)
        # The inner SELECT reads up to `EXAMINED_MAX` rows through the SQL index, newest first. The outer SELECT applies the
        # remaining filters.
        statement = (
            f"SELECT n, at, segment, byte FROM (SELECT * FROM entries INDEXED BY {index} WHERE {inner} "  # noqa: S608
            f"ORDER BY at DESC, n DESC LIMIT {EXAMINED_MAX}) WHERE {outer} LIMIT :rows"
        )
        return self._database.execute(statement, {**values, "rows": query.limit + 1})

    def _hit_scan_limit(self, query: Query) -> bool:
        """Return whether the query skipped rows, because its index lookup gave more than `EXAMINED_MAX` rows to filter."""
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
        """Return the indexed kinds that match the query, or `[None]` for any kind."""
        if not (ranges := _kind_ranges(query)):
            return [None]
        kinds = set(self._kinds_within(ranges))
        return sorted(kind for kind in kinds if not query.kinds or kind.startswith(query.kinds))

    def _kinds_within(self, ranges: Iterable[tuple[str, str]]) -> Iterator[str]:
        """Yield the distinct kinds in the given ranges, using one index lookup per kind."""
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
                raise UsageError(
                    f"more than {KINDS_MAX} kinds of entries begin with this prefix",
                    hint="use a longer prefix to ask for fewer",
                )

    # Methods that build the index

    def _open(self) -> sqlite3.Connection:
        database = sqlite3.connect(self._path, timeout=BUSY_TIMEOUT_S, isolation_level=None)
        self._path.chmod(0o600)
        try:
            # Syncing is unnecessary, since entries lost in a power cut are indexed again.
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
                return  # Another process has already created the tables.
            for table in ("entries", *block_index.TABLES):
                database.execute(f"DROP TABLE IF EXISTS {table}")
            for statement in _SCHEMA.split(";"):
                database.execute(statement)
        if format_:
            # If the database is busy, skip freeing the space. Later entries will reuse it.
            with suppress(sqlite3.OperationalError):
                database.execute("VACUUM")

    def _remove(self) -> None:
        for suffix in ("", "-wal", "-shm"):
            self._path.with_name(self._path.name + suffix).unlink(missing_ok=True)

    def _recreate(self) -> None:
        self.close()
        self._remove()
        self._database = self._open()

    def _fits(self) -> bool:
        """Return whether the index still matches the log.

        The index is stale if the last indexed entries are no longer at their recorded positions. It is also stale if somebody
        has restored a log file that precedes all indexed files.
        """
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
        """Index one transaction's worth of entries. Returns whether there may be more."""
        with _transaction(self._database):
            (last,) = self._database.execute("SELECT max(n) FROM entries").fetchone()
            first = self._blocks.end() if last is None else last + 1
            rows = [row for row, _, _ in islice(_indexed(self._log, first), ROWS_AT_ONCE)]
            self._database.executemany(_INSERT, rows)
        return len(rows) == ROWS_AT_ONCE

    def _index_sealed(self) -> bool:
        """Index the next batch of entries from the log's finished files (sealed segments).

        These entries are indexed in blocks, so their individual rows are deleted. Returns whether there was anything to index.
        """
        blocks, end = self._blocks, active_first(self._log) or 0
        if blocks.end() >= end:
            return False
        with _transaction(self._database):
            sealed = takewhile(lambda item: item[0].n < end, _indexed(self._log, blocks.end()))
            batch = list(islice(sealed, ROWS_AT_ONCE))
            for _, group in groupby(batch, key=lambda item: (item[0].segment, item[0].byte // BLOCK_BYTES)):
                _add_block(blocks, list(group))
            self._database.execute("DELETE FROM entries WHERE n < ?", (blocks.end() if batch else end,))
        return bool(batch)

    def _forget_dropped(self) -> None:
        first = self._blocks.first()
        if first is not None and not is_kept(self._log, first.segment):
            segments = sealed_segments(self._log)
            with _transaction(self._database):
                self._blocks.forget_before(segments[0].first if segments else self._blocks.end())


def _add_block(blocks: BlockIndex, found: list[tuple[_Row, _Indexed, bytes]]) -> None:
    rows = [row for row, _, _ in found]
    values = {(field, getattr(row, field)) for row in rows for field in _FIELDS}
    names = [(field, value) for field, value in values if field in ("kind", "run") and value is not None]
    for row, entry, line in found:
        # The subject may be a run's id (`r-…`), or an agent's address such as `writer/r-….x`. In both cases, index the entry
        # under that run too.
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
    """Return the string ranges that contain the matching kinds. The list is empty if the query does not filter by kind."""
    if (wanted := query.kind) is not None:
        return [(wanted, f"{wanted}\0"), (f"{wanted}.", f"{wanted}/")]
    return [(begins, begins + _LAST) for begins in query.kinds]


def _required_bytes(query: Query) -> bytes:
    """Return bytes that every matching line must contain, so that other lines can be skipped without decoding."""
    texts = (query.run, query.subject, query.subject_has, query.run_begins, query.kind, query.tenant)
    more = (
        query.kinds[0] if len(query.kinds) == 1 else "",
        "refused" if query.refused else "",
        query.producer,
    )
    return next((text.encode() for text in (*texts, *more) if text and _PLAIN.fullmatch(text)), b"")


def _matches(row: _Row, query: Query) -> bool:
    """Return whether a row matches the query. This mirrors the SQL that `_conditions` builds for the active segment."""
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
    """Return the SQL index to use, the indexed condition, the remaining condition, and the parameters of both conditions."""
    fields = {name: getattr(query, name) for name in (*_FIELDS, *_CONDITIONS)}
    fields["kind"] = kind
    filters = {name: value for name, value in fields.items() if value is not None}
    conditions = {name: _CONDITIONS.get(name, f"{name} = :{name}") for name in filters}
    first = next((name for name in _FIELDS if name in filters), "")
    looked_up = [name for name in (first,) if name]
    if first == "tenant" and "refused" in filters:
        looked_up.append("refused")
    inner = [conditions[name] for name in looked_up]
    if query.since is not None:
        inner.append("at >= :since")
    if query.until is not None:
        inner.append("at < :until")
    outer = [conditions[name] for name in filters if name not in looked_up]
    run_below = (query.run_begins or "") + _LAST
    values = {**filters, "since": query.since, "until": query.until, "run_below": run_below}
    return _FIELDS.get(first, "by_at"), " AND ".join(inner) or "1", " AND ".join(outer) or "1", values


def _indexed(path: Path, first: int) -> Iterator[tuple[_Row, _Indexed, bytes]]:
    for file in open_segments(path, first):
        byte = file.tell()
        file.seek(0)
        try:
            segment = _decode(file.readline(LINE_BYTES_MAX)).index
        except msgspec.DecodeError:
            return  # The writer has just begun this file, and its first line is not complete yet.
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
    run, tenant = (
        value if isinstance(value, str) else "" for value in (entry.detail.run, entry.detail.tenant)
    )
    return _Row(
        entry.index,
        entry.at,
        entry.kind,
        entry.subject,
        entry.producer,
        run_said(run, entry.kind, entry.subject) or None,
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
        except msgspec.DecodeError, KeyError, TypeError:
            pass
        raise _not_there(file, byte, index)

    def lines(self, block: Block) -> list[bytes]:
        file = self._file(block.segment)
        file.seek(block.byte)
        return io.BytesIO(file.read(block.size)).readlines()

    def rows(self, block: Block, part: bytes) -> Iterator[tuple[_Row, bytes]]:
        """Yield (index row, log line) for the entries in `block`. Lines that do not contain the bytes `part` are skipped."""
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
            # The segment may not be sealed yet, so open the file that is still being written. If the segment was deleted
            # instead, the caller will not find its entry in this file.
            return self._path.open("rb")


def _not_there(file: BinaryIO, byte: int, index: int) -> Corrupt:
    return Corrupt(
        f"{file.name}, byte {byte}: not entry {index}, which the index has there",
        hint="see `aip audit verify`",
    )


@contextmanager
def _transaction(database: sqlite3.Connection, kind: str = "IMMEDIATE") -> Iterator[None]:
    """Run a transaction. By default it takes the write lock at once, so that two indexing processes take turns."""
    database.execute(f"BEGIN {kind}")
    try:
        yield
    except BaseException:
        database.execute("ROLLBACK")
        raise
    database.execute("COMMIT")
