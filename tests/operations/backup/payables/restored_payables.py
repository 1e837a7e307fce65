"""Agents that pay invoices into a ledger outside the data directory, in each way in which work can wait."""

import os
from collections.abc import AsyncIterator
from pathlib import Path

import aip


def transfer(invoice):
    with Path(os.environ["PAYABLES_LEDGER"]).open("a") as ledger:
        ledger.write(f"{invoice}\n")
    return f"receipt {invoice}"


class Clerk(aip.Agent):
    @aip.capability(effect=True)
    async def pay(self, invoice: str) -> str:
        return transfer(invoice)

    @aip.capability(effect=True, approval=aip.Approval("role:operator", expires="1h"))
    async def pay_approved(self, invoice: str) -> str:
        return transfer(invoice)

    @aip.capability(effect=True, once_per="invoice")
    async def pay_once(self, invoice: str) -> str:
        return transfer(invoice)

    @aip.capability
    async def spend(self, unit: str, ctx: aip.Context) -> None:
        async with ctx.reserve(**{unit: 1}) as held:
            held.settle(**{unit: 1})

    @aip.capability(durable=True)
    async def spend_on_event(self, ctx: aip.Context) -> None:
        await ctx.wait_for_event("go", timeout="1h")
        async with ctx.reserve(tokens=2) as held:
            held.settle(tokens=2)

    @aip.capability
    async def log(self, text: str, ctx: aip.Context) -> None:
        ctx.log.warning(text)

    @aip.capability(durable=True)
    async def pay_later(self, invoice: str, wait_s: float, ctx: aip.Context) -> str:
        await ctx.sleep(wait_s)
        return await ctx.effect("transfer", transfer, invoice, key=invoice)

    @aip.capability(durable=True)
    async def pay_on_event(self, invoice: str, ctx: aip.Context, waits_again: bool = False) -> str:
        await ctx.wait_for_event(invoice, timeout="1h")
        receipt = await ctx.effect("transfer", transfer, invoice, key=invoice)
        if waits_again:
            await ctx.wait_for_event(f"{invoice}-booked", timeout="1h")
        return receipt

    @aip.capability(durable=True)
    async def hand_over(self, invoice: str, wait_s: float, ctx: aip.Context) -> None:
        await ctx.sleep(wait_s)
        await ctx.send(ctx.agent, {"invoice": invoice}, "pay", after=wait_s)

    @aip.capability(approval=aip.Approval("role:operator", expires="1h"))
    async def order_payment(self, invoice: str, ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, {"invoice": invoice}, "pay_on_event")

    @aip.capability
    async def set_timer(self, invoice: str, wait_s: float, ctx: aip.Context, repeats: bool = False) -> str:
        when = {"every": wait_s} if repeats else {"after": wait_s}
        return await ctx.send(ctx.agent, {"invoice": invoice}, "pay", key=invoice, **when)


class Desk(aip.Agent):
    @aip.capability
    async def ask_stream(self, prompt: str) -> AsyncIterator[str]:
        yield prompt
