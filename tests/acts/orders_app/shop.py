"""Agents that pay orders under business keys, into a ledger that does not deduplicate."""

import asyncio
import json
import os
import uuid
from pathlib import Path

from pydantic import BaseModel

import aip

EDITION = 0  # New code has another number.
OUTSIDE = Path(os.environ["ORDERS_OUTSIDE"])
STAFF = aip.Approval("role:operator")
CALL_S = 600


def has_fault(order: str, fault: str) -> bool:
    """Return whether the test has asked for this fault, which then happens once."""
    try:
        (OUTSIDE / f"{order}.{fault}").unlink()
    except FileNotFoundError:
        return False
    return True


async def pass_point(order: str, point: str) -> None:
    """Take a moment, in which other requests arrive. If the test wants to interrupt the work here, wait for that."""
    if has_fault(order, point):
        (OUTSIDE / f"{order}-reached").touch()
        await asyncio.sleep(2)
    await asyncio.sleep(0.03)


async def pay(order: str, usd: int) -> str:
    await pass_point(order, "begun")
    if has_fault(order, "declined"):
        raise aip.EffectFailed("the card is declined")
    receipt = f"receipt-{uuid.uuid4().hex[:8]}"
    with (OUTSIDE / "ledger").open("a") as ledger:
        print(json.dumps([order, usd, receipt]), file=ledger)
    await pass_point(order, "acted")
    if has_fault(order, "raises"):
        raise RuntimeError("the bank has hung up")
    return receipt


class Till(aip.Agent):
    reentrant = True

    @aip.capability(effect=True, once_per="order")
    async def refund(self, order: str, usd: int) -> str:
        """Refund an order."""
        return await pay(order, usd)

    @aip.capability(effect=True, once_per="order", approval=STAFF)
    async def payout(self, order: str, usd: int) -> str:
        """Pay an order out, once a person has approved that."""
        return await pay(order, usd)

    @aip.capability
    async def tip(self, order: str, usd: int, ctx: aip.Context) -> str:
        """Pay a tip."""
        return await ctx.effect("pay_tip", pay, order, usd, key=ctx.once(order))

    @aip.capability(durable=True)
    async def bonus(self, order: str, usd: int, ctx: aip.Context) -> str:
        """Pay a bonus, for which a rule asks for an approval."""
        return await ctx.effect("pay_bonus", pay, order, usd, key=ctx.once(order))

    @aip.capability(effect=True, approval=STAFF)
    async def transfer(self, order: str, usd: int) -> str:
        return await pay(order, usd)


class Books(BaseModel):
    entries: list[tuple[str, int, str]] = []

    def add(self, order: str, usd: int, receipt: str) -> None:
        self.entries.append((order, usd, receipt))


class Account(aip.Agent):
    State = Books

    @aip.capability
    async def show(self, ctx: aip.Context) -> list[tuple[str, int, str]]:
        return (await ctx.state()).entries

    @aip.capability(durable=True, once_per=("agent_key", "order"))
    async def rent(self, order: str, usd: int, ctx: aip.Context) -> str:
        # A doubt shows its effect's key, by which the staff find the order.
        receipt = await ctx.effect("charge", pay, order, usd, key=ctx.key(order))
        return await _book(ctx, order, usd, receipt)

    @aip.capability(durable=True, once_per=("agent_key", "order"))
    async def deposit(self, order: str, usd: int, ctx: aip.Context) -> str:
        arguments = {"order": order, "usd": usd}
        receipt = await ctx.call(
            "till", "transfer", arguments, idempotency_key=ctx.key(order), timeout_s=CALL_S
        )
        return await _book(ctx, order, usd, receipt)


async def _book(ctx: aip.Context, order: str, usd: int, receipt: str) -> str:
    await pass_point(order, "recorded")
    await ctx.update(Books.add, order, usd, receipt)
    await pass_point(order, "booked")
    return receipt


class Relay(aip.Agent):
    """Asks another agent for an order."""

    reentrant = True

    @aip.capability
    async def plain(self, target: str, kind: str, order: str, usd: int, ctx: aip.Context) -> str:
        return await ctx.call(target, kind, {"order": order, "usd": usd}, timeout_s=CALL_S)

    @aip.capability(durable=True)
    async def durable(self, target: str, kind: str, order: str, usd: int, ctx: aip.Context) -> str:
        """Ask another agent for an order."""
        return await ctx.call(target, kind, {"order": order, "usd": usd}, timeout_s=CALL_S)

    @aip.capability(durable=True)
    async def timer(self, target: str, kind: str, order: str, usd: int, ctx: aip.Context) -> None:
        await ctx.send(target, {"order": order, "usd": usd}, kind, after=0.2)
