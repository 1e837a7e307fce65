"""W25: durable work waits for an outside event, which one wait gets, whenever it comes."""

import asyncio
from typing import Any

import pytest
from hypothesis import given, strategies as st
from pydantic import BaseModel

import aip
from aip.base.ids import check_address, event_queue
from aip.errors import EventTimeout, InvalidPayload, Sleeping, UsageError
from aip.runtime.waits import each, wait_in
from aip.testing import platform

KEY = {"idempotency_key": "work"}


class Payment(BaseModel):
    usd: int


class Shop(aip.Agent):
    @aip.capability(durable=True)
    async def order(self, id: str, ctx: aip.Context) -> str:
        try:
            paid = await ctx.wait_for_event(f"paid:{id}", Payment, timeout="3d")
        except EventTimeout:
            return "cancelled"
        return f"shipped for {paid.usd}"

    @aip.capability(durable=True)
    async def collect(self, ctx: aip.Context) -> list[Any]:
        return [await ctx.wait_for_event("comment") for _ in range(3)]

    @aip.capability(durable=True)
    async def both(self, ctx: aip.Context) -> list[Any]:
        return list(await asyncio.gather(ctx.wait_for_event("paid"), ctx.wait_for_event("signed")))

    @aip.capability
    async def plain(self, ctx: aip.Context) -> Any:
        return await ctx.wait_for_event("paid")


async def test_an_event_ends_one_wait_before_or_after_it_begins() -> None:
    async with platform(Shop) as p:
        p.send_event("paid:A", {"usd": 80})
        assert await p.call("shop/a", "order", id="A") == "shipped for 80"
        with pytest.raises(Sleeping, match="waits for the event paid:A"):
            await p.call("shop/a", "order", id="A", fields=KEY)
        p.send_event("paid:A", {"usd": 5})
        assert await p.call("shop/a", "order", id="A", fields=KEY) == "shipped for 5"


async def test_the_deadline_raises_and_data_is_checked() -> None:
    async with platform(Shop, skip_time=True) as p:
        assert await p.call("shop/a", "order", id="A") == "cancelled"
        p.send_event("paid:A", {"usd": "all"})
        with pytest.raises(InvalidPayload, match="the event paid:A"):
            await p.call("shop/a", "order", id="A")


async def test_a_loop_gets_each_event_once_and_in_order() -> None:
    async with platform(Shop) as p:
        for data in ("a", None, "a"):
            with pytest.raises(Sleeping):
                await p.call("shop/a", "collect", fields=KEY)
            p.send_event("comment", data)
        assert await p.call("shop/a", "collect", fields=KEY) == ["a", None, "a"]


async def test_branches_wait_for_their_events_together() -> None:
    async with platform(Shop) as p:
        for waiting in (["paid", "signed"], ["paid"]):
            with pytest.raises(Sleeping) as caught:
                await p.call("shop/a", "both", fields=KEY)
            assert sorted(wait_in(one).event for one in each(caught.value)) == waiting
            p.send_event(waiting[-1], waiting[-1].upper())
        assert await p.call("shop/a", "both", fields=KEY) == ["PAID", "SIGNED"]


async def test_only_durable_work_waits() -> None:
    async with platform(Shop) as p:
        with pytest.raises(UsageError, match="records no steps"):
            await p.call("shop/a", "plain")


@given(st.text(max_size=220), st.text(max_size=3))
def test_a_name_has_a_queue_of_its_own_or_is_refused(name: str, end: str) -> None:
    try:
        queue, other = event_queue(name), event_queue(f"{name}{end}.")
    except UsageError:
        return
    assert check_address(queue) == queue != other
