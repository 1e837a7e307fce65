"""A shop whose agents keep a customer's street in every way."""

import json
import os
import sqlite3
from collections.abc import AsyncIterator
from dataclasses import dataclass

from sqlalchemy import NullPool, create_engine, text
from sqlalchemy.orm import sessionmaker

import aip

Session = sessionmaker(
    create_engine(
        "sqlite://", creator=lambda: sqlite3.connect(os.environ["SHOP_DATABASE"]), poolclass=NullPool
    )
)


@aip.transaction(Session)
def ship(db, street: str) -> str:
    db.execute(text("INSERT INTO acts VALUES ('ship')"))
    return f"parcels go to {street}"


def charge(street: str) -> str:
    with Session.begin() as db:
        db.execute(text("INSERT INTO acts VALUES ('charge')"))
    return f"the bank has billed {street}"


@dataclass
class Address:
    street: str = ""

    def set(self, street: str) -> None:
        self.street = street


class Order(aip.Agent):
    State = Address

    @aip.capability
    async def write(self, street: str, ctx: aip.Context) -> None:
        await ctx.update(Address.set, street)

    @aip.capability
    async def read(self, ctx: aip.Context) -> str:
        return (await ctx.state()).street


class Profile(Order):
    belongs_to = "user:app/shop/{key}"

    @aip.capability
    async def move(self, street: str, ctx: aip.Context) -> str:
        """Leave the result in a log of acts."""
        await ctx.update(Address.set, street)
        return street


class Notes(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.streets = ctx.restored or []

    @aip.capability
    async def hear(self, street: str, saves: bool, ctx: aip.Context) -> None:
        self.streets.append(street)
        if saves:
            await ctx.checkpoint(self.streets)


class Desk(aip.Agent):
    @aip.capability
    async def ask_stream(self, prompt: str, ctx: aip.Context) -> AsyncIterator[str]:
        """Make the call that the prompt describes, on behalf of the customer."""
        *call, key = json.loads(prompt)
        try:
            yield json.dumps(await ctx.call(*call, idempotency_key=key))
        except aip.AIPError as error:
            yield json.dumps({"error": error.code})


class Till(aip.Agent):
    @aip.capability(durable=True)
    async def ship(self, street: str, ctx: aip.Context) -> str | None:
        return await ctx.effect("ship", ship, street, key="parcel-1")

    @aip.capability(effect=True)
    def charge(self, street: str) -> str:
        return charge(street)

    @aip.capability(durable=True)
    async def fee(self, street: str, ctx: aip.Context) -> str | None:
        return await ctx.effect("fee", charge, street, key=f"fee-{len(street)}")

    @aip.capability(durable=True, once_per="street")
    async def welcome(self, street: str, ctx: aip.Context) -> str:
        await ctx.call("shop.order/gift", "read")
        return await ctx.effect("charge", charge, street)

    @aip.capability(durable=True)
    async def sample(self, street: str, ctx: aip.Context) -> str | None:
        return await ctx.effect("sample", ship, street, key=ctx.once(street))


class Account(Till):
    """An agent of one customer, which saves no state."""

    belongs_to = "user:app/shop/{key}"

    @aip.capability(effect=True, once_per="number")
    def bill(self, number: int, street: str) -> str:
        return charge(street)

    @aip.capability
    async def note(self, street: str, ctx: aip.Context) -> None:
        await ctx.memory().remember(text=f"lives in {street}")

    @aip.capability
    async def defer(self, street: str, ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, {"street": street}, "charge", after="1d")
