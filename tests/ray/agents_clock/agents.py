"""Agents that look at their node's clock."""

from __future__ import annotations

import asyncio
import time

import aip


class Watch(aip.Agent):
    @aip.capability
    async def read(self) -> float:
        """The wall clock of the node."""
        return time.time()

    @aip.capability
    async def ask(self, target: str, ctx: aip.Context) -> float:
        return float(await ctx.call(target, "read", {}, timeout_s=20.0))

    @aip.capability
    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    @aip.capability
    async def publish(self, text: str, ctx: aip.Context) -> str:
        async def outside(text: str) -> str:
            return text

        return str(await ctx.effect("say", outside, text, timeout_s=10.0))
