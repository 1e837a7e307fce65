"""An office whose bank does not answer at first. As a program, it is killed in the middle of a payment."""

import os
import signal
from dataclasses import dataclass
from decimal import Decimal

from pydantic import SecretStr

import aip

tries: list[str] = []


@dataclass
class Receipt:
    number: int
    usd: Decimal


def wire(invoice: str, usd: int, note: str = "", api_key: str = "") -> str:
    raise aip.EffectInDoubt("the bank has not answered")


def book(invoice: str) -> Receipt:
    raise aip.EffectInDoubt("the bank has not answered")


def ring(invoice: str) -> None:
    raise aip.EffectInDoubt("the bell has not answered")


def remind(invoice: str) -> str:
    tries.append(invoice)
    if os.environ.get("DIES"):
        os.kill(os.getpid(), signal.SIGKILL)
    raise TimeoutError


class Payer(aip.Agent):
    @aip.capability(durable=True)
    async def settle(self, ctx: aip.Context, invoice: str, usd: int, note: str = "") -> str:
        return await ctx.effect("wire", wire, invoice, usd, note, api_key="k-123456", key=invoice)

    @aip.capability(durable=True, approval=aip.Approval("role:approver"))
    async def batch(self, ctx: aip.Context, month: str) -> str:
        return await ctx.effect("wire", wire, "INV-9", 90)

    @aip.capability(durable=True)
    async def enter(self, ctx: aip.Context) -> str:
        return repr(await ctx.effect("book", book, "INV-1"))

    @aip.capability(durable=True)
    async def announce(self, ctx: aip.Context) -> None:
        await ctx.effect("ring", ring, "INV-1")

    @aip.capability(effect=True)
    def unlock(self, door: str, pin: SecretStr) -> str:
        return wire(door, 0)

    @aip.capability(durable=True)
    async def dun(self, ctx: aip.Context, invoice: str) -> str:
        return await ctx.effect("remind", remind, invoice, idempotent=True)


class Desk(aip.LLMAgent):
    model = "writer"

    @aip.capability(durable=True)
    async def refund(self, ctx: aip.Context, invoice: str, reason: str) -> str:
        """Pay an invoice back."""
        return await ctx.effect("wire", wire, invoice, 210, reason)


PLAN = {
    "metadata": {"name": "office"},
    "models": {"writer": {"base_url": "http://127.0.0.1:9/v1", "model": "never-called"}},
    "agents": {"payer": Payer, "desk": Desk},
}


def dun_and_die(home: str) -> None:
    with aip.embed(PLAN, home=home) as platform:
        platform.send("office.payer/a", {"invoice": "INV-1"}, "dun")
        signal.pause()
