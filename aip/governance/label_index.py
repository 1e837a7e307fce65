"""An SQLite index (`labels.index`) of the session labels file, to look up one session's labels without reading all others.

The index is a cache, and is neither replicated nor backed up. A `Mark` is a position up to which the file is indexed, with a
digest of the file's content.

Another process may empty the index at any time, and a look-up would then wrongly find no labels. So each look-up also checks,
in the same transaction, that the index still contains the caller's `Mark`. Every method raises `IndexLost` in place of SQLite's
errors.
"""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import NamedTuple

BUSY_S = 5.0
CACHE_KIB = 256  # The cache is small, since every process on a node has its own connection.

_SCHEMA = (
    "CREATE TABLE IF NOT EXISTS labels (session TEXT, label TEXT, PRIMARY KEY (session, label)) WITHOUT ROWID",
    "CREATE TABLE IF NOT EXISTS marks (facts INTEGER PRIMARY KEY, size_bytes INTEGER, digest BLOB)",
)


class IndexLost(Exception):
    """The label index is unusable, so the caller must read the labels file instead."""

    @property
    def is_damage(self) -> bool:
        """Whether the index's content is corrupt, as opposed to a disk error."""
        return type(self.__cause__) is sqlite3.DatabaseError


class Mark(NamedTuple):
    """A position in the session labels file.

    `facts` counts the label records before the position, including deleted ones. `size_bytes` is the byte offset. `digest`
    identifies the file's content up to that offset.
    """

    facts: int
    size_bytes: int
    digest: bytes


class LabelIndex:
    """An SQLite index of labels by session. Only the process that holds the labels file's lock may write to it."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._connection: sqlite3.Connection | None = None

    @contextmanager
    def _using(self) -> Iterator[sqlite3.Connection]:
        try:
            if self._connection is None:
                self._connection = sqlite3.connect(
                    self._path, timeout=BUSY_S, isolation_level=None, check_same_thread=False
                )
                self._connection.execute(f"PRAGMA cache_size = -{CACHE_KIB}")
            yield self._connection
        except (sqlite3.Error, OSError, UnicodeEncodeError) as error:
            self.close()
            raise IndexLost(str(error)) from error

    def labels(self, session: str, mark: Mark) -> tuple[str, ...]:
        """Return a session's sorted labels: all that were added before the file position `mark`, and perhaps later ones."""
        query = """SELECT label FROM marks LEFT JOIN labels ON session = ?
                   WHERE facts = ? AND size_bytes = ? AND digest = ?"""
        with self._using() as connection:
            rows = connection.execute(query, (session, *mark)).fetchall()
        if not rows:
            raise IndexLost(
                "the label index is unusable: the index was emptied or rebuilt by another process"
            )
        return tuple(sorted(label for (label,) in rows if label is not None))

    def last_mark(self, facts_max: int) -> Mark | None:
        query = "SELECT * FROM marks WHERE facts <= ? ORDER BY facts DESC LIMIT 1"
        with self._using() as connection:
            return next(map(Mark._make, connection.execute(query, (facts_max,)).fetchall()), None)

    def extend(self, parts: Iterable[tuple[Iterable[tuple[str, str]], Mark]]) -> None:
        """Add all parts in one transaction. Each part has (session, label) pairs and the file position after them."""
        with self._using() as connection, connection:
            connection.execute("BEGIN IMMEDIATE")
            for statement in _SCHEMA:
                connection.execute(statement)
            for pairs, mark in parts:
                connection.executemany("INSERT OR IGNORE INTO labels VALUES (?, ?)", pairs)
                connection.execute("INSERT OR REPLACE INTO marks VALUES (?, ?, ?)", mark)

    def empty(self) -> None:
        """Delete everything in the index, even if it is damaged. The file is not deleted, since other processes have it open."""
        self.close()
        try:
            with self._using() as connection:
                connection.executescript(
                    "BEGIN IMMEDIATE; DROP TABLE IF EXISTS marks; DROP TABLE IF EXISTS labels; COMMIT"
                )
        except IndexLost as lost:
            if not lost.is_damage:
                raise
            os.truncate(self._path, 0)

    def close(self) -> None:
        if self._connection is not None:
            self._connection.close()
            self._connection = None
