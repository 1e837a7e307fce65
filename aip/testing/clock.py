"""The clock of a test's cells, which jumps to the end of a sleep."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping

from ..runtime.hosting.cell import Cell

LOOK_EVERY_S = 0.002


class SkippingClock:
    """The system time plus all skipped time. It jumps only while no agent is working, so a jump never trips a deadline."""

    def __init__(self, cells: Mapping[str, Cell]) -> None:
        self._cells = cells
        self._due: list[float] = []
        self.skipped_s = 0.0

    def __call__(self) -> float:
        return time.time() + self.skipped_s

    def is_quiet(self) -> bool:
        """Return whether no message is being handled."""
        return not any(
            len(cell.calls) or any(agent.is_at_work for agent in cell.host.agents.values())
            for cell in self._cells.values()
        )

    async def reach(self, until_s: float) -> None:
        """Wait until this time, skipping ahead when all agents are idle. Concurrent sleeps end in order of time."""
        self._due.append(until_s)
        try:
            await asyncio.sleep(0)  # Let calls that the test started concurrently begin first.
            while (left_s := until_s - self()) > 0:
                if until_s == min(self._due) and self.is_quiet():
                    self._skip(left_s)
                else:
                    await asyncio.sleep(LOOK_EVERY_S)
        finally:
            self._due.remove(until_s)

    def _skip(self, by_s: float) -> None:
        self.skipped_s += by_s
        for cell in self._cells.values():
            for activation in cell.host.agents.values():
                # Skipped time must not count as idle time, which would unload the agent.
                activation.last_used += by_s
