import os

import aip


class Teller(aip.Agent):
    @aip.capability(effect=True)
    async def pay_out(self, usd: int = 9_000, note: str = "") -> int:
        return usd


class Counter(aip.Agent):
    keeps_conversation = True

    @aip.capability
    async def read(self, ctx: aip.Context) -> int:
        await ctx.tool("time").get_current_time(timezone="UTC")
        return os.getpid()

    @aip.capability
    async def pay(self, ctx: aip.Context) -> int:
        return await ctx.call("teller", "pay_out", {"usd": 1})

    @aip.capability
    async def later(self, ctx: aip.Context, to: str, usd: int = 1) -> str:
        return await ctx.send(to, {"usd": usd}, capability="pay_out")

    @aip.capability
    async def text(self) -> str:
        return "x" * 2_000_000


class EarlyReader(Counter):
    async def on_start(self, ctx: aip.Context) -> None:
        await self.read(ctx)
