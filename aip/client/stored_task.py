"""Reads one task of a run from the run's files: its attempts, input, output, and the source code of its error.

No running platform is needed, and the run may still be in progress.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from aip.actors.records.run_spec import folder, read_spec

from ..orchestration.stored_runs import has_begun
from ..orchestration.views.items import ItemFilter, items_in
from ..orchestration.views.stored_journal import journaled_drawing, journaled_task, journaled_values
from ..orchestration.views.task_detail import Json, TaskValues
from ..results.runs import ItemPage, TaskDetail
from ..storage.settings import Home

LINES_AROUND = 3  # The number of source lines shown before and after the line that raised an error.
SOURCE_BYTES_MAX = 2**20
LINE_CHARS_MAX = 400


def stored_task(home: Home, run: str, task: str, unit: int | None = None) -> TaskDetail:
    """Return a task's attempts, and the input and output of one of its items. Raises `NotFound`.

    `unit` is the index of that item, by default the first that failed.
    """
    detail = journaled_task(_begun(home, run), home.artifacts, task, unit)
    own = (attempt for attempt in detail["attempts"] if attempt["unit"] == detail["unit"])
    failed = (attempt["error"]["location"] for attempt in own if attempt["error"])
    error = detail.get("error")
    location = error["details"].get("location", "") if error else next(filter(None, failed), "")
    return {**detail, "source": source_of(home, run, str(location))}


def stored_values(home: Home, run: str, task: str, unit: int = 0) -> TaskValues:
    """Return the untruncated input and output of a task's item with the index `unit`. Raises `NotFound`."""
    return journaled_values(_begun(home, run), home.artifacts, task, unit)


def stored_items(home: Home, run: str, task: str, wanted: ItemFilter, start: int, limit: int) -> ItemPage:
    """Return a page of the items of a `for_each`. Raises `NotFound`."""
    return items_in(_begun(home, run), home.artifacts).page(task, wanted, start, limit)


def stored_drawing(home: Home, run: str) -> Json:
    """Return the boxes and lines of a run's graph (`aip/orchestration/views/drawing.py`)."""
    read_spec(home, run)  # This call raises `NotFound` for an unknown run.
    if not has_begun(home, run):
        return {"boxes": [], "lines": [], "tasks": 0}
    return journaled_drawing(folder(home, run), home.artifacts)


def _begun(home: Home, run: str) -> Path:
    read_spec(home, run)  # This call raises `NotFound` for an unknown run.
    return folder(home, run)


def source_of(home: Home, run: str, location: str) -> Json | None:
    """Return the source lines around `FILE:LINE` in the run's own code, or None for any other location.

    An agent can put any location in its errors, so only files in the run's bundles are read.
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
    """Yield the folders of the run's code.

    The run's spec has their full paths, but the data directory may have moved since. So look them up by name in `home.code`.
    """
    spec = read_spec(home, run)
    for plan in (spec, *spec.plans.values()):
        for root in dict.fromkeys(use.spec.code_root for use in plan.pools if use.spec.code_root):
            if (home.code / Path(root).name).is_dir():
                yield home.code / Path(root).name
