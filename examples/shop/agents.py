"""The agents of headquarters.yaml and shop.yaml."""

import asyncio

from pydantic import BaseModel

import aip


class Sales(BaseModel):
    numbers: dict[str, int] = {}  # By idempotency key.

    def book(self, key: str, number: int) -> int:
        self.numbers.setdefault(key, number)
        return len(self.numbers)


class Stock(aip.Agent):
    """Headquarters' list of a shop's sales, each once."""

    State = Sales

    @aip.capability
    async def sold(self, number: int, ctx: aip.Context) -> int:
        """Book a sale under its idempotency key: a repeat changes nothing."""
        return await ctx.update(Sales.book, ctx.idempotency_key, number)

    @aip.capability
    async def report(self, ctx: aip.Context) -> dict[str, int | bool]:
        """The number of sales, and whether they came in order."""
        numbers = list((await ctx.state()).numbers.values())
        return {"sales": len(numbers), "in_order": numbers == list(range(len(numbers)))}


class Till(aip.Agent):
    """A till in the shop, which sells on without a line to headquarters."""

    @aip.capability
    async def sell(self, sales: int, ctx: aip.Context) -> int:
        """Make some sales, and return how many of them headquarters will learn of later."""
        later = 0
        for number in range(sales):
            sale = {
                "target": "headquarters.stock/berlin",
                "capability": "sold",
                "arguments": {"number": number},
            }
            answer = await ctx.effect("headquarters", sale, key=ctx.key("sale", number))
            later += "kept" in answer
            await asyncio.sleep(0.05)  # Until the next customer.
        return later
