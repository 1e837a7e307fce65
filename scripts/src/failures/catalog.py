"""The systems, programs and scenarios of the benchmark, in the order of its table."""

from __future__ import annotations

from . import extra_scenarios, on_aip, on_aip_extra, on_dbos, on_temporal, scenarios
from .systems import Program, System
from .trial import Scenario

SYSTEMS: tuple[System, ...] = (*on_aip.SYSTEMS, on_dbos.SYSTEM, on_temporal.SYSTEM)
PROGRAMS: tuple[Program, ...] = (
    on_aip.MANAGER,
    *on_aip_extra.PROGRAMS,
    *on_dbos.PROGRAMS,
    *on_temporal.PROGRAMS,
)
SCENARIOS: tuple[Scenario, ...] = (*scenarios.SCENARIOS, *extra_scenarios.SCENARIOS)
