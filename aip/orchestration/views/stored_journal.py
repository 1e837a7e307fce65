"""Reads the state of a run from its journal. It takes no lock and writes nothing, so the run may still be active."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import Any

from ...errors import AIPError, NotFound
from ...migrations.plans import stored_plan
from ...results.runs import RunEvent, RunView, TaskDetail
from ...runtime import codec
from ...runtime.journal.log import open_copy
from ..artifact import ArtifactStore
from ..machine import run_events as ev
from ..machine.run import RunMachine
from ..machine.run_lifecycle import RunState
from ..machine.run_state import Run
from ..machine.run_values import Load
from ..plan import Plan
from .drawing import drawing
from .run_view import view
from .task_detail import TaskValues, task_detail, task_of, task_values

PLANS_MAX = 4  # The maximum number of cached plans. A parsed plan with 20,000 tasks takes tens of megabytes.


def journaled_events(folder: Path, after: int = 0) -> Iterator[RunEvent]:
    """Yield a run's events after the index `after` as JSON values, each with its index in the journal."""
    for index, event in ev.recorded(open_copy(folder / "journal", ev.FORM), after):
        yield {"index": index, **ev.to_json(event)}


def journaled_view(folder: Path, artifacts: Path) -> RunView | None:
    """Return the view of the run in this folder, with its outputs if it has succeeded. Return None before it is accepted."""
    machine = _machine(folder, artifacts)
    if machine is None:
        return None
    outputs = None
    if machine.run.state is RunState.SUCCEEDED:
        with suppress(AIPError):  # A run whose artifacts are lost is still listed, and can be removed.
            outputs = machine.outputs()
    return {**view(machine), "outputs": outputs}


def journaled_files(folder: Path, artifacts: Path) -> dict[str, str]:
    """Return the files that the run's tasks produced (`output.files`), as text by name."""
    machine = _machine(folder, artifacts)
    return {} if machine is None else machine.files()


def journaled_drawing(folder: Path, artifacts: Path) -> dict[str, Any]:
    """Return the drawing of the run's graph, which is empty before the run is accepted."""
    machine = _machine(folder, artifacts)
    return {"boxes": [], "lines": [], "tasks": 0} if machine is None else drawing(machine.run)


def journaled_task(folder: Path, artifacts: Path, task: str, unit: int | None = None) -> TaskDetail:
    """Return the details of one task of the run. Raises `NotFound`."""
    events = events_in(folder)
    machine = replayed(folder, artifacts, events)
    return task_detail(machine, events, loader(artifacts), task, unit)


def journaled_values(folder: Path, artifacts: Path, task: str, unit: int = 0) -> TaskValues:
    """Return the complete input and output of one unit of a task. Raises `NotFound`."""
    machine = replayed(folder, artifacts, events_in(folder))
    return task_values(machine.run, loader(artifacts), task_of(machine.run, task), unit)


def journaled_run(folder: Path, artifacts: Path, events: list[ev.AnyEvent]) -> Run:
    """Replay these journal events and return the run's state. Raises `NotFound` if there are none."""
    return replayed(folder, artifacts, events).run


@lru_cache(PLANS_MAX)
def _parsed(source: str, name: str) -> Plan:
    return stored_plan(source.encode(), name)


def events_in(folder: Path) -> list[ev.AnyEvent]:
    return [event for _, event in ev.recorded(open_copy(folder / "journal", ev.FORM))]


def loader(artifacts: Path) -> Load:
    store = ArtifactStore(artifacts)
    return lambda ref: codec.decode(store.get(ref))


def _machine(folder: Path, artifacts: Path) -> RunMachine | None:
    events = events_in(folder)
    return replayed(folder, artifacts, events) if events else None


def replayed(folder: Path, artifacts: Path, events: list[ev.AnyEvent]) -> RunMachine:
    if not events:
        raise NotFound(f"run {folder.name} has no journal yet", hint="wait until the run has been accepted")
    last = ev.last_plan(events)
    assert last is not None
    plan = _parsed(last.plan_source, f"{folder.name}/plan.yaml")
    machine = RunMachine(plan, load=loader(artifacts), rng=random.Random(0))
    for event in events:
        machine.run.apply(event)
    return machine
