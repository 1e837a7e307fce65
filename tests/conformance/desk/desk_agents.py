"""The agent with which the clients of chat front ends talk. Its tools report to the shop (`conformance/desk.py`)."""

from __future__ import annotations

import asyncio
import urllib.request
from typing import Any, ClassVar

import aip
from aip.models.llm_settings import LLMConfig


class SupportConfig(LLMConfig):
    shop: str = ""


class Support(aip.LLMAgent):
    instructions = "You are the shop's support."
    model = "writer"
    Config: ClassVar[Any] = SupportConfig
    config: SupportConfig

    async def _done(self, verb: str, item: str) -> str:
        await asyncio.to_thread(
            lambda: urllib.request.urlopen(f"{self.config.shop}/{verb}/{item}", b"").close()
        )
        return f"{verb} of {item} is done"

    @aip.capability(effect=True, may_repeat=True)
    async def order(self, item: str) -> str:
        """Order an item."""
        return await self._done("order", item)

    @aip.capability(effect=True)
    async def ship(self, item: str) -> str:
        """Send an item, which takes a while."""
        return await self._done("ship", item)

    @aip.capability(effect=True, approval=aip.Approval("role:admin"))
    async def refund(self, item: str) -> str:
        """Pay money back."""
        return await self._done("refund", item)

    @aip.capability(effect=True, approval=aip.Approval("user:ada"))
    async def renew(self, item: str) -> str:
        """Renew a subscription, if the customer agrees."""
        return await self._done("renew", item)

    @aip.capability
    async def delegate(self, item: str, ctx: aip.Context) -> str:
        """Have a colleague order an item."""
        return str(await ctx.call("staff", "order", {"item": item}))

    @aip.capability
    async def start(self, item: str, ctx: aip.Context) -> str:
        """Start work in this way, and do not wait for it."""
        if item == "spawn":
            await ctx.spawn(ctx.agent.partition("/")[0])
        elif item == "tell":
            await ctx.tell(ctx.agent, "idle")
        elif item == "nothing":
            await ctx.cancel_timer("later")
        else:
            await ctx.send("staff", {"item": item}, "order", after="30d" if item == "timer" else None)
        return "begun"

    @aip.capability
    async def idle(self) -> None:
        """Do nothing."""

    @aip.capability
    async def book(self, item: str, ctx: aip.Context) -> str:
        """Book a table."""
        return f"{item} is booked for {await ctx.question('For how many?', int)}"
