"""The agents of `test_idle_service.py` and `test_backlog_costs.py`. They share this module's list with the test."""

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass

import aip

greeted: list[str] = []


class Porter(aip.Agent):
    @aip.capability
    async def greet(self, name: str) -> None:
        greeted.append(name)

    @aip.capability(durable=True)
    async def enter(self, name: str, ctx: aip.Context) -> None:
        await ctx.effect("greet", greeted.append, name)

    @aip.capability
    async def spell(self, name: str) -> AsyncIterator[str]:
        greeted.append(name)
        for letter in name:
            yield letter

    @aip.capability
    async def ask_stream(self, prompt: str) -> AsyncIterator[str]:
        greeted.append(prompt)
        yield "Welcome."


class Tally(aip.Agent):
    count = 0

    @aip.capability
    async def add(self) -> int:
        self.count += 1
        return self.count


class Book(aip.Agent):
    @dataclass
    class State:
        count: int = 0

        def add(self) -> int:
            self.count += 1
            return self.count

    @aip.capability
    async def add(self, ctx: aip.Context) -> int:
        return await ctx.update(Book.State.add)


class Clock(aip.Agent):
    @aip.capability
    async def set_timers(self, names: list[str], at_s: float, ctx: aip.Context) -> None:

        await asyncio.gather(
            *(ctx.send(f"porter/{name}", {"name": name}, "greet", at=at_s) for name in names)
        )
