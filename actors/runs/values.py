"""Stores a run's inputs and results, and describes its outcome: the results in its view, or its failure.

Small values go into the run's journal, and large ones into the artifact store.
"""

from __future__ import annotations

import asyncio
import logging
import time
from typing import Any

from cachetools import FIFOCache

from aip.orchestration.artifact import ArtifactRef
from aip.orchestration.machine import run_events as ev
from aip.orchestration.machine.run import RunMachine
from aip.orchestration.machine.run_lifecycle import BY_RELEASE, RunState
from aip.orchestration.machine.run_retries import unfinished_tasks
from aip.orchestration.machine.run_state import Run
from aip.orchestration.machine.run_tasks import CLEAN_UP_SUFFIX, MESSAGES_CLEAN_UP
from aip.orchestration.plan import Role
from aip.orchestration.views.run_view import view
from aip.results.runs import RunView
from aip.runtime import codec
from aip.runtime.stranded import Stranded
from aip.runtime.waits import DIVERGED
from aip.storage.settings import DEFAULT_LIMITS, Home

from ..records.made_effects import left_out_of_compensations
from ..records.run_spec import RunSpec
from .full_disk import across_full_disk
from .shared import Shared

LOADED_MAX = 256  # The maximum number of decoded artifacts cached in memory.

_log = logging.getLogger("aip.stranded")


class RunValues:
    def __init__(self, run: str, shared: Shared) -> None:
        self._run = run
        self._gate, self._store = shared.gate, shared.artifacts
        self._loaded: FIFOCache[ArtifactRef, Any] = FIFOCache(LOADED_MAX)

    def store_if_large(self, data: bytes) -> ev.Value:
        if len(data) <= DEFAULT_LIMITS.inline_bytes_max:
            return data
        ref = self._store.put(data)
        self._store.hold(self._run, [ref])
        return ref

    async def stored(self, data: bytes) -> ev.Value:
        async def store() -> ev.Value:
            return self.store_if_large(data)

        return await across_full_disk(self._gate, store)

    def load(self, ref: ArtifactRef) -> Any:
        if ref not in self._loaded:
            self._loaded[ref] = codec.decode_exact(self._store.get(ref))
        return self._loaded[ref]


def whole_view(machine: RunMachine, spec: RunSpec, version: int) -> RunView:
    """Return the view of a run, with its outputs and what its specification adds."""
    outputs = machine.outputs() if machine.run.state is RunState.SUCCEEDED else None
    result: RunView = {
        **view(machine),
        "outputs": outputs,
        "plan_file": spec.plan_file,
        "version": version,
    }
    if not machine.run.has_ended and (folders := spec.folders()):
        result["folders"] = folders
    if spec.rehearsal:
        result["rehearsal"] = spec.rehearsal.view
    return result


def held_by(run: Run) -> str:
    """Return the release that has paused a run whose work does not fit it, or ""."""
    return run.moved_by if run.state is RunState.PAUSED and run.moved_by.startswith(BY_RELEASE) else ""


async def failure_of(home: Home, spec: RunSpec, run: Run) -> Stranded | None:
    """Describe a run that has failed, is held, or has not undone all its work. A child's failure is its parent's to handle."""
    if by := held_by(run):
        about = spec.project, run.plan.name, DIVERGED, time.time(), spec.submitted_by, run.id, run.plan.name
        return Stranded(run.id, "failed_run", *about, held_by=by)
    if run.finished_at_s is None or run.state is RunState.SUCCEEDED or spec.parent or spec.rehearsal:
        return None
    left = run.error.details.get("not_undone", ()) if run.error else ()
    left = [task for task in left if task != MESSAGES_CLEAN_UP]  # The broker lists these until their retry.
    unfinished = [
        task.name
        for task in run.order
        if task.spec.role is Role.WORK
        and (task.spec.compensate or task.spec.plan)
        and not all(map(task.is_finished, range(task.units.count if task.units else 0)))
    ]
    if unfinished and run.state is not RunState.KILLED:
        try:
            left += await asyncio.to_thread(list, left_out_of_compensations(home, run.id))
        except Exception as error:  # noqa: BLE001 - no damage may keep the run from ending, or from being listed
            _log.warning("The effects of %s cannot be read, so it is listed as not undone: %s", run.id, error)
            left += unfinished
    not_undone = tuple(dict.fromkeys(task.partition(CLEAN_UP_SUFFIX)[0] for task in left))
    if not (run.state is RunState.FAILED or not_undone):
        return None
    return Stranded(
        run.id,
        "failed_run",
        spec.project,
        run.plan.name,
        run.error.code if run.error else "",
        run.finished_at_s,
        person=spec.submitted_by,
        run=run.id,
        plan=run.plan.name,
        tasks=tuple(unfinished_tasks(run)),
        not_undone=not_undone,
    )
