"""The agents of the extra scenarios on AIP."""

from __future__ import annotations

import os
from typing import Any

import aip_manager
import httpx
from aip_manager import pay

import aip


async def read_statement() -> Any:
    async with httpx.AsyncClient(base_url=os.environ["BANK_URL"], timeout=None) as http:
        answer = await http.post("/look", json={"to": "statement", "key": str(os.getpid())})
    return answer.json()


class Bookkeeper(aip_manager.Manager):  # type: ignore[misc]
    @aip.capability(durable=True)
    async def settle(self, ctx: aip.Context) -> Any:
        await pay(ctx, "agency", 50)
        statement = await ctx.step("statement", read_statement)
        due = statement["due"]
        if due <= 0:
            raise aip.errors.UsageError(f"the statement asks for {due}")
        return await pay(ctx, "owner", due)


class Cashier(aip.Agent):
    @aip.capability(durable=True)
    async def payment(self, to: str, amount: int, ctx: aip.Context) -> Any:
        return await pay(ctx, to, amount)


AGENTS = {
    "manager": {"use": "aip_extra:Bookkeeper"},
    "cashier": {"use": "aip_extra:Cashier", "message_limits": {"concurrency": 1}},
}
