import asyncio

import aip


class Buyer(aip.Agent):
    @aip.capability(durable=True)
    async def race(self, name: str, ctx: aip.Context) -> str:
        return (await ctx.first(bought=ctx.wait_for_event(name), late=ctx.sleep("2d")))[0]

    @aip.capability(durable=True)
    async def ask(self, name: str, ctx: aip.Context) -> str:
        return (await ctx.first(bought=ctx.question(name, bool), late=ctx.sleep("2d")))[0]

    @aip.capability(durable=True)
    async def offer(self, name: str, ctx: aip.Context) -> str:
        try:
            async with asyncio.timeout(2 * 86_400):
                await ctx.wait_for_event(name)
        except TimeoutError:
            return "late"
        return "bought"
