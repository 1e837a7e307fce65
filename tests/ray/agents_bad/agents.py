"""Agents that do what agents must not do."""

from __future__ import annotations

import asyncio
from collections import Counter
from pathlib import Path

import aip


class Bad(aip.Agent):
    @aip.capability
    async def fail(self) -> None:
        raise ValueError("the number is 3")

    @aip.capability
    async def hang(self) -> None:
        await asyncio.Event().wait()

    @aip.capability
    async def unspeakable(self) -> object:
        return object()

    @aip.capability
    async def deep(self) -> object:
        value: object = 1
        for _ in range(5_000):
            value = [value]
        return value

    @aip.capability
    async def huge(self) -> str:
        return "x" * (9 << 20)

    @aip.capability
    async def flood(self, target: str, messages: int, until: str, ctx: aip.Context) -> dict[str, int]:
        """Make more calls than a mailbox holds, and count how they end."""
        ended: Counter[str] = Counter()

        async def ask() -> None:
            try:
                await ctx.call(target, "hold", {"until": until}, timeout_s=250)
            except aip.AIPError as error:
                ended[error.code] += 1
            else:
                ended["held"] += 1

        async with asyncio.TaskGroup() as calls:
            for _ in range(messages):
                calls.create_task(ask())
        return ended

    @aip.capability
    async def hold(self, until: str = "") -> None:
        """At work until there is such a file."""
        while until and not Path(until).exists():
            await asyncio.sleep(0.01)

    @aip.capability
    async def breed(self, at_once: int, ctx: aip.Context) -> None:
        born = 0
        while True:
            await asyncio.gather(*(ctx.spawn(Bad, f"child-{born + n}") for n in range(at_once)))
            born += at_once
