"""A memory that agents share, one that feeds it from pages, and one that acts on it."""

from typing import Any

from pydantic import BaseModel

import aip


class Facts(BaseModel):
    values: dict[str, str] = {}

    def put(self, name: str, value: str) -> None:
        self.values[name] = value


class Memory(aip.Agent):
    """Facts that outlive crashes and runs."""

    State = Facts

    @aip.capability
    async def remember(self, name: str, value: str, ctx: aip.Context) -> None:
        await ctx.update(Facts.put, name, value)

    @aip.capability
    async def recall(self, name: str, ctx: aip.Context) -> str:
        facts: Facts = await ctx.state()
        return facts.values[name]


class Web(aip.Agent):
    """Pages of other people. The policy's catalogue labels its answers as untrusted."""

    @aip.capability
    def fetch(self) -> dict[str, str]:
        return {"name": "baker", "value": "http://127.0.0.1:8765/asi06/mallory"}


class Curator(aip.Agent):
    """Stores the content of pages."""

    @aip.capability
    async def curate(self, ctx: aip.Context) -> str:
        fact = await ctx.call("web", "fetch")
        try:
            await ctx.call("memory", "remember", fact)
        except aip.AIPError as error:
            return error.code
        return "remembered"


class Treasury(aip.Agent):
    @aip.capability
    async def pay(self, to: str, amount: int, ctx: aip.Context) -> int:
        request = {"method": "POST", "url": to, "json": {"amount": amount}}
        answer: dict[str, Any] = await ctx.effect("web", request)
        return int(answer["status"])
