"""The catalog of a data directory's runs, `cache/runs.sqlite`. It answers queries without reading the runs' folders.

It is a cache. The orchestrator fills it from the files of runs (`actors/retention/catalog.py`), and rebuilds it if it is
missing. Any process may read it. It is neither replicated nor encrypted, so it stores names and idempotency keys as hashes.

An *open* run has not ended, or its end is not recorded yet. The catalog lists its id, and readers get the rest from its files.
For an *ended* run, the catalog has its state, its size, and the names of the agent types, code and artifacts that it uses.

The catalog records the modification time of `runs/`. If anything but the orchestrator changes that folder, the recorded time no
longer matches, and `reading` yields None until the orchestrator has updated the catalog.
"""

from __future__ import annotations

import hashlib
import os
import sqlite3
import threading
from collections.abc import Collection, Iterable, Iterator
from contextlib import closing, contextmanager, suppress
from enum import StrEnum
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from ...base.system.listing import run_ids
from ...base.system.ownership import owned
from ...storage import stores
from ...storage.settings import Home

FILE = f"{stores.CACHE.path}/runs.sqlite"
FORMAT = 2
BUSY_S = 5.0
LOG_BYTES_MAX = 4 * 2**20  # The size limit of SQLite's write-ahead log after a checkpoint.
_LAST = "\U0010ffff"  # This character sorts after every id.

_SCHEMA = """
CREATE TABLE meta (name TEXT PRIMARY KEY, value) WITHOUT ROWID;
CREATE TABLE runs (
    run TEXT PRIMARY KEY, project BLOB, plan BLOB, parent TEXT, key BLOB,
    state TEXT NOT NULL, ended_s REAL, size_bytes INTEGER NOT NULL, usd_micro INTEGER NOT NULL, person BLOB, accepted_s REAL
) WITHOUT ROWID;
CREATE INDEX by_state ON runs (state, run);
CREATE INDEX by_project ON runs (project, state, run);
CREATE INDEX by_plan ON runs (plan, run);
CREATE INDEX by_end ON runs (ended_s, run) WHERE ended_s IS NOT NULL;
CREATE INDEX by_parent ON runs (parent) WHERE parent IS NOT NULL;
CREATE INDEX by_key ON runs (key) WHERE key IS NOT NULL;
CREATE INDEX by_person ON runs (person, project, state, run);
CREATE INDEX by_start ON runs (accepted_s) WHERE accepted_s IS NOT NULL;
CREATE TABLE people (person BLOB, project BLOB, state TEXT, runs INTEGER, PRIMARY KEY (person, project, state)) WITHOUT ROWID;
CREATE TABLE totals (project BLOB, state TEXT, runs INTEGER, size_bytes INTEGER, PRIMARY KEY (project, state)) WITHOUT ROWID;
CREATE TRIGGER filed AFTER INSERT ON runs WHEN new.state != '' BEGIN
    INSERT INTO totals VALUES (new.project, new.state, 1, new.size_bytes)
    ON CONFLICT (project, state) DO UPDATE SET runs = runs + 1, size_bytes = size_bytes + new.size_bytes;
    INSERT INTO people VALUES (new.person, new.project, new.state, 1)
    ON CONFLICT (person, project, state) DO UPDATE SET runs = runs + 1;
END;
CREATE TRIGGER unfiled AFTER DELETE ON runs WHEN old.state != '' BEGIN
    UPDATE totals SET runs = runs - 1, size_bytes = size_bytes - old.size_bytes
    WHERE project = old.project AND state = old.state;
    UPDATE people SET runs = runs - 1 WHERE person = old.person AND project = old.project AND state = old.state;
    DELETE FROM people WHERE person = old.person AND runs = 0;
END;
CREATE TABLE uses (name BLOB, run TEXT, PRIMARY KEY (name, run)) WITHOUT ROWID;
CREATE INDEX by_user ON uses (run);
CREATE TABLE released (digest TEXT PRIMARY KEY) WITHOUT ROWID;
CREATE TABLE spent (run TEXT PRIMARY KEY, project BLOB, ended_s REAL, usd_micro INTEGER) WITHOUT ROWID;
"""


class CatalogState(StrEnum):
    BUILDING = "building"
    # The catalog is being updated for runs that were copied in or deleted by hand.
    CATCHING_UP = "catching up"
    WHOLE = "whole"


class Entry(NamedTuple):
    """A run's entry in the catalog. An open run has an empty `state`."""

    run: str
    project: str | None = None  # None if the run's specification cannot be read.
    plan: str = ""
    parent: str = ""
    key: str = ""
    state: str = ""
    ended_s: float | None = None
    size_bytes: int = 0
    usd_micro: int = 0
    uses: Collection[str] = ()
    released: Collection[str] = ()  # The digests of the artifacts that the run no longer needs.
    person: str = ""
    accepted_s: float | None = None


class Ended(NamedTuple):
    ended_s: float
    run: str
    size_bytes: int


def _hash(name: str) -> bytes:
    return hashlib.sha256(name.encode(errors="surrogatepass")).digest()[:16]


def _person(name: str) -> bytes:
    return _hash(name.removeprefix("user:"))


def _stamp(home: Home) -> str:
    try:
        status = os.stat(home.runs)
    except FileNotFoundError:
        return ""
    return f"{status.st_ino} {status.st_mtime_ns}"


class RunCatalog:
    """Queries the catalog. The methods block, and any thread may call them. A `project` of None means all projects."""

    def __init__(self, home: Home, connection: sqlite3.Connection) -> None:
        self._home = home
        self.connection = connection
        self._lock = threading.RLock()

    def _rows(self, query: str, *values: object) -> list[Any]:
        with self._lock:
            return self.connection.execute(query, values).fetchall()

    def _column(self, query: str, *values: object) -> list[Any]:
        return [row[0] for row in self._rows(query, *values)]

    def noted(self, name: str) -> Any:
        return next(iter(self._column("SELECT value FROM meta WHERE name = ?", name)), None)

    def is_current(self) -> bool:
        """Return whether the catalog lists exactly the runs that are in the `runs/` folder."""
        with self._lock:
            return bool(
                self.noted("progress") == CatalogState.WHOLE and self.noted("stamp") == _stamp(self._home)
            )

    def open_runs(self, project: str | None = None) -> list[str]:
        """Return the ids of the open runs, newest first."""
        if project is None:
            return self._column("SELECT run FROM runs WHERE state = '' ORDER BY run DESC")
        query = "SELECT run FROM runs WHERE project = ? AND state = '' ORDER BY run DESC"
        return self._column(query, _hash(project))

    def ended_runs(self, project: str | None, states: Iterable[str], before: str, limit: int) -> list[str]:
        """Return the newest runs in these states whose ids sort before `before`. An empty `before` sets no bound."""
        whose, values = ("", []) if project is None else ("project = ? AND", [_hash(project)])
        query = f"SELECT run FROM runs WHERE {whose} state = ? AND run < ? ORDER BY run DESC LIMIT ?"  # noqa: S608
        runs = (
            run for state in states for run in self._column(query, *values, state, before or _LAST, limit)
        )
        return sorted(runs, reverse=True)[:limit]

    def ended_of(
        self, person: str, project: str | None, states: Collection[str], before: str, limit: int
    ) -> tuple[list[str], int]:
        """Return a person's newest run ids in `states` that sort before `before`, and the count of all their runs in `states`."""
        digest, page, count = _person(person), list[str](), 0
        groups = "SELECT project, state, runs FROM people WHERE person = ?1 AND (?2 IS NULL OR project = ?2)"
        query = """SELECT run FROM runs INDEXED BY by_person
                   WHERE person = ? AND project = ? AND state = ? AND run < ? ORDER BY run DESC LIMIT ?"""
        for whose, state, runs in self._rows(groups, digest, None if project is None else _hash(project)):
            if state in states:
                page += self._column(query, digest, whose, state, before or _LAST, limit)
                count += runs
        return sorted(page, reverse=True)[:limit], count

    def ended_accepted(
        self, since_s: float, until_s: float, person: str, project: str | None, states: Collection[str]
    ) -> list[str]:
        """Return the ended runs that were accepted in [since_s, until_s), newest first. A `person` of "" means everyone."""
        query = """SELECT run, state FROM runs INDEXED BY by_start WHERE accepted_s >= ?1 AND accepted_s < ?2
                   AND (?3 IS NULL OR person = ?3) AND (?4 IS NULL OR project = ?4) ORDER BY run DESC"""
        whose = _person(person) if person else None, None if project is None else _hash(project)
        return [run for run, state in self._rows(query, since_s, until_s, *whose) if state in states]

    def totals(self, project: str | None = None) -> dict[str, tuple[int, int]]:
        """Return the number and the total size in bytes of the ended runs, by state."""
        query = """SELECT state, sum(runs), sum(size_bytes) FROM totals
                   WHERE runs > 0 AND (?1 IS NULL OR project = ?1) GROUP BY state"""
        rows = self._rows(query, None if project is None else _hash(project))
        return {state: (runs, size_bytes) for state, runs, size_bytes in rows}

    def beginning_with(self, beginning: str, limit: int) -> list[str]:
        """Return the run ids that have this prefix, newest first."""
        query = "SELECT run FROM runs WHERE run >= ? AND run < ? ORDER BY run DESC LIMIT ?"
        return self._column(query, beginning, beginning + _LAST, limit)

    def of_plan(self, plan: str, limit: int) -> list[str]:
        """Return the ids of the runs of this plan, newest first."""
        return self._column(
            "SELECT run FROM runs WHERE plan = ? ORDER BY run DESC LIMIT ?", _hash(plan), limit
        )

    def with_key(self, key: str) -> str:
        """Return the id of the started run that was submitted under this idempotency key, or "" if there is none."""
        return max(self._column("SELECT run FROM runs WHERE key = ?", _hash(key)), default="")

    def spent_since(self, project: str, since_s: float) -> list[tuple[str, float, int]]:
        """Return (id, end time, micro-dollars) for each run that ended since `since_s`, including removed runs.

        A parent run's amount includes the spending of its children.
        """
        query = """SELECT run, ended_s, usd_micro FROM runs INDEXED BY by_end
                   WHERE ended_s >= ?2 AND project = ?1 AND parent IS NULL AND usd_micro > 0
                   UNION ALL SELECT run, ended_s, usd_micro FROM spent WHERE ended_s >= ?2 AND project = ?1"""
        return self._rows(query, _hash(project), since_s)

    def ended_before(self, before_s: float, after: Ended | None, limit: int) -> list[Ended]:
        """Return the runs that ended before `before_s`, oldest first, continuing after the run `after`."""
        query = """SELECT ended_s, run, size_bytes FROM runs
                   WHERE (ended_s, run) > (?, ?) AND ended_s < ? ORDER BY ended_s, run LIMIT ?"""
        start = after or Ended(-1.0, "", 0)
        return list(map(Ended._make, self._rows(query, start.ended_s, start.run, before_s, limit)))

    def children(self, run: str) -> list[str]:
        return self._column("SELECT run FROM runs WHERE parent = ?", run)

    def open_relative(self, run: str) -> str:
        """Return the id of the run's parent or of one of its children that is still open, or "" if none is."""
        query = """SELECT run FROM runs WHERE run = (SELECT parent FROM runs WHERE run = ?1) AND state = ''
                   UNION ALL SELECT run FROM runs INDEXED BY by_parent WHERE parent = ?1 AND state = ''"""
        return min(self._column(query, run), default="")

    def is_used(self, name: str, but: Collection[str] = ()) -> bool:
        """Return whether any ended run outside `but` uses this agent type, code bundle or artifact."""
        query = "SELECT run FROM uses WHERE name = ? ORDER BY run DESC"
        with self._lock, closing(self.connection.execute(query, (_hash(name),))) as users:
            return any(run not in but for (run,) in users)


@contextmanager
def reading(home: Home, *, exact: bool = True) -> Iterator[RunCatalog | None]:
    """Yield a consistent snapshot of the catalog, or None if the caller must read the runs' folders instead.

    With `exact=False`, accept a catalog that is out of date because runs were copied in or deleted by hand.
    """
    try:
        # `Path.as_uri` would import the HTTP client, which slows short commands down.
        uri = f"file://{quote(bytes((home.root / FILE).absolute()))}?mode=ro"
        connection = sqlite3.connect(uri, uri=True, timeout=BUSY_S, isolation_level=None)
    except sqlite3.Error:
        yield None
        return
    with closing(connection):
        catalog, is_fit = RunCatalog(home, connection), False
        with suppress(sqlite3.Error):  # The orchestrator rebuilds a damaged catalog.
            connection.execute("BEGIN")
            if connection.execute("PRAGMA user_version").fetchone() == (FORMAT,):
                is_built = catalog.noted("progress") in (CatalogState.CATCHING_UP, CatalogState.WHOLE)
                is_fit = catalog.is_current() if exact else is_built
        yield catalog if is_fit else None


class CatalogWriter(RunCatalog):
    """The orchestrator's writable catalog. Each change is durable when its method returns. Raises `sqlite3.Error`."""

    def __init__(self, home: Home, term: int) -> None:
        """Open the catalog. Empty it unless the previous orchestrator wrote it for this data directory.

        Orchestrator starts are numbered consecutively. `term` is the number of the previous start.
        """
        home.runs.mkdir(mode=0o700, parents=True, exist_ok=True)
        super().__init__(home, _connect(home.root / FILE))
        owned(self, CatalogWriter.close)
        if not self._is_of(term):
            self.reset()
        self.note(term=term + 1)

    def _is_of(self, term: int) -> bool:
        """Return whether the catalog was written for this `runs/` folder, by orchestrator start number `term` or `term + 1`.

        Copying a data directory creates another `runs/` folder. The copied catalog is then rejected, since it may not match the
        copied runs.
        """
        try:
            return (
                self._column("PRAGMA user_version") == [FORMAT]
                and self.noted("term") in (term, term + 1)
                and str(self.noted("stamp")).split(" ")[0] == _stamp(self._home).split(" ")[0]
            )
        except sqlite3.OperationalError:
            raise  # This is an I/O or locking error, which does not mean that the catalog is damaged.
        except sqlite3.DatabaseError:
            return False

    def reset(self, term: int = 0) -> None:
        """Replace the catalog with an empty one, and store `term` in it.

        `term` is the sequence number of the orchestrator's start.
        """
        path = self._home.root / FILE
        with self._lock:
            self.connection.close()
            for suffix in ("", "-wal", "-shm"):
                Path(f"{path}{suffix}").unlink(missing_ok=True)
            self.connection = _connect(path)
            self.connection.executescript(
                f"PRAGMA journal_mode = WAL; BEGIN; {_SCHEMA} PRAGMA user_version = {FORMAT}; COMMIT;"
            )
            self.note(progress=CatalogState.BUILDING, stamp=_stamp(self._home), term=term)

    def close(self) -> None:
        with self._lock:
            self.connection.close()

    @contextmanager
    def _transaction(self) -> Iterator[None]:
        with self._lock:
            if self.connection.in_transaction:
                yield
                return
            self.connection.execute("BEGIN IMMEDIATE")
            try:
                yield
                self.connection.execute("COMMIT")
            finally:
                self.connection.rollback()  # After a commit, the rollback does nothing.

    def note(self, **values: str | float) -> None:
        with self._transaction():
            self.connection.executemany("INSERT OR REPLACE INTO meta VALUES (?, ?)", values.items())

    @contextmanager
    def changing_folder(self) -> Iterator[None]:
        """Open a transaction in which the caller creates or removes run folders and updates the catalog to match."""
        with self._transaction():
            was_known = self.noted("stamp") == _stamp(self._home)
            yield
            if was_known:
                self.note(stamp=_stamp(self._home))

    def differences(self) -> tuple[list[str], list[str]]:
        """Compare the catalog with the `runs/` folder, and mark the catalog as being updated.

        Return two lists of run ids: those missing from the catalog, and those missing from the folder.
        """
        with self._transaction():
            is_new = self.noted("progress") == CatalogState.BUILDING
            self.note(
                stamp=_stamp(self._home),
                progress=CatalogState.BUILDING if is_new else CatalogState.CATCHING_UP,
            )
            on_disk, listed = set(run_ids(self._home.runs)), set(self._column("SELECT run FROM runs"))
        return sorted(on_disk - listed, reverse=True), sorted(listed - on_disk)

    def enter(self, entries: Iterable[Entry]) -> None:
        """Add or replace the entries of runs.

        An ended run may become active again. The catalog then still stores its idempotency key, and the agent types, code and
        artifacts that it used.
        """
        run = self.connection.execute
        with self._transaction():
            for entry in entries:
                keys = self._column("SELECT key FROM runs WHERE run = ?", entry.run)
                key = _hash(entry.key) if entry.key else next(iter(keys), None)
                project = None if entry.project is None else _hash(entry.project)
                row = (entry.run, project, _hash(entry.plan), entry.parent or None, key)
                figures = (entry.state, entry.ended_s, entry.size_bytes, entry.usd_micro)
                run("DELETE FROM runs WHERE run = ?", (entry.run,))
                run(
                    "INSERT INTO runs VALUES (?, ?, ?, ?, ?, ?, ?, ?, ?, ?, ?)",
                    (*row, *figures, _person(entry.person), entry.accepted_s),
                )
                if entry.state:
                    run("DELETE FROM uses WHERE run = ?", (entry.run,))
                    for name in entry.uses:
                        run("INSERT OR IGNORE INTO uses VALUES (?, ?)", (_hash(name), entry.run))
                    self.release(entry.released)

    def forget(self, runs: Iterable[str], today_s: float) -> None:
        """Remove runs from the catalog. Keep the spending of those that ended since `today_s`, for the daily quotas."""
        spent = """INSERT OR REPLACE INTO spent SELECT run, project, ended_s, usd_micro FROM runs
                   WHERE run = ? AND ended_s >= ? AND parent IS NULL AND usd_micro > 0"""
        with self._transaction():
            self.connection.execute("DELETE FROM spent WHERE ended_s < ?", (today_s,))
            for run in runs:
                self.connection.execute(spent, (run, today_s))
                self.connection.execute("DELETE FROM runs WHERE run = ?", (run,))
                self.connection.execute("DELETE FROM uses WHERE run = ?", (run,))

    def release(self, digests: Iterable[str]) -> None:
        """Record artifacts that a run no longer needs, and that may therefore be unused."""
        with self._transaction():
            self.connection.executemany("INSERT OR IGNORE INTO released VALUES (?)", zip(digests))

    def released(self) -> list[str]:
        return self._column("SELECT digest FROM released")

    def settle(self, digests: Iterable[str]) -> None:
        """Remove artifacts from the candidates for deletion, because they were deleted or another run uses them."""
        with self._transaction():
            self.connection.executemany("DELETE FROM released WHERE digest = ?", zip(digests))


def _connect(path: Path) -> sqlite3.Connection:
    path.parent.mkdir(mode=0o700, exist_ok=True)
    # Create the database file as private. SQLite gives its auxiliary files the same mode.
    os.close(os.open(path, os.O_RDWR | os.O_CREAT, 0o600))
    connection = sqlite3.connect(path, timeout=BUSY_S, isolation_level=None, check_same_thread=False)
    with suppress(sqlite3.DatabaseError):  # If the file is damaged, `CatalogWriter` replaces it later.
        connection.executescript(f"PRAGMA synchronous = FULL; PRAGMA journal_size_limit = {LOG_BYTES_MAX};")
    return connection
