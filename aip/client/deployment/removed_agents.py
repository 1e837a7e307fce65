"""Warns of the timers that go on for agents which an update has removed from their service."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aip.actors.records.run_spec import read_spec

from ...base.ids import name_of

if TYPE_CHECKING:
    from .upgrade import Platform

SEARCHED_MAX = 1_000  # The number of scheduled messages among which the timers are searched.


def timer_warnings(platform: Platform, run: str) -> list[str]:
    """Return a warning for each removed agent of the service `run` that has, or may have, timers or sleeping work."""
    spec = read_spec(platform.home, run)
    if not (removed := sorted(spec.earlier.keys() - spec.types.keys())):
        return []
    rows = platform.get(platform.broker.messages(spec.project, "scheduled", SEARCHED_MAX))
    names = {name_of(row[side].partition("/")[2], run) for row in rows for side in ("sender", "recipient")}
    return [
        f"{spec.plan} no longer has the agent {name}, but any timers and sleeping work of that agent go on; "
        "find them with `aip messages list --state scheduled`, and end them with `aip messages cancel`"
        for name in removed
        if name in names or len(rows) == SEARCHED_MAX
    ]
