"""The shop's own agents. The frozen work has fingerprints of this code, so leave it as it is."""

import asyncio
import os
import secrets

from pydantic import BaseModel
from shop_ledger import book

import aip

OPERATOR = aip.Approval("role:operator")


async def go_ahead(ctx: aip.Context, order: str) -> None:
    await ctx.wait_for_event(f"go:{order}", timeout="366d")


def draw_number(order: str) -> str:
    book(f"{order} 1")
    return secrets.token_hex(4)


class Bank(aip.Agent):
    @aip.capability(effect=True)
    async def pay(self, what: str) -> str:
        """Pay at once."""
        return book(what)

    @aip.capability(effect=True, approval=OPERATOR)
    async def wire(self, what: str) -> str:
        """Pay after an approval."""
        return book(what)

    @aip.capability(durable=True)
    async def instalments(self, order: str, ctx: aip.Context) -> str:
        """Pay in two parts."""
        await ctx.effect("deposit", book, f"{order} 1")
        await go_ahead(ctx, order)
        return await ctx.effect("rest", book, f"{order} 2")


class Orders(aip.Agent):
    """Has one capability for each shape of work. Most pay `ORDER 1`, wait, and then pay `ORDER 2`."""

    @aip.capability(effect=True)
    async def charge(self, what: str) -> str:
        return book(what)

    @aip.capability(durable=True)
    async def keyed(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("deposit", book, f"{order} 1", key=ctx.key("deposit"))
        await go_ahead(ctx, order)
        await ctx.effect("rest", book, f"{order} 2", key=ctx.key("rest"))

    @aip.capability(durable=True)
    async def keyless(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("pay", book, f"{order} 1")
        await go_ahead(ctx, order)
        await ctx.effect("pay", book, f"{order} 2")

    @aip.capability(durable=True)
    async def sleeps(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("deposit", book, f"{order} 1", key=order)
        await ctx.sleep("30m")
        await ctx.effect("rest", book, f"{order} 2", key=order)

    @aip.capability(durable=True)
    async def steps(self, order: str, ctx: aip.Context) -> str:
        number = await ctx.step("number", draw_number, order)
        await go_ahead(ctx, order)
        await ctx.effect("rest", book, f"{order} 2", key=number)
        return number

    @aip.capability(durable=True)
    async def uuids(self, order: str, ctx: aip.Context) -> None:
        reference = f"{await ctx.uuid()} {await ctx.now()}"
        await ctx.effect("deposit", book, f"{order} 1", key=reference)
        await go_ahead(ctx, order)
        await ctx.effect("rest", book, f"{order} 2", key=reference)

    @aip.capability(durable=True)
    async def calls(self, order: str, ctx: aip.Context) -> None:
        await ctx.call("bank", "pay", {"what": f"{order} 1"})
        await ctx.call("bank", "wire", {"what": f"{order} 2"})

    @aip.capability(durable=True)
    async def nested(self, order: str, ctx: aip.Context) -> None:
        await ctx.call(f"bank/{order}", "instalments", {"order": order})

    @aip.capability(durable=True)
    async def sends(self, order: str, ctx: aip.Context) -> None:
        await ctx.send(f"bank/{order}", {"what": f"{order} 1"}, "pay")
        await go_ahead(ctx, order)
        await ctx.send(f"bank/{order}", {"what": f"{order} 2"}, "pay")

    @aip.capability(durable=True)
    async def gathers(self, order: str, ctx: aip.Context) -> None:
        await asyncio.gather(*[ctx.effect("pay", book, f"{order} {part}") for part in ("1a", "1b")])
        await go_ahead(ctx, order)
        await ctx.effect("rest", book, f"{order} 2")

    @aip.capability(durable=True)
    async def mcp(self, order: str, ctx: aip.Context) -> None:
        await ctx.call("tools.post", "frank", {"what": f"{order} 1"})
        await ctx.call("tools.post", "track", {"what": f"{order} unlisted"})
        await go_ahead(ctx, order)
        await ctx.call("tools.post", "frank", {"what": f"{order} 2"})

    @aip.capability
    async def plain(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("deposit", book, f"{order} 1")
        await ctx.call(f"bank/{order}", "wire", {"what": f"{order} 2"})

    @aip.capability
    async def plaincall(self, order: str, ctx: aip.Context) -> None:
        await ctx.call(f"bank/{order}", "pay", {"what": f"{order} 1"})
        await ctx.call(f"bank/{order}", "wire", {"what": f"{order} 2"})

    @aip.capability
    async def plainown(self, order: str, ctx: aip.Context) -> None:
        await ctx.call_own("charge", {"what": f"{order} 1"})
        await ctx.call(f"bank/{order}", "wire", {"what": f"{order} 2"})

    @aip.capability
    async def dead(self, order: str, ctx: aip.Context) -> None:
        await ctx.call_own("charge", {"what": f"{order} 1"})
        if "SHOP_MAIL_IS_DOWN" in os.environ:
            raise aip.errors.UsageError("the receipt cannot be mailed")
        await ctx.call_own("charge", {"what": f"{order} 2"})

    @aip.capability
    async def set_timer(self, order: str, ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, {"what": f"{order} 1"}, "charge", after="2h", key=order)

    # The next three break rules that came with aip/v2.

    @aip.capability(durable=True)
    async def closure(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("deposit", lambda: book(f"{order} 1"))
        await go_ahead(ctx, order)
        await ctx.effect("rest", lambda: book(f"{order} 2"))

    @aip.capability(durable=True)
    async def attribute(self, order: str, ctx: aip.Context) -> int:
        self.balance = getattr(self, "balance", 100) - 10
        await ctx.checkpoint(self.balance)
        await ctx.effect("deposit", book, f"{order} 1", key=order)
        await go_ahead(ctx, order)
        await ctx.effect("rest", book, f"{order} 2", key=order)
        return self.balance

    @aip.capability(durable=True)
    async def monthly(self, order: str, ctx: aip.Context) -> None:
        for is_first in (True, False):
            await ctx.effect("fee", book, f"{order} fee")
            if is_first:
                await go_ahead(ctx, order)


class Clerk(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True)
    async def pay(self, what: str) -> str:
        """Pay at once."""
        return book(what)

    @aip.capability(effect=True, approval=OPERATOR)
    async def wire(self, what: str) -> str:
        """Pay after an approval."""
        return book(what)


class Items(BaseModel):
    names: list[str] = []

    def add(self, name: str) -> None:
        self.names.append(name)


class Cart(aip.Agent):
    State = Items

    @aip.capability
    async def add(self, item: str, ctx: aip.Context) -> None:
        await ctx.update(Items.add, item)

    @aip.capability
    async def read(self, ctx: aip.Context) -> list[str]:
        return (await ctx.state()).names


class Tally(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.total: int = ctx.restored or 0

    @aip.capability
    async def add(self, amount: int, ctx: aip.Context) -> None:
        self.total += amount
        await ctx.checkpoint(self.total)

    @aip.capability
    async def read(self) -> int:
        return self.total


class Drawer(Cart):
    """The child that a `Branch` spawns."""


class Branch(aip.Agent):
    @aip.capability
    async def add(self, item: str, ctx: aip.Context) -> str:
        drawer = await ctx.spawn(Drawer, "drawer")
        await ctx.call(drawer, "add", {"item": item})
        return drawer

    @aip.capability
    async def read(self, ctx: aip.Context) -> list[str]:
        return await ctx.call(await ctx.spawn(Drawer, "drawer"), "read")
