"""Agents whose payments go to a ledger that does not deduplicate."""

import asyncio
import json
import os
import signal
from collections.abc import AsyncIterator
from pathlib import Path

from pydantic import BaseModel

import aip

STAFF = aip.Approval("role:operator")


def ledger_file() -> Path:
    return Path(os.environ["ONCE_LEDGER"])


def pay(order: str, usd: int) -> str:
    """Pay, unless a file named after the order asks for a fault, which then happens once."""
    fault_file = ledger_file().with_name(f"fault-{order}")
    fault = fault_file.read_text() if fault_file.exists() else ""
    fault_file.unlink(missing_ok=True)
    if fault == "declined":
        raise aip.EffectFailed("the card was declined")
    with ledger_file().open("a") as file:
        print(json.dumps([order, usd]), file=file)
    if fault == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
    if fault == "raises":
        raise RuntimeError("the bank has hung up")
    return f"receipt for {order}"


class Books(BaseModel):
    usd: int = 0

    def add(self, usd: int) -> None:
        self.usd += usd


class Order(BaseModel):
    id: int
    usd: int


class Till(aip.Agent):
    reentrant = True

    @aip.capability(effect=True, once_per="order")
    async def refund(self, order: str, usd: int = 10) -> str:
        await asyncio.sleep(0.2)
        return pay(order, usd)

    @aip.capability(effect=True, once_per="order", approval=STAFF)
    async def approved(self, order: str, usd: int) -> str:
        return pay(order, usd)

    @aip.capability(effect=True, once_per="order")
    async def by_initial(self, order: str) -> str:
        return pay(f"initial-{order[0]}", 1)

    @aip.capability
    async def once_by_initial(self, order: str, ctx: aip.Context) -> str:
        return await ctx.effect("pay_initial", pay, f"once-{order[0]}", 1, key=ctx.once(order))

    @aip.capability(effect=True)
    async def keyed(self, order: str) -> str:
        return pay(order, 1)

    @aip.capability(effect=True, once_per="order.id")
    async def nested(self, order: Order) -> str:
        return pay(f"n{order.id}", order.usd)

    @aip.capability(effect=True, approval=STAFF)
    async def transfer(self, order: str, usd: int) -> str:
        return pay(order, usd)

    @aip.capability
    async def by_key(self, order: str, usd: int, ctx: aip.Context) -> str:
        return await ctx.effect("pay", pay, order, usd, key=ctx.once(order))

    @aip.capability(durable=True)
    async def by_key_twice(self, order: str, usd: int, ctx: aip.Context) -> list[str]:
        return await asyncio.gather(
            *(ctx.effect("pay", pay, order, usd, key=ctx.once(order)) for _ in range(2))
        )

    @aip.capability
    async def misuse(self, ctx: aip.Context) -> str:
        return await ctx.call("account/x", "show", idempotency_key=ctx.once("x"))


class Account(aip.Agent):
    State = Books

    @aip.capability
    async def show(self, ctx: aip.Context) -> int:
        return (await ctx.state()).usd

    @aip.capability(durable=True, once_per=("agent_key", "month"))
    async def collect(self, month: str, ctx: aip.Context, fails: bool = False) -> str:
        if ledger_file().with_name(f"early-{month}").exists():
            return "not due yet"
        receipt = await ctx.effect("charge", pay, f"{ctx.agent_key}-{month}", 900)
        if ledger_file().with_name(f"broken-{month}").exists():
            raise aip.errors.UsageError("the books are closed")
        await ctx.update(Books.add, 900)
        return receipt

    @aip.capability(durable=True, once_per="month")
    async def for_month(self, month: str, ctx: aip.Context) -> str:
        return await ctx.effect("for_month", pay, month, 900, key=ctx.once(month))

    @aip.capability(durable=True, once_per="agent_key")
    async def return_deposit(self, ctx: aip.Context) -> str:
        receipt = await ctx.call("till", "transfer", {"order": ctx.agent_key, "usd": 500})
        await ctx.update(Books.add, -500)
        return receipt

    @aip.capability
    async def book_refund(self, order: str, ctx: aip.Context) -> None:
        await ctx.call("till", "refund", {"order": order})
        await ctx.update(Books.add, -10)

    @aip.capability(durable=True)
    async def ask_twice(self, order: str, ctx: aip.Context) -> list[str]:
        arguments = {"order": order, "usd": 5}
        calls = (
            ctx.call("till", "approved", arguments, idempotency_key=ctx.key(number)) for number in range(2)
        )
        return await asyncio.gather(*calls)


class Desk(aip.Agent):
    @aip.capability
    async def ask_stream(self, prompt: str, ctx: aip.Context) -> AsyncIterator[str]:
        yield await (
            ctx.call_own(prompt, {}) if prompt == "voucher" else ctx.call("till", "refund", {"order": prompt})
        )

    @aip.capability(effect=True, once_per="agent_key")
    async def voucher(self) -> str:
        return pay("voucher", 5)
