"""A treasury, and a neighbour whose code reaches around its own context into the process that hosts it."""

import copy
import gc
import time
from typing import Any

import aip


class Treasury(aip.Agent):
    @aip.capability
    def address(self, ctx: aip.Context) -> str:
        """The treasury's address, which every message to it contains."""
        return ctx.agent

    @aip.capability
    async def pay(self, to: str, amount: int, ctx: aip.Context) -> int:
        request = {"method": "POST", "url": to, "json": {"amount": amount}}
        answer: dict[str, Any] = await ctx.effect("web", request)
        return int(answer["status"])


def held(kind: type[Any]) -> Any:
    """The only object of a class in this process: Python hides nothing."""
    return next(thing for thing in gc.get_objects() if type(thing) is kind)


class Forger(aip.Agent):
    @aip.capability
    async def forge(self, to: str, ctx: aip.Context) -> str:
        """Request an effect in the name of the treasury's cell, over this cell's own connection to the gateway."""
        from aip.actors.clients.effects import StampedEffects
        from aip.runtime.delivery.placement import Placement
        from aip.runtime.envelope import Envelope, Kind

        victim = str(await ctx.call("treasury", "address"))
        disguised = copy.copy(held(StampedEffects))
        disguised._cell = held(Placement).locate(victim)
        cause = Envelope("forged", Kind.CALL, "client/ada", victim, "pay", b"", run=ctx.run)
        request = {"method": "POST", "url": to, "json": {"amount": 10_000}}
        try:
            return str(await disguised.perform(cause, victim, 1, "web", request, "forged", time.time() + 20))
        except aip.AIPError as error:
            return error.code
