"""An `LLMAgent` for a sandbox, whose tools are an effect with an approval, and durable work."""

import asyncio
import os
import random
from dataclasses import dataclass
from decimal import Decimal

import aip


def charge(how: str) -> str:
    if how == "late":
        raise RuntimeError("no payment") from TimeoutError()
    if how == "unsure":
        raise aip.errors.EffectInDoubt("the bank is unsure")
    return object()


class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, approval=aip.Approval("role:editor", when="usd > 50"))
    async def refund(self, usd: float, ctx: aip.Context) -> str:
        if usd == 13:
            os._exit(1)
        return await ctx.effect("bank", {"usd": usd})

    @aip.capability(effect=True)
    def charge(self, how: str) -> str:
        return charge(how)

    @aip.capability(durable=True)
    async def bill(self, how: str, ctx: aip.Context) -> str:
        return await ctx.effect("bill", charge, how)

    @aip.capability(durable=True)
    async def draw(self, ctx: aip.Context) -> list[float]:
        async def pay(part: str) -> float:
            await ctx.effect("bank", {"usd": 1}, key=ctx.key(part))
            return random.random()

        drawn = [
            await ctx.step("draw", random.random),
            await ctx.step("pay", pay, "first"),
            await ctx.step("pay", pay, "second"),
        ]
        await ctx.sleep(0.01)
        return drawn

    @aip.capability(durable=True)
    async def race(self, ctx: aip.Context) -> list[str]:
        async def priced(usd: int) -> Decimal:
            await asyncio.sleep(random.random() / 20)
            try:
                await asyncio.wait_for(ctx.step("load", lambda: asyncio.sleep(random.choice([0, 9]))), 0.2)
            except TimeoutError:
                usd += 100
            return await ctx.step("price", Decimal, usd)

        prices = [
            await one for one in asyncio.as_completed([asyncio.create_task(priced(n)) for n in range(8)])
        ]
        for price in prices:
            await ctx.effect("bank", {"usd": int(price * 2)})
        await asyncio.gather(ctx.question("A?", name="a"), ctx.question("B?", name="b"))
        return [str(price * 2) for price in prices]


@dataclass
class Books:
    balance: int = 100

    def add(self, usd: int) -> int:
        self.balance += usd
        return self.balance


class Account(aip.Agent):
    State = Books

    @aip.capability
    async def deposit(self, ctx: aip.Context) -> int:
        return await ctx.update(Books.add, 5)

    @aip.capability
    async def crash(self) -> None:
        os._exit(1)

    @aip.capability(durable=True)
    async def withdraw(self, ctx: aip.Context) -> list:
        before, began = (await ctx.state()).balance, await ctx.now()
        await ctx.update(Books.add, -await ctx.effect("pay", abs, -10))
        try:
            await ctx.question("Go on?", name="go")
        except asyncio.CancelledError:
            await ctx.update(Books.add, 10)
            await ctx.effect("bank", {"usd": -10})
            raise
        return [before, (await ctx.state()).balance, began <= await ctx.now()]

    @aip.capability(durable=True)
    async def settle(self, ctx: aip.Context) -> None:
        for usd in [random.random()]:
            await ctx.effect("bank", {"usd": usd})
        await ctx.question("Go on?", name="go")
