"""The list of a home's runs, with an index: a short view of each run, which is read only once.

The process of a run leaves `view.json` when it ends. The index reads it again only after the file was replaced. Runs at work are
shown as their processes say, and are not indexed.

`state/runs.index` keeps the index for the next process. It is a cache: without it, or in another format, all views are read
again.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from ...errors import AIPError, Corrupt
from ...storage import stores
from ...storage.at_rest import read_file, write_file
from ...storage.settings import Home
from . import SPEC_FILE, VIEW_FILE, ShortView, decode_short, stored_run

if TYPE_CHECKING:
    from ...results.runs import RunRow, RunView

FORMAT = 1  # Changes with the keys of a row.
RECENT_MAX = 20_000  # Rows of pages and of open runs that stay in memory, with about a kilobyte each.
# New entries until the file is written again: reading so many views takes some milliseconds.
KEPT_EVERY = 100


class RunFilter(msgspec.Struct, frozen=True):
    """Which runs a list shows; a field that is left out allows all."""

    states: frozenset[str] = frozenset()
    search: str = ""  # Part of the run's id, its plan's name, its person or its error, in any case.
    by: str = ""  # The person, with or without `user:`.
    since_s: float | None = None  # Accepted at this time or later.
    until_s: float | None = None  # Accepted before this time.
    waits: bool = False  # Only runs that wait for a person: for a decision, an answer, or more budget.

    def fits(self, row: Mapping[str, Any]) -> bool:
        at_s = row.get("accepted_at_s")
        return (
            (not self.states or row.get("state") in self.states)
            and (not self.waits or bool(row["gates"]) or row["out_of_budget"])
            and (not self.by or row["submitted_by"].removeprefix("user:") == self.by.removeprefix("user:"))
            and (self.since_s is None or (at_s is not None and at_s >= self.since_s))
            and (self.until_s is None or (at_s is not None and at_s < self.until_s))
            and (not self.search or self._is_in(row))
        )

    def _is_in(self, row: Mapping[str, Any]) -> bool:
        searched = "\n".join(str(row.get(key, "")) for key in ("run", "plan", "submitted_by", "error"))
        return self.search.casefold() in searched.casefold()


class _Entry(msgspec.Struct, array_like=True):
    mtime_ns: int
    size_bytes: int
    row: Any  # A `RunRow`. Its keys follow from `FORMAT`, and are not checked.


class _File(msgspec.Struct, array_like=True):
    format: int
    entries: dict[str, _Entry]


_decode_file = msgspec.msgpack.Decoder(_File).decode


class RunIndex:
    def __init__(self, home: Home, *, keeps: bool = False) -> None:
        """`keeps`: whether it writes its file."""
        self._home = home
        self._path = stores.RUN_INDEX.at(home)
        self._keeps = keeps
        self._entries: dict[str, _Entry] | None = None
        self._recent: dict[str, _Entry] = {}  # Of `rows_of`.
        self._new = 0  # Entries that the file does not have.
        self._lock = threading.Lock()

    def rows(
        self,
        only: Callable[[str], bool] = lambda run: True,
        live: Callable[[str], RunView | None] = lambda run: None,
    ) -> list[RunRow]:
        """Short views of all runs, newest first. An unreadable run is listed with the reason.

        `live` gives the view of a run that has a process, and None for all others. A row has the run's `project`: "" for the
        home's own, None while the run is being submitted.
        """
        try:
            names = sorted(os.listdir(self._home.runs), reverse=True)
        except FileNotFoundError:
            return []
        with self._lock:
            if self._entries is None:
                self._entries = self._read()
            runs = str(self._home.runs)
            rows = [self._row(self._entries, runs, run, live(run)) for run in names if only(run)]
            for removed in self._entries.keys() - names:
                del self._entries[removed]
            if self._keeps and self._new >= KEPT_EVERY:
                self._write(self._entries)
        return rows

    def rows_of(
        self, names: Sequence[str], live: Callable[[str], RunView | None] = lambda run: None
    ) -> list[RunRow]:
        """The rows of some runs, without the file of the index. Those that were removed meanwhile are left out."""
        if len(self._recent) > RECENT_MAX:
            self._recent = {}
        runs = str(self._home.runs)
        there = (run for run in names if os.path.lexists(f"{runs}/{run}"))
        return [self._row(self._recent, runs, run, live(run)) for run in there]

    def _row(self, entries: dict[str, _Entry], runs: str, run: str, live: RunView | None) -> RunRow:
        if live is not None:
            return msgspec.convert(live, ShortView).row(run, project_of_run(self._home, run))
        try:
            found = os.stat(f"{runs}/{run}/{VIEW_FILE}")  # A `Path` takes five times as long.
        except OSError:  # It has no last view, or is no run.
            return self._short(run).row(run, project_of_run(self._home, run))
        known = entries.get(run)
        if known is None or (known.mtime_ns, known.size_bytes) != (found.st_mtime_ns, found.st_size):
            row = self._short(run).row(run, project_of_run(self._home, run))
            known = entries[run] = _Entry(found.st_mtime_ns, found.st_size, row)
            self._new += entries is self._entries
        kept: RunRow = known.row
        return kept

    def _short(self, run: str) -> ShortView:
        try:
            try:
                return decode_short(read_file(self._home.runs / run / VIEW_FILE))
            except (FileNotFoundError, NotADirectoryError):
                return msgspec.convert(stored_run(self._home, run), ShortView)
        except (AIPError, msgspec.DecodeError) as error:
            return ShortView(state="unreadable", reason=str(error))

    def _read(self) -> dict[str, _Entry]:
        try:
            found = _decode_file(read_file(self._path))
        except (FileNotFoundError, msgspec.DecodeError, Corrupt):
            return {}
        return found.entries if found.format == FORMAT else {}

    def _write(self, entries: dict[str, _Entry]) -> None:
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        data = msgspec.msgpack.encode(_File(FORMAT, entries))
        write_file(self._path, data, sync=False)
        self._new = 0


class _Owner(msgspec.Struct):
    project: str = ""


_decode_owner = msgspec.msgpack.Decoder(_Owner).decode


def project_of_run(home: Home, run: str) -> str | None:
    """The project of a run; None where its specification is lost. Commands that list runs need nothing else of it."""
    try:
        return _decode_owner(read_file(home.runs / run / SPEC_FILE)).project
    except (msgspec.DecodeError, OSError, Corrupt):
        return None
