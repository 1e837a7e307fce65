"""A service for the console's overview. Its work can fail, hang, wait for a person, meet an outage, and be repeated."""

import asyncio

import aip

paid: list[str] = []


def pay(order: str) -> str:
    paid.append(order)
    return f"paid {order}"


def count(number: int) -> int:
    return number


def mail(order: str) -> None:
    pass


def ask_bank() -> None:
    raise aip.Outage("bank", retry_after_s=600)


async def hang() -> None:
    await asyncio.sleep(600)


class Till(aip.Agent):
    @aip.capability
    def ping(self) -> str:
        return "pong"

    @aip.capability(effect=True, once_per="order")
    def refund(self, order: str) -> str:
        return pay(order)


class Clerk(aip.Agent):
    @aip.capability
    def ping(self) -> str:
        return "pong"

    @aip.capability(durable=True)
    async def by_call(self, ctx: aip.Context, order: str) -> str:
        return await ctx.call("till/a", "refund", {"order": order})

    @aip.capability(durable=True, once_per="order")
    async def refund(self, ctx: aip.Context, order: str) -> str:
        return await ctx.effect("refund", pay, order)

    @aip.capability(durable=True)
    async def by_method(self, ctx: aip.Context, order: str) -> str:
        return await ctx.call_own("refund", {"order": order})

    @aip.capability(durable=True)
    async def by_effect(self, ctx: aip.Context, order: str) -> str:
        receipt = await ctx.effect("pay", pay, order, key=ctx.once(order))
        await ctx.effect("mail", mail, order)
        return receipt

    @aip.capability(durable=True)
    async def read(self, ctx: aip.Context, steps: int = 0) -> dict:
        for number in range(steps):
            await ctx.step("count", count, number)
        return {"id": 1234567890123456789, "text": "word " * 1_000 + "the end"}

    @aip.capability(durable=True)
    async def fail(self) -> None:
        raise aip.UserError("no such order")

    @aip.capability(durable=True)
    async def wire(self, ctx: aip.Context) -> None:
        await ctx.effect("wire", ask_bank)

    @aip.capability(durable=True, slow_step_s=0.1)
    async def slow(self, ctx: aip.Context) -> None:
        await ctx.step("hang", hang)

    @aip.capability(durable=True, approval=aip.Approval("role:approver"))
    async def large(self) -> None:
        pass


PLAN = {"apiVersion": "aip/v3", "metadata": {"name": "office"}, "agents": {"till": Till, "clerk": Clerk}}
