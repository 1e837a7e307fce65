"""Agents whose work makes one act of a chosen kind, then meets a chosen end, and then pays. The ledger is a file."""

import asyncio
import dataclasses
import os
from pathlib import Path

import aip
from aip.errors import PlatformUnavailable


def note(order: str, what: str) -> None:
    with Path(os.environ["STRANDED_DATA"], order).open("a") as ledger:
        print(what, file=ledger)


def is_open(order: str) -> bool:
    return Path(os.environ["STRANDED_DATA"], f"{order}.open").exists()


def pay_if_open(order: str) -> None:
    if not is_open(order):
        raise aip.EffectFailed("the bank is closed")
    note(order, "last")


@dataclasses.dataclass
class Books:
    entries: int = 0


def book(books: Books) -> None:
    books.entries += 1


async def meet(order: str, end: str) -> None:
    if not is_open(order):
        note(order, "reached")
        if end == "raises":
            raise ValueError("no such account")
        if end == "outage":
            raise PlatformUnavailable("the other side is down")
        await asyncio.sleep(600)


ACTS = {
    "effect": lambda ctx, order: ctx.effect("first", note, order, "first"),
    "keyed effect": lambda ctx, order: ctx.effect("first", note, order, "first", key=order),
    "update": lambda ctx, order: ctx.update(book),
    "send": lambda ctx, order: ctx.send(f"bank/{order}", {"order": order}, "pay"),
    "tell": lambda ctx, order: ctx.tell(f"bank/{order}", "pay", {"order": order}),
    "callee": lambda ctx, order: ctx.call(f"bank/{order}", "pay", {"order": order}),
    "keyed callee": lambda ctx, order: ctx.call(
        f"bank/{order}", "pay", {"order": order}, idempotency_key=order
    ),
    "callee's callee": lambda ctx, order: ctx.call(f"bank/{order}-relay", "relay", {"order": order}),
    "own tool": lambda ctx, order: ctx.call_own("pay", {"order": order}),
    "streaming callee": lambda ctx, order: drain(ctx.stream(f"bank/{order}", "tail", {"order": order})),
    "read": lambda ctx, order: ctx.call(f"bank/{order}", "entries"),
    "nothing": lambda ctx, order: asyncio.sleep(0),
}


async def drain(parts) -> None:
    async for _ in parts:
        pass


class Bank(aip.Agent):
    State = Books

    @aip.capability(effect=True)
    def pay(self, order: str) -> None:
        note(order, "first")

    @aip.capability
    async def relay(self, order: str, ctx: aip.Context) -> None:
        await ctx.call(f"bank/{order}", "pay", {"order": order})

    @aip.capability
    async def tail(self, order: str, ctx: aip.Context):
        await ctx.effect("first", note, order, "first")
        yield "paid"

    @aip.capability
    async def entries(self, ctx: aip.Context) -> int:
        return (await ctx.state()).entries


class Clerk(Bank):
    @aip.capability
    async def plain(self, order: str, act: str, end: str, ctx: aip.Context) -> None:
        await ACTS[act](ctx, order)
        await meet(order, end)
        await ctx.effect("last", note, order, f"last {ctx.principal.id}")

    @aip.capability(durable=True)
    async def durable(self, order: str, act: str, end: str, ctx: aip.Context) -> None:
        await ACTS[act](ctx, order)
        await ctx.step("meet", meet, order, end)
        await ctx.effect("last", note, order, f"last {ctx.principal.id}")

    @aip.capability(durable=True)
    async def sleep(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("first", note, order, "first")
        await ctx.sleep("1d")

    @aip.capability(durable=True)
    async def settle(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("first", note, order, "first")
        await ctx.effect("last", pay_if_open, order)

    @aip.capability
    async def stamp(self, order: str, ctx: aip.Context) -> None:
        note(order, ctx.scheduled_at.isoformat() if ctx.scheduled_at else "none")

    @aip.capability
    async def stamp_and_pass_on(self, order: str, ctx: aip.Context) -> None:
        await ctx.call(f"clerk/{order}-callee", "stamp", {"order": order})
        await ctx.send(f"clerk/{order}-callee", {"order": order}, "stamp")

    @aip.capability
    async def set_timer(self, order: str, ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, {"order": order}, "sleep", every="1s", key=order)
