"""Sandboxes the rehearsed agents that have no sandbox in their plan. They share one sandbox, as they would share a cell.

Their modules are therefore imported once, and never by the cell. Each turn still gets a new agent.
"""

from __future__ import annotations

import asyncio
import os
import random
import weakref
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar

from aip.agent import Context
from aip.compute.sandbox import Demand, Sandbox, playback

from ...sandboxed import Sandboxed, host_features


class SharedSandbox:
    """The sandbox that rehearsed agents share. `data` returns the data folder to copy into it."""

    def __init__(self, code_root: str, data: Callable[[], Path | None]) -> None:
        self._code_root, self._data = code_root, data
        self._sandbox: Sandbox | None = None
        self._loading = asyncio.Lock()

    async def with_agent(self, address: str, entry: str, config: dict[str, Any]) -> Sandbox:
        async with self._loading:
            if self._sandbox is None or not self._sandbox.alive:
                features, data = await asyncio.to_thread(lambda: (host_features(), self._data()))
                playback.require(features, Demand(), "a rehearsal")
                rng, given = random.Random(os.urandom(16)), playback.of_this_process(data)
                self._sandbox = await Sandbox.open(
                    features, Demand(), playback.LIMITS, self._code_root, rng, playback=given
                )
            try:
                await self._sandbox.load(entry, config, address, playback.IMPORT_S)
            except asyncio.CancelledError:
                # Close the sandbox, or its late reply to the cancelled load would be mistaken for a reply to the next agent.
                await self.close()
                raise
            return self._sandbox

    async def close(self) -> None:
        if self._sandbox is not None:
            await self._sandbox.close()


class Rehearsed(Sandboxed):
    shared: ClassVar[SharedSandbox]
    _is_trusted = True  # Lets the agent make the restricted sandbox calls in `host_calls.py`.

    async def on_stop(self, ctx: Context) -> None:
        if self._sandbox.alive:
            await self._sandbox.turn(ctx, "stop")

    async def _open(self, ctx: Context) -> Sandbox:
        sandbox = await self.shared.with_agent(ctx.agent, self.config.entry, self.config.config)
        # Use a finalizer that does nothing (`int()`), since the shared sandbox must outlive this agent.
        self._last_will = weakref.finalize(self, int)
        await sandbox.turn(ctx, "start")
        return sandbox
