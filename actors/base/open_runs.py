"""Reads the status rows of unfinished runs from within a platform process."""

from __future__ import annotations

import asyncio
from contextlib import suppress

from aip.errors import AIPError
from aip.orchestration.stored_runs.index import RunIndex
from aip.orchestration.stored_runs.listing import RunList
from aip.results.runs import RunRow, RunView
from aip.runtime.ports import CellLost, NotSent

from ..clients.orchestrator import OrchestratorClient
from ..clients.run import RunClient
from .process import Process

ASK_S = 5.0


class OpenRuns:
    def __init__(self, process: Process) -> None:
        self._peers, self._home = process.peers, process.site.home
        self._index = RunIndex(self._home)

    async def read(self) -> list[RunRow]:
        live: dict[str, RunView] = {}
        for run in (await OrchestratorClient(self._peers, timeout_s=ASK_S).status())["active_runs"]:
            # If the run's process does not answer, its status is read from its journal below.
            with suppress(AIPError, NotSent, CellLost, OSError):
                live[run] = await asyncio.wait_for(RunClient(self._peers, run).short.once(), ASK_S)
        runs = RunList(self._index.rows, self._home, lambda names: self._index.rows_of(names, live.get))
        return [row for row in await asyncio.to_thread(runs.unfinished) if row["project"] is not None]
