"""E11: several effects of one name without a key, in one turn."""

import asyncio
import contextlib

import pytest

import aip
from aip.errors import AgentFailed, EffectInDoubt
from aip.governance.effects.connector import EffectFailed
from aip.testing import platform

AGAIN = {"idempotency_key": "work"}
paid: list[str] = []
failing: list[str] = []  # Orders whose next payment fails.


def pay(order: str) -> str:
    if order in failing:
        failing.remove(order)
        raise EffectFailed("the bank is closed")
    paid.append(order)
    return f"paid {order}"


class Shop(aip.Agent):
    @aip.capability
    async def refund(self, orders: list[str], way: str, ctx: aip.Context, tries: int = 1) -> list[str]:
        results = []
        for order in orders:
            for _ in range(tries):
                with contextlib.suppress(EffectFailed):
                    action = [{"order": order}] if way == "gateway" else [pay, order]
                    results.append(await ctx.effect("bank", *action))
                    break
        return results

    @aip.capability
    async def together(self, orders: list[str], ctx: aip.Context) -> list[str]:
        parts = [ctx, ctx.only("*"), await ctx.split("part", tokens=1)]
        return await asyncio.gather(
            *(part.effect("bank", pay, one) for part, one in zip(parts, orders, strict=True))
        )

    @aip.capability
    async def insist(self, ctx: aip.Context) -> None:
        async def hang(order: str) -> None:
            await asyncio.Event().wait()

        with contextlib.suppress(EffectInDoubt):
            await ctx.effect("bank", hang, "A", key="A", timeout_s=0.01)
        await ctx.effect("bank", pay, "A", key="A")

    @aip.capability
    async def each_by_itself(self, ctx: aip.Context) -> None:
        for order in "AB":
            await ctx.call_own("refund", {"orders": [order], "way": "own"})
        raise AgentFailed("afterwards")


@pytest.fixture
async def shop():
    paid.clear()
    failing.clear()
    async with platform(
        Shop, effects={"bank": lambda wish: pay(wish["order"])}, budget={"tokens": 9}, untrusted="allow"
    ) as p:
        yield p


ways = pytest.mark.parametrize("way", ["own", "gateway"])


@ways
async def test_each_effect_runs_once(shop, way: str) -> None:
    for _ in range(2):
        results = await shop.call("shop/a", "refund", orders=["A", "B", "C"], way=way, fields=AGAIN)
        assert results == ["paid A", "paid B", "paid C"]
    assert paid == ["A", "B", "C"]


@ways
async def test_a_retry_after_a_failure_keeps_its_key(shop, way: str) -> None:
    failing.append("A")
    for _ in range(2):
        await shop.call("shop/a", "refund", orders=["A", "B"], way=way, tries=2, fields=AGAIN)
    assert paid == ["A", "B"]


@ways
async def test_the_next_effect_does_not_take_the_key_of_one_that_failed(shop, way: str) -> None:
    failing.append("A")
    assert await shop.call("shop/a", "refund", orders=["A", "B"], way=way, fields=AGAIN) == ["paid B"]
    assert await shop.call("shop/a", "refund", orders=["A", "B"], way=way, fields=AGAIN) == ["paid B"]
    assert paid == ["B"]


async def test_concurrent_effects_of_narrowed_contexts_run_once(shop) -> None:
    for _ in range(2):
        assert await shop.call("shop/a", "together", orders=list("ABC"), fields=AGAIN) == [
            f"paid {one}" for one in "ABC"
        ]
    assert sorted(paid) == list("ABC")


async def test_effect_in_doubt_stays_in_doubt_on_retry(shop) -> None:
    with pytest.raises(EffectInDoubt):
        await shop.call("shop/a", "insist")
    assert paid == []


async def test_own_calls_have_separate_keys_that_are_stable_across_attempts(shop) -> None:
    for _ in range(2):
        with pytest.raises(AgentFailed, match="afterwards"):
            await shop.call("shop/a", "each_by_itself", fields=AGAIN)
    assert paid == ["A", "B"]
