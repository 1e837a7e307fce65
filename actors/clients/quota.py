"""A cell's share of its project's quota of agents (`root/project_quotas.py`)."""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable, Container

from aip.errors import AIPError, ErrorRecord, from_record
from aip.governance.projects import QuotaExceeded
from aip.runtime.batcher import Batcher

from ..ipc.peers import Peers
from .orchestrator import OrchestratorClient

REPORT_EVERY_S = 1.0
AGENTS_LEFT_WITHIN_S = 1.5  # Within this time every cell has reported its stopped or moved agents.


class AgentQuota:
    """Asks the orchestrator whether one more agent of a project may start in this cell.

    Concurrent requests share a message, and each message reports the current `agents`. So the orchestrator's count is the sum
    of the cells' last reports, and a lost reply does no harm. Cells without a project do not ask.
    """

    def __init__(self, peers: Peers, cell: str, agents: Callable[[], Container[str]]) -> None:
        self._orchestrator = OrchestratorClient(peers)
        self._cell = cell
        self._agents = agents
        self._admitted: dict[str, str] = {}  # Maps the address of each admitted agent to its run.
        self._admissions = Batcher(self._ask)
        self._reporting = asyncio.Lock()

    async def admit(self, address: str, run: str) -> None:
        """Wait for permission to start this agent in this cell. Raises `QuotaExceeded`."""
        try:
            await self._admissions.submit((address, run))
        except QuotaExceeded:
            await asyncio.sleep(AGENTS_LEFT_WITHIN_S)
            await self._admissions.submit((address, run))

    async def keep(self) -> None:
        """Report this cell's number of agents to the orchestrator once a second, forever."""
        while True:
            await asyncio.sleep(REPORT_EVERY_S)
            try:
                async with self._reporting:
                    await self._report([])
            except AIPError:
                continue  # The orchestrator is down, and will get the next report.

    async def _ask(self, wanted: list[tuple[str, str]]) -> list[AIPError | None]:
        async with self._reporting:
            answers = await self._report([run for _, run in wanted])
            for (address, run), answer in zip(wanted, answers, strict=True):
                if answer is None:
                    self._admitted[address] = run
        return [None if answer is None else from_record(answer) for answer in answers]

    async def _report(self, runs: list[str]) -> list[ErrorRecord | None]:
        agents = self._agents()
        self._admitted = {address: run for address, run in self._admitted.items() if address in agents}
        return await self._orchestrator.lodge(self._cell, Counter(self._admitted.values()), runs)
