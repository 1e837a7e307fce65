"""The application's agents, which use only the public API. This file is copied, and each release adds lines to the copy.

A request carries its *job*: the fields of its piece, the folder of the ledger, and the number `n` of its occurrence.
"""

import asyncio
from typing import Any

from pydantic import BaseModel

import aip

from ..outside import PLANTED, Ledger, receipt

Job = dict[str, Any]


def heals(job: Job) -> bool:
    """Return whether the piece uses `verify` and `Outage`. The commit of `--against` may lack them."""
    return bool(job["heals"]) and hasattr(aip, "Outage")


async def stand_still(job: Job, spot: str) -> None:
    """Keep the work at its cut until the next event has come."""
    ledger = Ledger(job["ledger"])
    if job["cut"] == spot and ledger.write_once("cut", job["id"]):
        while not ledger.has_written("opened", job["phase"]):  # noqa: ASYNC110 - another process writes it
            await asyncio.sleep(0.2)


async def prepare(job: Job, ref: str, part: str) -> None:
    """Raise in one occurrence of a piece with a bug, until the operator has mended the cause."""
    await stand_still(job, f"{part} before")
    if (job["fault"], job["fault_at"]) == ("bug", part):
        ledger = Ledger(job["ledger"])
        if ledger.write_once("struck", job["id"]):
            ledger.write_once("fault", ref, "bug")
        if ledger.has_written("fault", ref, "bug") and not ledger.has_written("mended", job["id"]):
            raise KeyError(f"{PLANTED}: a bug at {ref}")


async def move(job: Job, ref: str, part: str, payer: str) -> str:
    ledger = Ledger(job["ledger"])
    if job["compensates"] and part == "b":
        raise aip.EffectFailed(f"{PLANTED}: {ref} is always declined")
    await stand_still(job, f"{part} request")
    strikes = job["fault_at"] == part and job["fault"] != "bug" and ledger.write_once("struck", job["id"])
    if strikes and job["fault"] == "declined" and heals(job):
        ledger.write_once("fault", ref, "outage")
        raise aip.Outage("ledger", f"{PLANTED}: it is away at {ref}")
    moved = await ledger.move(ref, payer, "shop", 1, job["fault"] if strikes else "")
    await stand_still(job, f"{part} answer")
    return moved


async def find(job: Job, ref: str, part: str, payer: str) -> Any:
    return aip.Happened(receipt(ref)) if Ledger(job["ledger"]).has_booked(ref) else aip.NotHappened(after_s=1)


async def length_of_sleep(job: Job) -> int:
    """Return the job's wait for the current phase, since a doubt may have held the work until the life is nearly over."""
    ledger, waits_s = Ledger(job["ledger"]), job["waits_s"]
    return int(waits_s[sum(ledger.has_written("opened", phase) for phase in range(len(waits_s)))])


async def pay(ctx: aip.Context, job: Job, n: int | str, part: str, payer: str) -> None:
    ref = f"{job['id']}.{n}.{part}"
    if part == "b" and job["wait_s"] and job["kind"] != "timer":
        await ctx.sleep(await ctx.step("length", length_of_sleep, job))
    if part == "b" and job["how"] == "event":
        await ctx.wait_for_event(f"go:{job['id']}")
    await ctx.step(f"prepare-{part}", prepare, job, ref, part)
    if heals(job):
        await ctx.effect(f"pay-{ref}", move, job, ref, part, payer, verify=find)
    else:
        await ctx.effect(f"pay-{ref}", move, job, ref, part, payer)


def planned_s(ctx: aip.Context) -> int:
    assert ctx.scheduled_at is not None, "the work does not know its planned time"
    return round(ctx.scheduled_at.timestamp())


class Books(BaseModel):
    """A payment names the `owner`, so the ledger shows whether an address has led to the agent that has this state."""

    owner: str = ""
    partner: str = ""

    def open(self, owner: str) -> None:
        self.owner = owner

    def meet(self, partner: str) -> None:
        self.partner = partner


class Account(aip.Agent):
    State = Books

    async def _pay_both(self, ctx: aip.Context, job: Job, n: int | str) -> None:
        payer = (await ctx.state()).owner if job["is_opened"] else job["id"]
        for part in ("a", "b"):
            await pay(ctx, job, n, part, payer)

    @aip.capability(durable=True)
    async def work(self, job: Job, ctx: aip.Context) -> None:
        await self._pay_both(ctx, job, job["n"])

    @aip.capability(durable=True)
    async def tick(self, job: Job, ctx: aip.Context) -> None:
        """Pay for one planned time."""
        await self._pay_both(ctx, job, planned_s(ctx))

    @aip.capability(durable=True)
    async def triggered(self, job: Job, event: dict[str, Any], ctx: aip.Context) -> None:
        await self._pay_both(ctx, job, planned_s(ctx))

    @aip.capability(durable=True)
    async def open(self, job: Job, timer: dict[str, Any], partner: str, ctx: aip.Context) -> str:
        """Set a timer or give a partner this agent's address, and return that address."""
        await ctx.update(Books.open, job["id"])
        if timer:
            capability = "work" if job["kind"] == "timer" else "tick"
            await ctx.send(ctx.agent, {"job": job}, capability, key=job["id"], **timer)
        if partner:
            await ctx.call(partner, "meet", {"address": ctx.agent})
        return ctx.agent

    @aip.capability(durable=True)
    async def meet(self, address: str, ctx: aip.Context) -> None:
        await ctx.update(Books.meet, address)

    @aip.capability(durable=True)
    async def forward(self, job: Job, ctx: aip.Context) -> None:
        """Use the address that the state has kept."""
        partner = (await ctx.state()).partner
        if job["how"] == "call":
            await ctx.call(partner, "work", {"job": job})
        else:
            await ctx.send(partner, {"job": job}, "work")

    @aip.capability
    async def close(self, id: str, ctx: aip.Context) -> None:
        await ctx.cancel_timer(id)


class Clerk(aip.Agent):
    """This agent does the tasks and compensations of the scheduled plans."""

    @aip.capability(durable=True)
    async def book(self, job: Job, part: str, ctx: aip.Context) -> None:
        n = 0
        if job["kind"] == "schedule":
            n = planned_s(ctx)
        await pay(ctx, job, n, part, job["id"])
