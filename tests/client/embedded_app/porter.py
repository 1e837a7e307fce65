"""The agent of `test_idle_service.py`. It shares this module's list with the test."""

from collections.abc import AsyncIterator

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
