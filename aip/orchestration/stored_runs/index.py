"""Lists the runs of a data directory, with an index that caches a short view of each run.

A run's process writes `view.json` when it exits. The index rereads that file only if the file has been replaced. Active runs
are not indexed: their views come from their processes.

The index is saved in `state/runs.index`, so that later processes can reuse it. That file is only a cache. If it is missing or
has another format version, all views are read again.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import msgspec

from ...base.system.listing import run_ids
from ...errors import AIPError, Corrupt, UsageError
from ...storage import stores
from ...storage.at_rest import read_file, write_file
from ...storage.settings import Home
from ..machine.run_lifecycle import RunState
from . import SPEC_FILE, VIEW_FILE, ShortView, decode_short, stored_run

if TYPE_CHECKING:
    from ...results.runs import RunRow, RunView

FORMAT = 1  # Increase this when the keys of a row change.
# The maximum number of rows that `rows_of` caches in memory. Each takes about a kilobyte.
RECENT_MAX = 20_000
# The index file is saved again after this many runs have been newly indexed. Saving more often gains little, since reading the
# views of this many runs takes only a few milliseconds.
KEPT_EVERY = 100


class RunFilter(msgspec.Struct, frozen=True):
    """Selects the runs that a list shows. A field that is left out matches all runs."""

    states: frozenset[str] = frozenset()
    search: str = ""  # Text to find in the run's id, plan name, person or error, ignoring case.
    by: str = ""  # Only runs that this person submitted. The prefix `user:` is optional.
    since_s: float | None = None  # Only runs accepted at this time or later.
    until_s: float | None = None  # Only runs accepted before this time.
    waits: bool = False  # Only runs that wait for a person: for a decision, an answer, or more budget.

    def __post_init__(self) -> None:
        known = (*RunState, "unreadable")
        for state in sorted(self.states.difference(known)):
            raise UsageError(f"no run has the state {state!r:.40}", hint=f"use one of {', '.join(known)}")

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
    row: Any  # A `RunRow`. Its keys are not validated, since `FORMAT` determines them.


class _File(msgspec.Struct, array_like=True):
    format: int
    entries: dict[str, _Entry]


_decode_file = msgspec.msgpack.Decoder(_File).decode


class RunIndex:
    def __init__(self, home: Home, *, keeps: bool = False) -> None:
        """If `keeps` is true, the index is saved to disk; otherwise it is updated only in memory."""
        self._home = home
        self._path = stores.RUN_INDEX.at(home)
        self._keeps = keeps
        self._entries: dict[str, _Entry] | None = None
        self._recent: dict[str, _Entry] = {}  # The rows that `rows_of` has read, by run id.
        self._new = 0  # The number of entries that are not in the file yet.
        self._lock = threading.Lock()

    def rows(
        self,
        only: Callable[[str], bool] = lambda run: True,
        live: Callable[[str], RunView | None] = lambda run: None,
    ) -> list[RunRow]:
        """Return short views of all runs, newest first. An unreadable run is listed with the reason.

        `live` returns the view of a run that has a process, and None for any other. Each row has the run's `project`, which is
        "" for the default project and None while the run is being submitted.
        """
        if not self._home.runs.exists():
            return []
        names = run_ids(self._home.runs)[::-1]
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
        """Return the rows of the named runs without loading the index file. Runs that no longer exist are left out."""
        if len(self._recent) > RECENT_MAX:
            self._recent = {}
        runs = str(self._home.runs)
        there = (run for run in names if os.path.lexists(f"{runs}/{run}"))
        return [self._row(self._recent, runs, run, live(run)) for run in there]

    def _row(self, entries: dict[str, _Entry], runs: str, run: str, live: RunView | None) -> RunRow:
        if live is not None:
            return msgspec.convert(live, ShortView).row(run, project_of_run(self._home, run))
        try:
            status = os.stat(f"{runs}/{run}/{VIEW_FILE}")  # Using `Path` here would be five times slower.
        except OSError:  # The run has no saved view, or the folder is not a run.
            return self._short(run).row(run, project_of_run(self._home, run))
        entry = entries.get(run)
        if entry is None or (entry.mtime_ns, entry.size_bytes) != (status.st_mtime_ns, status.st_size):
            row = self._short(run).row(run, project_of_run(self._home, run))
            entry = entries[run] = _Entry(status.st_mtime_ns, status.st_size, row)
            self._new += entries is self._entries
        cached: RunRow = entry.row
        return cached

    def _short(self, run: str) -> ShortView:
        try:
            try:
                return decode_short(read_file(self._home.runs / run / VIEW_FILE))
            except FileNotFoundError, NotADirectoryError:
                return msgspec.convert(stored_run(self._home, run), ShortView)
        except (AIPError, msgspec.DecodeError) as error:
            return ShortView(state="unreadable", reason=str(error))

    def _read(self) -> dict[str, _Entry]:
        try:
            stored = _decode_file(read_file(self._path))
        except FileNotFoundError, msgspec.DecodeError, Corrupt:
            return {}
        return stored.entries if stored.format == FORMAT else {}

    def _write(self, entries: dict[str, _Entry]) -> None:
        if (
            self._home.has_database
        ):  # This folder may be a mirror, which only the holder's commits may change.
            return
        self._path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        data = msgspec.msgpack.encode(_File(FORMAT, entries))
        write_file(self._path, data, sync=False)
        self._new = 0


class _Owner(msgspec.Struct):
    project: str = ""


_decode_owner = msgspec.msgpack.Decoder(_Owner).decode


def project_of_run(home: Home, run: str) -> str | None:
    """Return the project of a run, or None if its specification cannot be read. No other field is decoded."""
    try:
        return _decode_owner(read_file(home.runs / run / SPEC_FILE)).project
    except msgspec.DecodeError, OSError, Corrupt:
        return None
