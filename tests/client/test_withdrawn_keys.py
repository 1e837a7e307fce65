"""A call whose approval a time-out has withdrawn no longer holds its business key (E15, W31)."""

import asyncio
from contextlib import suppress

import pytest
from test_equal_requests import until

import aip
from aip.testing import application

paid: list[str] = []
NEEDS = aip.Approval("role:operator")


class Till(aip.Agent):
    @aip.capability(effect=True, once_per="order", approval=NEEDS)
    def effect(self, order: str) -> None:
        paid.append(order)

    @aip.capability(durable=True, once_per="order", approval=NEEDS)
    async def durable(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("pay", paid.append, order)

    @aip.capability(durable=True)
    async def give_up(self, order: str, ctx: aip.Context) -> None:
        with suppress(TimeoutError):
            async with asyncio.timeout(1):
                await ctx.call("till/payer", order, {"order": order})
        await ctx.wait_for_event("never")


@pytest.mark.parametrize("order", ["effect", "durable"])
def test_the_key_is_free_while_the_work_goes_on(order):
    with application(
        plan={"apiVersion": "aip/v3", "metadata": {"name": "shop"}, "agents": {"till": Till}}
    ) as app:
        platform = app.platform
        first = platform.send("shop.till/a", {"order": order}, "give_up")
        until(lambda: "never" in str(platform.message(first)["error"]))
        second = platform.send("shop.till/payer", {"order": order}, order)
        (approval,) = until(lambda: platform.approvals(id=second))
        platform.decide_approval(approval["id"])
        app.wait_for(second)
        assert paid.count(order) == 1
