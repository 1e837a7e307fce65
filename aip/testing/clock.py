"""The clock of a test's cells, which jumps to the end of a sleep."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping

from ..runtime.hosting.cell import Cell

LOOK_EVERY_S = 0.002


class SkippingClock:
    """The system's time, plus all that was skipped. It jumps only while no agent works, so no jump ends a deadline."""

    def __init__(self, cells: Mapping[str, Cell]) -> None:
        self._cells = cells
        self._due: list[float] = []
        self.skipped_s = 0.0

    def __call__(self) -> float:
        return time.time() + self.skipped_s

    def is_quiet(self) -> bool:
        """Whether no message is being handled."""
        return not any(
            len(cell.calls) or any(one.turns or one.server for one in cell.host.agents.values())
            for cell in self._cells.values()
        )

    async def reach(self, until_s: float) -> None:
        """Return at this time. Of several sleeps, the earliest ends first."""
        self._due.append(until_s)
        try:
            await asyncio.sleep(0)  # Calls that the test has started at the same time begin first.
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
                activation.last_used += by_s  # Else it would leave memory at some later moment of the test.
