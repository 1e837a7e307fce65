"""Counts the outcomes of agents' work in a cell, to judge canary updates (`aip/runtime/state/update_verdict.py`)."""

from __future__ import annotations

import logging

from aip.runtime.agent_error import FAILURES
from aip.runtime.hosting.cell import Cell
from aip.runtime.state.update_verdict import OutcomeCounter, Outcomes, blame
from aip.runtime.turns.turn import CURRENT

from ..clients.cell import CellClient
from ..ipc.request import handles


class CellOutcomes:
    def __init__(self, cell: Cell) -> None:
        self._cell = cell
        self._counter = OutcomeCounter()
        cell.router.on_answer = self._counter.answered
        logging.getLogger(FAILURES).addFilter(self._logged)

    def close(self) -> None:
        logging.getLogger(FAILURES).removeFilter(self._logged)

    def _logged(self, record: logging.LogRecord) -> bool:
        """Count a tool's exception. It does not end the turn, since the model receives it as a result."""
        error, turn = getattr(record, "error", None), CURRENT.get()
        if error is not None and turn is not None and turn.cell is self._cell:
            self._counter.failed(turn.reported, blame(error, is_of_tool=True))
        return True

    @handles(CellClient.outcomes)
    async def _outcomes(self, kinds: list[str], restart: bool = False) -> dict[str, Outcomes]:
        return self._counter.read(kinds, restart=restart)
