"""Lists, counts and finds the runs of a data directory, at a cost that does not grow with the number of ended runs.

The catalog (`catalog.py`) selects the runs, and only their views are read. There are exceptions. The cost of a search by time
grows with the number of runs in that period. A search by text reads all runs (`index.py`), since the catalog has no plain text.
If there is no catalog, every query reads all runs.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Protocol

from ...base.ids import LAST, RUN, run_named
from ..machine.run_lifecycle import ENDED

if TYPE_CHECKING:
    from ...results.runs import RunRow
    from ...storage.settings import Home
    from .catalog import RunCatalog
    from .index import RunFilter

NAMED_MAX = 10_000  # The maximum number of matching runs that the error for an ambiguous id prefix counts.


class ListsRuns(Protocol):
    def runs(self) -> list[RunRow]: ...


class RunList:
    """Queries the runs of the data directory `home`. `every` returns the rows of all runs, `some` those of given ids.

    A `project` of None means all projects.
    """

    def __init__(
        self,
        every: Callable[[], list[RunRow]],
        home: Home | None = None,
        some: Callable[[list[str]], list[RunRow]] = lambda runs: [],
    ) -> None:
        self._every = every
        self._home = home
        self._some = some

    @contextmanager
    def _catalog(self) -> Iterator[RunCatalog | None]:
        if self._home is None:
            yield None
            return
        from .catalog import reading

        with reading(self._home) as catalog:
            yield catalog

    def _all(self, project: str | None) -> list[RunRow]:
        rows = (row for row in self._every() if project is None or row["project"] == project)
        return sorted(rows, key=_id, reverse=True)

    def page(
        self, wanted: RunFilter, limit: int, before: str = "", project: str | None = None
    ) -> tuple[list[RunRow], int]:
        """Return the newest matching runs whose ids sort before `before`, and the total number of matching runs."""
        states = (
            []
            if wanted.waits
            else [str(state) for state in ENDED if not wanted.states or state in wanted.states]
        )
        opened: list[str] | None = None
        ended, count = list[str](), 0
        with self._catalog() as catalog:
            if catalog is not None and not (wanted.search and states):
                opened = catalog.open_runs(project)
                if states:
                    ended, count = _ended(catalog, wanted, states, limit, before, project)
        rows = list(filter(wanted.fits, self._all(project) if opened is None else self._some(opened)))
        page = [row for row in (*rows, *self._some(ended)) if not before or row["run"] < before]
        return sorted(page, key=_id, reverse=True)[:limit], len(rows) + count

    def unfinished(self, project: str | None = None) -> list[RunRow]:
        """Return the runs that have not ended, newest first."""
        with self._catalog() as catalog:
            opened = None if catalog is None else catalog.open_runs(project)
        rows = self._all(project) if opened is None else self._some(opened)
        return [row for row in rows if row.get("state") not in ENDED]

    def counts(self, project: str | None = None) -> dict[str, int]:
        """Return the number of runs in each state."""
        with self._catalog() as catalog:
            opened = None if catalog is None else catalog.open_runs(project)
            totals = {} if catalog is None else catalog.totals(project)
        rows = self._all(project) if opened is None else self._some(opened)
        ended = Counter({state: runs for state, (runs, _) in totals.items()})
        return dict(Counter(row["state"] for row in rows) + ended)

    def beginning_with(self, beginning: str, limit: int) -> list[RunRow]:
        """Return the newest runs whose ids have this prefix."""
        with self._catalog() as catalog:
            if catalog is not None:
                return self._some(catalog.beginning_with(beginning, limit))
        return [row for row in self._all(None) if _id(row).startswith(beginning)][:limit]

    def of_plan(self, plan: str, limit: int) -> list[str]:
        """Return the ids of the newest runs of plans with this name."""
        with self._catalog() as catalog:
            if catalog is not None:
                return catalog.of_plan(plan, limit)
        return [_id(row) for row in self._all(None) if row["plan"] == plan][:limit]

    def named(self, typed: str) -> str:
        """Resolve a run id, an id prefix or `last` to a run id. Raises the errors of `run_named`."""
        if self._home is not None and RUN.match(typed) and (self._home.runs / typed).is_dir():
            return typed
        with self._catalog() as catalog:
            if catalog is not None:
                beginnings = () if typed == LAST else (typed, f"r-{typed}")
                matches = {run for prefix in beginnings for run in catalog.beginning_with(prefix, NAMED_MAX)}
                return run_named(typed, {*matches, *catalog.beginning_with("", 1)})
        return run_named(typed, map(_id, self._every()))


def run_list(reader: ListsRuns) -> RunList:
    """Return the `RunList` of a platform or a data directory. For a remote platform, the list uses its `runs` method."""
    existing = getattr(reader, "_run_list", None)
    return existing if isinstance(existing, RunList) else RunList(reader.runs)


def _ended(
    catalog: RunCatalog, wanted: RunFilter, states: list[str], limit: int, before: str, project: str | None
) -> tuple[list[str], int]:
    """Return the ended runs of a page, and the total number of matching ended runs."""
    if wanted.since_s is not None or wanted.until_s is not None:
        since_s = -math.inf if wanted.since_s is None else wanted.since_s
        until_s = math.inf if wanted.until_s is None else wanted.until_s
        runs = catalog.ended_accepted(since_s, until_s, wanted.by, project, states)
        return [run for run in runs if not before or run < before][:limit], len(runs)
    if wanted.by:
        return catalog.ended_of(wanted.by, project, states, before, limit)
    count = sum(runs for state, (runs, _) in catalog.totals(project).items() if state in states)
    return catalog.ended_runs(project, states, before, limit), count


def _id(row: RunRow) -> str:
    return row["run"]
