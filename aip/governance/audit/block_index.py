"""The search index for the audit log's finished files (sealed segments). It maps each search term to blocks of entries.

A block holds the entries that start within the same 64 KiB of a segment. Indexing single entries would take three times the
space of the compressed log.

A term is a 32-bit hash of a field and its value (`index.py`). Hashes can collide, so a search may find a block without a
matching entry. The reader therefore checks each entry.

    SQL table   content
    blocks      the location of each block, and the times of its entries
    postings    the blocks that contain each term, ordered by the time of each block's newest entry
    names       entry kinds and run ids, which queries can also match by prefix
    begun       effects that had begun and not ended at the end of the last block
"""

from __future__ import annotations

import heapq
import sqlite3
from collections.abc import Iterable, Iterator, Sequence
from itertools import groupby
from typing import NamedTuple
from zlib import crc32

SCHEMA = """
CREATE TABLE blocks (
    n INTEGER PRIMARY KEY, entries INTEGER NOT NULL, segment INTEGER NOT NULL, byte INTEGER NOT NULL, size INTEGER NOT NULL,
    earliest REAL NOT NULL, latest REAL NOT NULL
);
CREATE INDEX by_span ON blocks (latest - earliest);
CREATE TABLE postings (term INTEGER, latest REAL, n INTEGER, PRIMARY KEY (term, latest, n)) WITHOUT ROWID;
CREATE TABLE names (field TEXT, name TEXT, n INTEGER NOT NULL, PRIMARY KEY (field, name)) WITHOUT ROWID;
CREATE TABLE begun (subject TEXT, key TEXT, n INTEGER NOT NULL, line BLOB NOT NULL, UNIQUE (subject, key));
"""
TABLES = ("blocks", "postings", "names", "begun")
EVERY = 0  # The search term that matches every block.


class Block(NamedTuple):
    """A range of `entries` log entries from index `n`, stored as `size` bytes at offset `byte` of a segment.

    `segment` is the index of that segment's first entry.
    """

    n: int
    entries: int
    segment: int
    byte: int
    size: int
    earliest: float
    latest: float


def term(field: str, value: str) -> int:
    # Shift the hash into the signed 32-bit range, so that SQLite stores it in four bytes.
    return crc32(f"{field}:{value}".encode(errors="replace")) - 2**31


class BlockIndex:
    def __init__(self, database: sqlite3.Connection) -> None:
        self._execute, self._execute_many = database.execute, database.executemany

    def first(self) -> Block | None:
        return self._one("ASC")

    def last(self) -> Block | None:
        return self._one("DESC")

    def end(self) -> int:
        """Return the index of the first entry after the last block."""
        last = self.last()
        return 0 if last is None else last.n + last.entries

    def _one(self, order: str) -> Block | None:
        row = self._execute(f"SELECT * FROM blocks ORDER BY n {order} LIMIT 1").fetchone()  # noqa: S608
        return None if row is None else Block(*row)

    # Methods that change the index

    def add(self, block: Block, terms: Iterable[int], names: Iterable[tuple[str, str]]) -> None:
        self._execute("INSERT INTO blocks VALUES (?, ?, ?, ?, ?, ?, ?)", block)
        postings = [(key, block.latest, block.n) for key in {EVERY, *terms}]
        self._execute_many("INSERT INTO postings VALUES (?, ?, ?)", postings)
        self._execute_many("REPLACE INTO names VALUES (?, ?, ?)", [(*name, block.n) for name in names])

    def effect_began(self, subject: str, key: str, n: int, line: bytes) -> None:
        self._execute(
            "INSERT INTO begun VALUES (?, ?, ?, ?) ON CONFLICT (subject, key) DO UPDATE SET n = excluded.n, line = excluded.line",
            (subject, key, n, line),
        )

    def effect_ended(self, subject: str, key: str) -> None:
        self._execute("DELETE FROM begun WHERE subject = ? AND key = ?", (subject, key))

    def forget_before(self, n: int) -> None:
        """Remove the index rows of all segments before the segment that starts with entry `n`."""
        for table in TABLES:
            self._execute(f"DELETE FROM {table} WHERE n < ?", (n,))  # noqa: S608

    # Methods that read the index

    def begun(self) -> Iterator[bytes]:
        """Yield the `effect.begun` lines of effects that have not ended."""
        return (line for (line,) in self._execute("SELECT line FROM begun ORDER BY rowid"))

    def names(self, field: str, lowest: str, below: str, limit: int) -> list[str]:
        statement = "SELECT name FROM names WHERE field = ? AND name >= ? AND name < ? LIMIT ?"
        return [name for (name,) in self._execute(statement, (field, lowest, below, limit))]

    def newest_first(self, terms: Iterable[int], since: float | None, until: float | None) -> Iterator[Block]:
        """Yield the blocks that contain any of `terms` and may overlap the time range, newest first."""
        (span,) = self._execute("SELECT max(latest - earliest) FROM blocks").fetchone()
        since, until = float("-inf") if since is None else since, float("inf") if until is None else until
        statement = (
            "SELECT blocks.* FROM postings CROSS JOIN blocks USING (n) WHERE term = ? AND postings.latest BETWEEN ? AND ?"
            " AND earliest < ? ORDER BY postings.latest DESC, postings.n DESC"
        )
        # The index sorts blocks by their newest entry, so the query needs an upper bound for that entry's time. A relevant
        # block starts before `until`, and no block lasts longer than `span`. Doubling `span` allows for rounding.
        latest = until + 2 * (span or 0.0)
        streams = [map(Block._make, self._execute(statement, (key, since, latest, until))) for key in terms]
        merged = heapq.merge(*streams, key=lambda block: (block.latest, block.n), reverse=True)
        return (block for block, _ in groupby(merged))

    def has(self, block: Block, terms: Sequence[int]) -> bool:
        """Return whether any entry in the block has one of the hashed search `terms`."""
        statement = "SELECT 1 FROM postings WHERE term = ? AND latest = ? AND n = ?"
        return any(self._execute(statement, (key, block.latest, block.n)).fetchone() for key in terms)
