"""The agents of the cases, which use only the public API. A release copies this file, and adds its amounts and its `Teller`.

A *ref* names the payment of one occurrence, as in `s7c0.3.x`.
"""

import asyncio
from contextlib import suppress

from pydantic import BaseModel

import aip
from aip.errors import AlreadyDone

from ..outside import PLANTED, Ledger

LEDGER = ""
USD: dict[str, int] = {}


def case_in(ref: str) -> str:
    return ref.partition(".")[0]


async def transfer(ref: str, is_declined: bool) -> int:
    """Pay the amount of the code that runs. It is no argument, so a repeat stays equal after the amount has changed."""
    if is_declined:
        raise aip.EffectFailed(f"{PLANTED}: {ref} is always declined")
    usd = USD[case_in(ref)]
    await Ledger(LEDGER).move(ref, case_in(ref), "shop", usd)
    return usd


async def enter(ctx: aip.Context, ref: str, usd: int) -> None:
    await ctx.call(f"shop.keeper/{case_in(ref)}", "enter", {"ref": ref, "usd": usd})


async def pay(ctx: aip.Context, ref: str, is_declined: bool = False) -> None:
    await enter(ctx, ref, await ctx.effect(f"pay-{ref}", transfer, ref, is_declined))


async def pay_once(ctx: aip.Context, effect: str, ref: str) -> None:
    with suppress(AlreadyDone):
        await enter(ctx, ref, await ctx.effect(effect, transfer, ref, False, key=ctx.once(ref)))


async def stand_in_line(phase: int) -> None:
    while not Ledger(LEDGER).has_written("unblocked", phase):  # noqa: ASYNC110 - another process writes it
        await asyncio.sleep(0.2)


class Entries(BaseModel):
    usd: dict[str, int] = {}

    def add(self, ref: str, usd: int) -> None:
        self.usd[ref] = usd


class Keeper(aip.Agent):
    """This agent keeps the books of one case."""

    State = Entries

    @aip.capability
    async def enter(self, ref: str, usd: int, ctx: aip.Context) -> None:
        await ctx.update(Entries.add, ref, usd)

    @aip.capability
    async def books(self, ctx: aip.Context) -> dict[str, int]:
        return dict((await ctx.state()).usd)


class Payer(aip.Agent):
    """The plan lets this agent work on one message at a time, so the others form a backlog."""

    @aip.capability(durable=True)
    async def queue(self, ref: str, phase: int, ctx: aip.Context) -> None:
        await ctx.step("line", stand_in_line, phase)
        await pay(ctx, ref)


class Intake(aip.Agent):
    @aip.capability(durable=True)
    async def take(self, ref: str, is_bad: bool, ctx: aip.Context) -> None:
        if is_bad:
            raise KeyError(f"{PLANTED}: the row {ref} is bad in every release")
        await pay(ctx, ref)


class Cashier(aip.Agent):
    """This agent has a key in a plan of tasks. Only its state keeps it from paying an invoice again."""

    State = Entries

    @aip.capability(durable=True)
    async def settle(self, refs: list[str], ctx: aip.Context) -> None:
        for ref in refs:
            if ref not in (await ctx.state()).usd:
                await pay(ctx, ref)
                await ctx.update(Entries.add, ref, 0)


class BaseTeller(aip.Agent):
    """The `Teller` of a release adds one capability for each case that has edits of its own."""

    @aip.capability(durable=True)
    async def set_timer(self, capability: str, message: dict[str, str], at_s: int, ctx: aip.Context) -> None:
        await ctx.send(ctx.agent, message, capability, at=at_s)

    @aip.capability(durable=True)
    async def wait(self, ref: str, ctx: aip.Context) -> None:
        await ctx.wait_for_event(f"go:{ref}")
