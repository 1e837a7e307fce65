"""Reads the `Charge` for the sums of spending from the two entries of a model's step."""

from __future__ import annotations

import os
from collections.abc import Mapping
from functools import lru_cache
from pathlib import Path

from aip.errors import AIPError
from aip.runtime.fallback import model_name
from aip.runtime.spending import Charge
from aip.runtime.transcript import StepBegun, StepEnded
from aip.runtime.transcript_files import RUN
from aip.runtime.transcript_view import told_by
from aip.settings import Home
from aip.stored_runs import SPEC_FILE

RUNS_MAX = 1_000  # Runs whose models are cached.
NAME_CHARS_MAX = 200


def charge_of(home: Home, begun: StepBegun, ended: StepEnded) -> Charge | None:
    """The charge under the vendor's name of the model that has answered. None for other steps, and for calls that were free."""
    told = told_by(begun, ended) if begun.kind == "model" and begun.number == ended.number else None
    if told is None:
        return None
    name = model_name(begun.target)
    is_proxied = begun.target.startswith("models.") and "@" not in begun.target
    if (ended.error is None or is_proxied) and isinstance(told.get("model"), str):  # It may be a fallback.
        name = told["model"]
    run = begun.target.partition("/")[2].partition(".")[0]
    return Charge.of(_models(home, run).get(name, name)[:NAME_CHARS_MAX], told["usage"])


def _models(home: Home, run: str) -> Mapping[str, str]:
    """The vendors' names of a run's models, by their names in its plan. A service may get another plan."""
    if not RUN.match(run):
        return {}
    try:
        return _read_models(home.root, run, os.stat(_spec_file(home.root, run)).st_mtime_ns)
    except (OSError, AIPError):  # The name in the plan stands in: the step must be recorded.
        return {}


@lru_cache(RUNS_MAX)
def _spec_file(home: Path, run: str) -> Path:
    return Home(home).runs / run / SPEC_FILE


@lru_cache(RUNS_MAX)
def _read_models(home: Path, run: str, changed_ns: int) -> Mapping[str, str]:
    from ..records.run_spec import read_spec  # Most shards never see a model.

    return read_spec(Home(home), run).models()
