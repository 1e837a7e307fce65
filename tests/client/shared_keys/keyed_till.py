import asyncio
import os
from pathlib import Path

import aip


def charge(order: str) -> str:
    with Path(os.environ["TILL_LEDGER"]).open("a") as ledger:
        ledger.write(f"{order}\n")
    return f"receipt for {order}"


async def charge_slowly(order: str) -> str:
    await asyncio.sleep(0.2)
    return charge(order)


def charge_and_lose_the_answer(order: str) -> str:
    charge(order)
    raise aip.EffectInDoubt("the bank has not answered")


class Till(aip.Agent):
    @aip.capability(effect=True)
    async def charge(self, order: str) -> str:
        return charge(order)

    @aip.capability
    async def settle(self, order: str, how: str, ctx: aip.Context) -> list[str]:
        key = ctx.key(order, across_runs=True) if how == "across runs" else order
        function = charge_and_lose_the_answer if how == "in doubt" else charge_slowly
        return [ctx.agent.rpartition(".")[2], await ctx.effect("charge", function, order, key=key)]

    @aip.capability
    async def forward(self, order: str, ctx: aip.Context) -> str:
        await ctx.call("tills", "charge", {"order": order}, idempotency_key=order)
        return await ctx.send("tills", {"order": order}, "charge", idempotency_key=order)

    @aip.capability
    async def pass_on(self, order: str, ctx: aip.Context) -> str:
        return await ctx.send("shop.till/main", {"order": order}, "charge")

    @aip.capability
    async def charge_soon(self, order: str, ctx: aip.Context) -> str:
        return await ctx.send("till/main", {"order": order}, "charge", after=2)

    @aip.capability
    async def relay(self, ctx: aip.Context) -> None:
        await ctx.call("till/airline", "book")

    @aip.capability(durable=True)
    async def reserve(self, ctx: aip.Context) -> None:
        async with ctx.reserve(fees=10) as held:
            held.settle(fees=8)
        async with ctx.reserve(fees=10) as held:
            await ctx.sleep(2.5)
            held.settle(fees=14)

    @aip.capability(durable=True)
    async def book(self, ctx: aip.Context) -> None:
        await ctx.effect("charge", charge, "hold")
        try:
            await ctx.question("Which seat?")
        finally:
            await ctx.effect("charge", charge, "release")
