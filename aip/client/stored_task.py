"""One task of a run as its files show it: attempts, input, output, and the source of its error.

This needs no running platform. The run may be going on.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

from aip.actors.records.run_spec import folder, read_spec

from ..orchestration.stored_journal import journaled_drawing, journaled_task, journaled_values
from ..orchestration.stored_runs import has_begun
from ..orchestration.task_detail import TaskValues
from ..results.runs import TaskDetail
from ..storage.settings import Home

Json = dict[str, Any]

LINES_AROUND = 3  # Before and after the line that raised an error.
SOURCE_BYTES_MAX = 2**20
LINE_CHARS_MAX = 400


def stored_task(home: Home, run: str, task: str, unit: int | None = None) -> TaskDetail:
    """The task in detail. Raises `NotFound`."""
    found = journaled_task(_begun(home, run), home.artifacts, task, unit)
    failed = (one["error"]["location"] for one in found["attempts"] if one["error"])
    location = next(filter(None, failed), "")
    return {**found, "source": source_of(home, run, str(location))}


def stored_values(home: Home, run: str, task: str, unit: int = 0) -> TaskValues:
    """The whole input and output of one unit of a task. Raises `NotFound`."""
    return journaled_values(_begun(home, run), home.artifacts, task, unit)


def stored_drawing(home: Home, run: str) -> Json:
    """The boxes and lines of a run's graph (`aip/orchestration/drawing.py`)."""
    read_spec(home, run)  # Raises `NotFound`.
    if not has_begun(home, run):
        return {"boxes": [], "lines": [], "tasks": 0}
    return journaled_drawing(folder(home, run), home.artifacts)


def _begun(home: Home, run: str) -> Path:
    read_spec(home, run)  # Raises `NotFound`.
    return folder(home, run)


def source_of(home: Home, run: str, location: str) -> Json | None:
    """The lines around `FILE:LINE` in the run's own code; None for any other place.

    An agent can name any place in its errors, so only files of the run's bundles are read.
    """
    name, _, number = location.rpartition(":")
    if not name or not number.isdecimal() or len(number) > 9:
        return None
    for code in _bundles(home, run):
        path = (code / name).resolve()
        if path.is_relative_to(code.resolve()) and path.is_file() and path.stat().st_size <= SOURCE_BYTES_MAX:
            lines = path.read_text(errors="replace").splitlines()
            first = max(1, int(number) - LINES_AROUND)
            around = lines[first - 1 : int(number) + LINES_AROUND]
            return {
                "file": name,
                "line": int(number),
                "first": first,
                "lines": [line[:LINE_CHARS_MAX] for line in around],
            }
    return None


def _bundles(home: Home, run: str) -> Iterator[Path]:
    """The folders of the run's code. A specification names them by their former place, from which the home may have moved."""
    spec = read_spec(home, run)
    for one in (spec, *spec.plans.values()):
        for root in dict.fromkeys(use.spec.code_root for use in one.pools if use.spec.code_root):
            if (home.code / Path(root).name).is_dir():
                yield home.code / Path(root).name
