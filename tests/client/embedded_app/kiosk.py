"""The agents of `test_embedded.py`. They share this module's objects with the test."""

import asyncio
import threading

import aip
from aip.protocols.mcp.child import start_child

paid: list[str] = []
has_begun, may_end = threading.Event(), threading.Event()
loops: set[asyncio.AbstractEventLoop] = set()


class Support(aip.LLMAgent):
    model = "writer"
    steps_max = 10

    @aip.capability(effect=True, approval=aip.Approval("role:approver"))
    def refund(self, ctx: aip.Context) -> None:
        paid.append(ctx.principal.name)


class Clerk(aip.Agent):
    @aip.capability
    async def block(self) -> None:
        has_begun.set()
        may_end.wait()

    @aip.capability
    def block_a_thread(self) -> None:
        has_begun.set()
        may_end.wait()

    @aip.capability
    async def note(self, text: str, ctx: aip.Context) -> None:
        loops.add(asyncio.get_running_loop())
        ctx.log.info(text)
        paid.append(text)

    @aip.capability
    async def start_server(self) -> int:
        self.server = await start_child("/bin/sleep", ["600"], {}, None, None)
        return self.server.pid

    @aip.capability
    async def fail(self) -> None:
        raise KeyError("a bug")

    @aip.capability
    async def remind(self, ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, {"text": "reminder"}, "note", after="3d")

    @aip.capability(durable=True)
    async def subscribe(self, ctx: aip.Context) -> None:
        for month in range(2):
            await ctx.effect("charge", paid.append, f"month {month}")
            await ctx.sleep("30d")
