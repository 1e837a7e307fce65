"""The agents of `scripts/cluster/faults`: they answer only durable counts, and log their actions."""

import asyncio
import json
import socket
import time
from pathlib import Path
from typing import Any

import aip

DIARY = Path("/tmp/diary")  # A host has a /tmp of its own.


def write_down(what: str, agent: str, number: int) -> None:
    """By the clock since the machine started, which all its hosts share."""
    line = {"at_s": time.monotonic(), "what": what, "agent": agent, "number": number}
    with DIARY.open("a") as diary:
        diary.write(json.dumps(line) + "\n")


class Keeper(aip.Agent):
    """Counts its calls, and answers only after the count is durable."""

    async def on_start(self, ctx: aip.Context) -> None:
        self._count: int = ctx.restored or 0

    @aip.capability
    async def add(self, ctx: aip.Context) -> dict[str, Any]:
        self._count += 1
        await ctx.checkpoint(self._count)
        return {"count": self._count, "host": socket.gethostname()}

    @aip.capability
    async def count(self) -> dict[str, Any]:
        return {"count": self._count, "host": socket.gethostname()}

    @aip.capability
    async def tick(self, number: int, ctx: aip.Context) -> None:
        write_down("tick", ctx.agent, number)

    @aip.capability(timeout_s=600.0)
    async def go_on(self, neighbour: str, seconds: float, ctx: aip.Context) -> None:
        """Leave traces: checkpoints, effects, and messages to a neighbour. Errors are ignored."""
        until_s = time.monotonic() + seconds
        await asyncio.gather(
            self._repeat(until_s, "checkpoint", ctx, lambda number: ctx.checkpoint(self._count)),
            self._repeat(until_s, "effect", ctx, lambda number: self._effect(number, ctx)),
            self._repeat(
                until_s, "message", ctx, lambda number: ctx.tell(neighbour, "tick", {"number": number})
            ),
        )

    async def _effect(self, number: int, ctx: aip.Context) -> None:
        key = f"{socket.gethostname()}.{time.monotonic()}"
        await ctx.effect("diary", write_down, "effect begins", ctx.agent, number, key=key, timeout_s=5.0)

    async def _repeat(self, until_s: float, what: str, ctx: aip.Context, act: Any) -> None:
        number = 0
        while time.monotonic() < until_s:
            number += 1
            try:
                await act(number)
            except aip.AIPError as error:
                write_down(f"{what}: {error.code}", ctx.agent, number)
            else:
                write_down(f"{what}: done", ctx.agent, number)
            await asyncio.sleep(0.1)
