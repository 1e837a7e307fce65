"""A cell that dies in place of one of its writes."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

from aip.runtime.hosting.cell import Cell
from aip.testing import TestPlatform

CELL = "cell-test-0"
WRITES = ("append", "save", "begin_effect", "end_effect")


class Crash:
    """Ends a cell in place of one of its writes. From then on none of its writes arrives, as after `kill -9`."""

    def __init__(self, cell: Cell, writes: int) -> None:
        self.cell = cell
        self.before = ""  # The write that was lost.
        self.happened = asyncio.Event()
        self.writes, self._left = 0, writes
        cell.steps, cell.checkpoints = Port(self, cell.steps), Port(self, cell.checkpoints)

    def loses(self, write: str) -> bool:
        self.writes, self._left = self.writes + 1, self._left - 1
        if self._left == -1:
            self.before = write
            self.cell.tasks.ended = True
            for task in list(self.cell.tasks.running):
                task.cancel()
            self.happened.set()
        return self._left < 0

    async def end(self, p: TestPlatform) -> str:
        """The write that was lost, if any. Closes the connections of a dead cell, as its system would."""
        self.cell.steps, self.cell.checkpoints = p.steps, p.checkpoints
        for activation in self.cell.host.agents.values() if self.before else ():
            if endpoint := getattr(activation.instance, "_endpoint", None):
                await endpoint.close()
        return self.before


class Port:
    def __init__(self, crash: Crash, port: Any) -> None:
        self._crash, self._port = crash, port

    def __getattr__(self, name: str) -> Any:
        def write(*arguments: Any) -> Any:
            if not self._crash.loses(name):
                return getattr(self._port, name)(*arguments)
            lost = asyncio.get_running_loop().create_future()
            lost.cancel()
            return lost

        return write if name in WRITES else getattr(self._port, name)


async def across(p: TestPlatform, crash: Crash, call: Callable[[], Awaitable[Any]]) -> Any:
    """The answer of a call, which is made again in a new cell after the crash."""
    running = asyncio.ensure_future(call())
    ended = asyncio.ensure_future(crash.happened.wait())
    try:
        await asyncio.wait([running, ended], return_when=asyncio.FIRST_COMPLETED)
        if not crash.before:
            return await running
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)
        p.add_cell(CELL, generation=2).start()
        return await call()
    finally:
        ended.cancel()
        await crash.end(p)
