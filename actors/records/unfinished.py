"""Lists the runs and services of a data directory that have not ended. No platform needs to run."""

from __future__ import annotations

from contextlib import suppress

from aip.errors import NotFound
from aip.orchestration.stored_runs.index import RunIndex
from aip.storage.settings import Home

from .run_spec import RunSpec, read_spec


def unfinished_runs(home: Home) -> list[RunSpec]:
    specs: list[RunSpec] = []
    for row in RunIndex(home).rows():
        if row["finished_at_s"] is None:
            # A crash during a submission leaves a folder without a specification. That run was never accepted.
            with suppress(NotFound):
                specs.append(read_spec(home, row["run"]))
    return specs
