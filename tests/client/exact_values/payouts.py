from datetime import datetime
from typing import Annotated
from zoneinfo import ZoneInfo

from pydantic import AfterValidator, BaseModel, Field

import aip


class Card(BaseModel):
    number: str


class Account(BaseModel):
    number: str


class Payout(BaseModel):
    to: Card | Account
    cents: Annotated[int, AfterValidator(lambda cents: cents * 12 // 10)]
    at: datetime


class Discount(BaseModel):
    usd: int = Field(0, alias="discountUsd")


class Books(BaseModel):
    payouts: list[Payout] = []

    def add(self, payout: Payout) -> None:
        self.payouts.append(payout)


def due() -> Payout:
    return Payout(
        to=Account(number="1"), cents=1000, at=datetime(2027, 3, 1, 9, tzinfo=ZoneInfo("Europe/Zurich"))
    )


class Clerk(aip.Agent):
    State = Books

    @aip.capability(durable=True)
    async def settle(self, ctx: aip.Context) -> str:
        payout = await ctx.step("due", due)
        await ctx.update(Books.add, payout)
        discount = await ctx.wait_for_event("discount", Discount)
        await ctx.update(Books.add, payout)
        return repr([*(await ctx.state()).payouts, discount])
