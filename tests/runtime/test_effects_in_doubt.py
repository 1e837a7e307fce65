"""Effects in doubt are listed, never repeated, and ended by a person's word (E3, E4)."""

import asyncio
import threading
from collections.abc import AsyncIterator
from contextlib import suppress
from dataclasses import replace
from decimal import Decimal
from typing import Any

import pytest

import aip
from aip.errors import AgentFailed, EffectInDoubt, InvalidPayload, NotFound
from aip.runtime.state.checkpoint import CheckpointTable
from aip.storage.settings import DEFAULT_LIMITS
from aip.testing import TestPlatform, platform

outcomes: list[Any] = []  # Of the next payments.


def pay(request: Any = None) -> Any:
    if isinstance(outcome := outcomes.pop(0), Exception):
        raise outcome
    return outcome


async def pay_async() -> Any:
    return pay()


class Till(aip.Agent):
    @aip.capability(effect=True)
    def whole(self) -> str:
        return pay()

    @aip.capability
    async def function(self, ctx: aip.Context, idempotent: bool = False) -> Any:
        return await ctx.effect("pay", pay, idempotent=idempotent)

    @aip.capability(durable=True)
    async def durable(self, ctx: aip.Context) -> Any:
        return await ctx.effect("pay", pay_async)

    @aip.capability
    async def connector(self, ctx: aip.Context, usd: int = 80) -> Any:
        return await ctx.effect("bank", {"usd": usd})

    @aip.capability
    async def fall_back(self, ctx: aip.Context) -> Any:
        try:
            raise TimeoutError
        except TimeoutError:
            return await ctx.effect("pay", pay_async)

    @aip.capability
    async def give_up(self, ctx: aip.Context) -> None:
        async def hang() -> None:
            self.time.reschedule(0)
            await asyncio.Event().wait()

        with suppress(TimeoutError):
            async with asyncio.timeout(None) as self.time:
                await ctx.effect("pay", hang)


@pytest.fixture
async def p() -> AsyncIterator[TestPlatform]:
    async with platform(Till, effects={"bank": pay}, untrusted="allow") as made:
        yield made


async def call(p: TestPlatform, name: str, **arguments: Any) -> Any:
    return await p.call("till/a", name, fields={"idempotency_key": "k"}, **arguments)


async def doubt(p: TestPlatform, name: str) -> str:
    with pytest.raises(EffectInDoubt) as raised:
        await call(p, name)
    assert list(p.checkpoints.table.doubts) == [raised.value.details["doubt"]]
    return raised.value.details["doubt"]


@pytest.mark.parametrize("name", ["whole", "function", "durable", "connector"])
async def test_person_resolves_each_attempt_in_doubt(p: TestPlatform, name: str) -> None:
    outcomes[:] = [TimeoutError(), ConnectionResetError(), "a third"]
    first = await doubt(p, name)
    p.checkpoints.table = CheckpointTable.restore(p.checkpoints.table.snapshot())
    assert (await doubt(p, name), len(outcomes)) == (first, 2)
    p.resolve_effect(first, False)
    second = await doubt(p, name)
    with pytest.raises(NotFound):
        p.resolve_effect(first, False)
    p.resolve_effect(second, True, "receipt 7")
    assert (await call(p, name), outcomes, p.checkpoints.table.doubts) == ("receipt 7", ["a third"], {})


@pytest.mark.parametrize("name", ["whole", "function", "durable"])
async def test_unserializable_result_leaves_the_effect_in_doubt(p: TestPlatform, name: str) -> None:
    """E2″."""
    outcomes[:] = [object()]
    assert await doubt(p, name) == await doubt(p, name)


async def test_a_given_result_must_fit_its_capability(p: TestPlatform) -> None:
    outcomes[:] = [TimeoutError()]
    id = await doubt(p, "whole")
    with pytest.raises(InvalidPayload):
        p.resolve_effect(id, True, 7)
    assert await doubt(p, "whole") == id


async def test_a_decline_after_another_time_out_is_a_failure(p: TestPlatform) -> None:
    outcomes[:] = [aip.EffectFailed("declined"), "paid"]
    with pytest.raises(aip.EffectFailed):
        await call(p, "fall_back")
    assert await call(p, "fall_back") == "paid"


async def test_an_idempotent_effect_is_retried_and_then_no_longer_listed(p: TestPlatform) -> None:
    outcomes[:] = [TimeoutError(), "paid"]
    with pytest.raises(AgentFailed):
        await call(p, "function", idempotent=True)
    assert (await call(p, "function", idempotent=True), p.checkpoints.table.doubts) == ("paid", {})


async def test_an_effect_that_its_work_gives_up_is_listed(p: TestPlatform) -> None:
    await call(p, "give_up")
    await asyncio.sleep(0)
    assert [one.key[:5] for one in p.checkpoints.table.doubts.values()] == ["pay:k"]


async def test_a_given_result_answers_no_other_request(p: TestPlatform) -> None:
    outcomes[:] = [TimeoutError()]
    p.resolve_effect(await doubt(p, "connector"), True, "receipt 7")
    with pytest.raises(aip.AIPError, match="other arguments"):
        await call(p, "connector", usd=90)


@pytest.mark.parametrize("capability", ["whole", "function", "durable"])
async def test_an_effect_that_is_cancelled_while_it_waits_for_a_thread_is_not_in_doubt(
    capability: str,
) -> None:
    is_free, has_begun = threading.Event(), threading.Event()

    class Busy(Till):
        @aip.capability(durable=True)
        async def durable(self, ctx: aip.Context) -> Any:
            return await ctx.effect("pay", pay)

        @aip.capability
        def block(self) -> None:
            has_begun.set()
            is_free.wait()

    outcomes[:], key = ["paid"], {"idempotency_key": "k"}
    async with platform(Busy, limits=replace(DEFAULT_LIMITS, threads_max=1)) as p:
        blocking = asyncio.ensure_future(p.call("busy/b", "block"))
        await asyncio.to_thread(has_begun.wait)
        first = asyncio.ensure_future(p.call("busy/a", capability, fields=key))
        while not p.audit.of("effect.begun"):
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.01)
        first.cancel()
        while not (p.audit.of("effect.failed") or p.audit.of("effect.in_doubt")):
            await asyncio.sleep(0.01)
        is_free.set()
        await blocking
        assert await p.call("busy/a", capability, fields=key) == "paid"


async def test_a_persons_result_gets_the_type_that_the_function_declares() -> None:
    def price(order: str) -> Decimal:
        raise TimeoutError

    class Shop(aip.Agent):
        @aip.capability(durable=True)
        async def double(self, ctx: aip.Context) -> str:
            return str(await ctx.effect("price", price, "A") * 2)

    async with platform(Shop) as p:
        with pytest.raises(EffectInDoubt) as held:
            await p.call("shop/a", "double", fields={"idempotency_key": "k"})
        p.resolve_effect(held.value.details["doubt"], True, "5")
        assert await p.call("shop/a", "double", fields={"idempotency_key": "k"}) == "10"
