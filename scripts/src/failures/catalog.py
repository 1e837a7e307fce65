"""The systems, programs and scenarios of the benchmark, in the order of its table."""

from __future__ import annotations

from . import on_aip, scenarios
from .systems import Program, System
from .trial import Scenario

SYSTEMS: tuple[System, ...] = (*on_aip.SYSTEMS,)
PROGRAMS: tuple[Program, ...] = (on_aip.MANAGER,)
SCENARIOS: tuple[Scenario, ...] = (*scenarios.SCENARIOS,)
