"""Durations of tasks in earlier runs of a plan, from their journals: a new run starts the longest tasks first.

Only ended runs count, which are those with a final view. They are searched newest first by plan name, and the search is bounded
because the new run waits for it. Unreadable journals are skipped and reported: a damaged old journal must not prevent a run.
"""

from __future__ import annotations

import json
import time
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

from aip.base.system.listing import run_ids
from aip.errors import AIPError
from aip.migrations.plans import stored_plan
from aip.orchestration.machine import run_events as ev
from aip.orchestration.plan import Plan
from aip.orchestration.planner import Measured, measure, weights
from aip.orchestration.stored_runs import VIEW_FILE
from aip.orchestration.stored_runs.catalog import reading
from aip.runtime.journal import log as journal
from aip.storage.at_rest import read_file
from aip.storage.settings import Home

RUNS_MAX = 3  # The maximum number of earlier runs read. A thousand steps take about 30 ms to read.
LOOKED_AT_MAX = 50  # The maximum number of ended runs examined, including those of other plans.
FILE_BYTES_MAX = 8 * 2**20  # The largest view or journal that is read, enough for a plan of 20,000 tasks.
# Measurements are cached for this multiple of the time that it took to read them.
FRESH_TIMES = 1_000

Earlier = tuple[Plan, list[dict[str, Any]]]


class History:
    """Caches task durations from earlier runs, for all runs in a process. Thread-safe."""

    def __init__(self, home: Home) -> None:
        self._home = home
        self._recent: dict[str, tuple[float, Measured]] = {}  # Plan name -> (expiry time, measurements)

    def weights(
        self, run: str, plan: Plan, inputs: Mapping[str, Any]
    ) -> tuple[dict[str, float] | None, dict[str, str]]:
        """Return the expected seconds by task (None without earlier runs), and the error text by id of each unreadable run."""
        now, began_s = time.monotonic(), time.thread_time()
        recent = {name: entry for name, entry in self._recent.items() if now < entry[0]}
        if plan.name in recent:
            return weights(plan, recent[plan.name][1], inputs), {}
        earlier, unreadable = _earlier(self._home, run, plan)
        measured = measure(reversed(earlier))
        if earlier:
            until = now + FRESH_TIMES * (time.thread_time() - began_s)
            self._recent = {**recent, plan.name: (until, measured)}
        return weights(plan, measured, inputs), unreadable


def _earlier(home: Home, run: str, plan: Plan) -> tuple[list[Earlier], dict[str, str]]:
    earlier: list[Earlier] = []
    unreadable: dict[str, str] = {}
    for folder in _ended(home, run, plan.name):
        try:
            if _plan_name(folder) == plan.name:
                earlier.append(_read(folder, plan))
        except (AIPError, OSError, ValueError) as error:
            unreadable[folder.name] = str(error)[:200]
        if len(earlier) >= RUNS_MAX:
            break
    return earlier, unreadable


def _ended(home: Home, run: str, plan: str) -> Iterator[Path]:
    """Yield the folders of ended runs, newest first. If the catalog is available, only this plan's runs are listed."""
    with reading(home, exact=False) as catalog:
        names = None if catalog is None else catalog.of_plan(plan, LOOKED_AT_MAX)
    if names is None:
        names = run_ids(home.runs)[::-1]
    looked_at = 0
    for folder in map(home.runs.joinpath, names):
        if folder.name != run and (folder / VIEW_FILE).is_file():
            yield folder
            looked_at += 1
            if looked_at >= LOOKED_AT_MAX:
                return


def _plan_name(folder: Path) -> str:
    view = folder / VIEW_FILE
    return "" if view.stat().st_size > FILE_BYTES_MAX else str(json.loads(read_file(view))["plan"])


def _read(folder: Path, plan: Plan) -> Earlier:
    place = folder / "journal"
    if sum(path.stat().st_size for path in journal.journal_files(place)) > FILE_BYTES_MAX:
        raise ValueError(f"cannot read an earlier run: its journal is larger than {FILE_BYTES_MAX} bytes")
    events = [event for _, event in ev.recorded(journal.open_copy(place, ev.FORM))]
    accepted = events[0] if events else None
    if not isinstance(accepted, ev.RunAccepted):
        raise ValueError("cannot read an earlier run: its journal does not begin with a `RunAccepted` event")
    is_same = accepted.plan_digest == plan.digest
    of_run = plan if is_same else stored_plan(accepted.plan_source.encode(), folder.name)
    return of_run, [ev.to_json(event) for event in events]
