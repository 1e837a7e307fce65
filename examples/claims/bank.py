"""A local bank, whose ledger is an SQLite file. It pays whatever it is asked to, twice if it is asked twice.

It is closed while a file with the ledger's name and the suffix `.closed` exists.
"""

import sqlite3
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

BUSY_S = 60


class Closed(Exception):
    """The bank has refused the request without reading it."""


@contextmanager
def _books(ledger: Path) -> Iterator[sqlite3.Connection]:
    if ledger.with_suffix(".closed").exists():
        raise Closed
    with closing(sqlite3.connect(ledger, timeout=BUSY_S, autocommit=True)) as books:
        books.execute("CREATE TABLE IF NOT EXISTS transfers (reference TEXT, account TEXT, cents INTEGER)")
        yield books


def transfer(ledger: Path, reference: str, account: str, cents: int) -> str:
    with _books(ledger) as books:
        row = books.execute("INSERT INTO transfers VALUES (?, ?, ?)", (reference, account, cents))
        return f"T{row.lastrowid}"


def find(ledger: Path, reference: str) -> str | None:
    with _books(ledger) as books:
        row = books.execute("SELECT rowid FROM transfers WHERE reference = ?", (reference,)).fetchone()
    return f"T{row[0]}" if row else None
