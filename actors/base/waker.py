"""Starts a cell when messages are waiting for a pool that has no cells."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

from aip.errors import NotFound, Refused
from aip.runtime.hosting.cell import Cell

from ..clients.orchestrator import OrchestratorClient
from .process import Process


class Waker:
    """Asks the orchestrator to start a cell for a pool that has none, at most once a second for each address."""

    PAUSE_S = 1.0

    def __init__(self, process: Process, cell: Callable[[], Cell]) -> None:
        self._process = process
        self._cell = cell  # Returns the cell that buffers this process's undelivered messages.
        self._waking: set[str] = set()

    def wake(self, address: str) -> None:
        if address not in self._waking:
            self._waking.add(address)
            self._process.task(self._wake(address))

    async def _wake(self, address: str) -> None:
        try:
            await OrchestratorClient(self._process.peers).wake(address)
            await asyncio.sleep(self.PAUSE_S)
        except (Refused, NotFound) as refusal:
            self._cell().router.give_up(address, refusal)
        finally:
            self._waking.discard(address)
