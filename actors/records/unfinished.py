"""Lists the runs and services of a data directory that have not ended, and finds a plan's latest run, without a platform."""

from __future__ import annotations

from contextlib import suppress

from aip.errors import NotFound
from aip.orchestration.stored_runs.index import RunIndex
from aip.orchestration.stored_runs.listing import RunList
from aip.storage.settings import Home

from .run_spec import RunSpec, read_spec

RUNS_SEARCHED = 20  # The latest runs of a plan's name among which that of its project is searched.


def unfinished_runs(home: Home) -> list[RunSpec]:
    specs: list[RunSpec] = []
    for row in RunIndex(home).rows():
        if row["finished_at_s"] is None:
            # A crash during a submission leaves a folder without a specification. That run was never accepted.
            with suppress(NotFound):
                specs.append(read_spec(home, row["run"]))
    return specs


def latest_run(home: Home, project: str, plan: str) -> str:
    """Return the id of a plan's latest run that is no rehearsal, or "" if none is stored."""
    for run in RunList(RunIndex(home).rows, home).of_plan(plan, RUNS_SEARCHED):
        with suppress(NotFound):  # The run was just removed.
            if (spec := read_spec(home, run)).project == project and not spec.rehearsal:
                return run
    return ""
