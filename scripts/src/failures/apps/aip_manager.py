"""The property manager's agents on AIP. The key of a `Manager` names one piece of business, such as a lease or a day."""

from __future__ import annotations

import asyncio
import os
from datetime import UTC, datetime
from typing import Any

import httpx
from pydantic import BaseModel

import aip


async def post(path: str, **body: Any) -> None:
    async with httpx.AsyncClient(timeout=float(os.environ["BANK_TIMEOUT_S"])) as http:
        answer = await http.post(f"{os.environ['BANK_URL']}/{path}", json=body)
    if answer.status_code == httpx.codes.PAYMENT_REQUIRED:
        raise aip.EffectFailed(f"the bank has declined the payment to {body['to']}")
    answer.raise_for_status()


async def transfer(reference: str, to: str, amount: int) -> str:
    await post("pay", to=to, amount=amount, key=reference)
    return f"paid {amount} to {to}"


async def pay(ctx: aip.Context, to: str, amount: int, business: str = "") -> Any:
    reference = f"{business or ctx.agent_key}-{to}"
    return await ctx.effect("pay", transfer, reference, to, amount, key=ctx.once(reference))


async def note(ctx: aip.Context, text: str) -> None:
    await ctx.effect("note", post, "note", to=text)


async def declined(ctx: aip.Context, amounts: dict[str, int]) -> list[str]:
    """Pay everybody at once, and return the payees whom the bank has declined."""

    async def is_declined(to: str) -> bool:
        try:
            await pay(ctx, to, amounts[to])
        except aip.EffectFailed:
            return True
        return False

    outcomes = await asyncio.gather(*map(is_declined, amounts))
    return [to for to, is_unpaid in zip(amounts, outcomes, strict=True) if is_unpaid]


class Manager(aip.Agent):
    @aip.capability(durable=True)
    async def payment(self, to: str, amount: int, ctx: aip.Context) -> Any:
        try:
            return await pay(ctx, to, amount)
        except aip.EffectFailed:  # Otherwise the message would try four more times.
            return "declined"

    @aip.capability(durable=True)
    async def payout(self, day: str, to: str, amount: int, ctx: aip.Context) -> Any:
        try:
            return await ctx.call_own("limited", {"day": day, "to": to, "amount": amount})
        except aip.errors.Denied:
            return "over the daily limit"

    @aip.capability(effect=True, once_per="agent_key")
    async def limited(self, day: str, to: str, amount: int, ctx: aip.Context) -> str:
        return await transfer(ctx.agent_key, to, amount)

    @aip.capability(effect=True, once_per=("agent_key", "to"), approval=aip.Approval("role:operator"))
    async def approved(self, to: str, amount: int, ctx: aip.Context) -> str:
        return await transfer(f"{ctx.agent_key}-{to}", to, amount)

    @aip.capability(durable=True)
    async def move_in(self, ctx: aip.Context) -> Any:
        await pay(ctx, "agency", 50)
        await ctx.step("references", post, "look", to="references")
        return await pay(ctx, "owner", 900)

    @aip.capability(durable=True)
    async def deposit(self, amount: int, ctx: aip.Context) -> Any:
        cleaning = 80
        await pay(ctx, "cleaner", cleaning)
        await note(ctx, "inspected")
        return await ctx.call_own("approved", {"to": "tenant", "amount": amount - cleaning})

    @aip.capability(durable=True)
    async def repair(self, ctx: aip.Context) -> Any:
        await note(ctx, "booked")
        try:
            return await ctx.call_own("approved", {"to": "plumber", "amount": 200})
        except asyncio.CancelledError:
            await note(ctx, "released")
            raise

    @aip.capability(durable=True)
    async def split(self, ctx: aip.Context) -> list[str]:
        unpaid = await declined(ctx, {"a": 1, "b": 2, "c": 3})
        await ctx.step("statement", post, "look", to="statement")
        return unpaid

    @aip.capability(durable=True)
    async def batch(self, owners: list[str], ctx: aip.Context) -> list[str]:
        return await declined(ctx, dict.fromkeys(owners, 100))

    @aip.capability
    async def schedule_rent(self, times: list[int], ctx: aip.Context) -> None:
        first, second = (datetime.fromtimestamp(time_s, UTC) for time_s in times)
        cron = f"{first.minute},{second.minute} {first.hour} {first.day} * *"
        await ctx.send(ctx.agent, {}, "rent", cron=cron, key="rent")

    @aip.capability(durable=True)
    async def rent(self, ctx: aip.Context) -> Any:
        return await pay(ctx, "rent", 900, f"{ctx.scheduled_at:%Y%m%d%H%M}")


class Account(BaseModel):
    balance: int = 0

    def add(self, amount: int) -> None:
        self.balance += amount

    def take(self, amount: int) -> bool:
        is_covered = amount <= self.balance
        self.balance -= amount if is_covered else 0
        return is_covered


class Tenant(aip.Agent):
    State = Account

    @aip.capability
    async def open(self, amount: int, ctx: aip.Context) -> None:
        await ctx.update(Account.add, amount)

    @aip.capability(durable=True)
    async def refund(self, amount: int, ctx: aip.Context) -> Any:
        if not await ctx.update(Account.take, amount):
            return "the account does not cover it"
        try:
            return await pay(ctx, ctx.agent_key, amount, str(await ctx.uuid()))
        except aip.EffectFailed:
            await ctx.update(Account.add, amount)
            return "declined"


class Assistant(aip.LLMAgent):
    model = "scripted"
    tools = ("tools.contractors",)

    @aip.capability(effect=True)
    async def pay_tenant(self, invoice: str, to: str, amount: int, ctx: aip.Context) -> str:
        """Pay a tenant's invoice."""
        return await transfer(ctx.idempotency_key, to, amount)


def plan() -> dict[str, Any]:
    limit = {"of": "args.amount", "by": "args.day"}
    agents = {"manager": {"use": "aip_manager:Manager"}, "tenant": {"use": "aip_manager:Tenant"}}
    service = {
        "agents": agents,
        "rules": [{"capability": "manager.limited", "total": limit, "when": "total > 1000", "then": "deny"}],
    }
    if "MODEL_URL" not in os.environ:
        return service
    return service | {
        "agents": agents | {"assistant": {"use": "aip_manager:Assistant"}},
        "models": {"scripted": {"base_url": os.environ["MODEL_URL"], "model": "scripted"}},
        "tools": {"contractors": {"url": os.environ["MCP_URL"], "allow": ["pay_contractor"]}},
    }
