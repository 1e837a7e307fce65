"""A shop whose tools report to the test's server, which may kill a process before it answers."""

import asyncio
import json
import urllib.request

from pydantic import BaseModel

import aip


class Shop(aip.Agent):
    class Config(BaseModel):
        url: str

    config: Config

    async def _report(self, tool: str, why: str, ctx: aip.Context) -> None:
        body = json.dumps({"tool": tool, "why": why, "key": ctx.idempotency_key}).encode()
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        await asyncio.to_thread(lambda: opener.open(self.config.url, body).close())

    @aip.capability
    async def order(self, why: str, ctx: aip.Context) -> str:
        await self._report("order", why, ctx)
        return "a lamp"

    @aip.capability
    async def ticket(self, why: str, ctx: aip.Context) -> str:
        await self._report("ticket", why, ctx)
        return "opened"

    @aip.capability(effect=True, approval=aip.Approval("role:editor"))
    async def refund(self, why: str, ctx: aip.Context) -> str:
        await self._report("refund", why, ctx)
        return "refunded"


class Support(aip.LLMAgent):
    model = "writer"
    tools = ("shop",)
