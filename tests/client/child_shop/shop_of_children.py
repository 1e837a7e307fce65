"""The agents of the tests of child plans. Their ledger and their faults are files in the folder that `SHOP_DATA` names."""

import asyncio
import os
from contextlib import suppress
from pathlib import Path

import aip


def data(name: str) -> Path:
    return Path(os.environ["SHOP_DATA"]) / name


def act(order: str, what: str) -> str:
    with data(f"{order}.ledger").open("a") as ledger:
        ledger.write(f"{what}\n")
    return f"{what} {len(data(f'{order}.ledger').read_text().splitlines())}"


def takes(name: str) -> bool:
    """Use up one of the faults that the file `name` counts, and return whether there was one."""
    left = int(data(name).read_text()) if data(name).exists() else 0
    if left:
        data(name).write_text(str(left - 1))
    return bool(left)


class Clerk(aip.Agent):
    @aip.capability(effect=True)
    async def charge(self, order: str, usd: int = 1) -> str:
        return act(order, "charge")

    @aip.capability(effect=True)
    async def refund(self, order: str) -> str:
        return act(order, "refund")

    @aip.capability(effect=True)
    async def reserve(self, order: str) -> str:
        return act(order, "reserve")

    @aip.capability
    async def book(self, ctx: aip.Context, order: str) -> None:
        await ctx.effect("book", act, order, "book", key=order)

    @aip.capability
    async def look(self, order: str) -> str:
        return act(order, "look")

    @aip.capability
    async def think(self, ctx: aip.Context, order: str) -> None:
        await ctx.spend(tokens=10)

    @aip.capability
    async def label(self, order: str) -> str:
        if takes(f"{order}.hangs"):
            act(order, "hang")
            while not takes(f"{order}.wakes"):
                await asyncio.sleep(0.05)
        if takes(f"{order}.fails"):
            raise ConnectionError("the carrier is down")
        return "labelled"

    @aip.capability(durable=True)
    async def ship(self, ctx: aip.Context, order: str) -> str:
        await ctx.effect("post", act, order, "post")
        return await self.label(order)

    @aip.capability(durable=True)
    async def hold(self, ctx: aip.Context, order: str) -> None:
        await ctx.effect("hold", act, order, "hold")
        try:
            await ctx.sleep("30d")
        finally:
            await ctx.effect("release", act, order, "release")

    @aip.capability
    async def pass_on(self, ctx: aip.Context, how: str, order: str, usd: int) -> None:
        """Have another agent charge the order, in one of the ways in which work causes work."""
        if how == "task":
            task = {"agent": "cashier", "capability": "charge", "with": {"order": order, "usd": usd}}
            await ctx.add_tasks({"added": task})
            return
        other = await ctx.spawn(type(self))
        if how == "call":
            await ctx.call(other, "charge", {"order": order, "usd": usd})
        elif how == "message":
            await ctx.send(other, {"order": order, "usd": usd}, "charge")
        else:
            await ctx.send(other, {"order": order, "usd": usd}, "charge", after=0.2)

    @aip.capability
    async def burn(self, ctx: aip.Context, order: str) -> None:
        await ctx.spend(fuel=10)
        act(order, "burn")

    @aip.capability
    async def relay(self, ctx: aip.Context, order: str) -> None:
        await ctx.call("porter", "charge", {"order": order})

    @aip.capability
    async def add(
        self, ctx: aip.Context, order: str, task: dict, only: list[str] | None = None, part: int = 0
    ) -> None:
        adder = ctx.only(*only) if only else await ctx.split("part", fuel=part) if part else ctx
        entry = {"agent": "clerk", "with": {"order": order}, "retry": {"attempts": 1}, **task}
        for _ in range(2):  # The second addition is a repeat.
            await adder.add_tasks({"added": entry})


class Porter(aip.Agent):
    @aip.capability(effect=True)
    async def charge(self, order: str, usd: int = 1) -> str:
        return act(order, "charge")

    @aip.capability(effect=True)
    async def tip(self, order: str, usd: int = 1) -> str:
        return act(order, "tip")


class Spender(aip.Agent):
    @aip.capability
    async def burn(self, ctx: aip.Context, order: str) -> None:
        await ctx.spend(fuel=10)
        act(order, "burn")

    @aip.capability(durable=True)
    async def burn_across_a_rest(self, ctx: aip.Context, order: str) -> None:
        share = await (await ctx.split("errands", fuel=35)).split("fires", fuel=1_000)
        with suppress(aip.errors.BudgetExceeded), ctx.handling(aip.errors.BudgetExceeded):
            for number in range(5):
                if number == 2:
                    await ctx.wait_for_event(order)
                await share.call_own("burn", {"order": order})

    @aip.capability
    async def hand_out(self, ctx: aip.Context, order: str, to: str, after: str = "") -> list[str]:
        share = await ctx.split("errands", fuel=25)
        capability = "" if to.startswith("topic/") else "burn"
        timer = {"after": after} if after else {}
        return [await share.send(to, {"order": order}, capability, **timer) for _ in range(4)]
