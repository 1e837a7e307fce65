"""A key is kept by an effect that acts through AIP and then fails, and by a time that was once written in UTC (E13, E15)."""

from datetime import UTC

import pytest
from test_exact_repeats import EVENING
from test_exact_values import until

import aip
from aip.errors import AlreadyDone, EffectFailed
from aip.testing import application

ACTS: list[str] = []


def pay(order: str) -> str:
    ACTS.append(order)
    return "paid"


def decline() -> None:
    raise EffectFailed("declined")


async def act_and_fail(ctx: aip.Context, how: str, order: str) -> None:
    match how:
        case "effect":
            await ctx.effect("inner", pay, order)
        case "call" | "read":
            await ctx.call("till/b", "pay" if how == "call" else "read", {"order": order})
        case "send":
            await ctx.send("till/b", {"order": order}, "pay")
        case "declined":
            with pytest.raises(EffectFailed):
                await ctx.effect("inner", decline)
    raise EffectFailed("out of stock")


class Till(aip.Agent):
    @aip.capability(effect=True)
    def pay(self, order: str) -> str:
        return pay(order)

    @aip.capability
    def read(self, order: str) -> str:
        return order

    @aip.capability(effect=True, once_per="order")
    async def once_per(self, how: str, order: str, ctx: aip.Context) -> None:
        await act_and_fail(ctx, how, order)

    @aip.capability
    async def ctx_once(self, how: str, order: str, ctx: aip.Context) -> None:
        async def body(how: str, order: str) -> None:
            await act_and_fail(ctx, how, order)

        await ctx.effect("outer", body, how, order, key=ctx.once(order))

    @aip.capability(durable=True)
    async def durable(self, how: str, order: str, ctx: aip.Context) -> None:
        async def body(how: str, order: str) -> None:
            await act_and_fail(ctx, how, order)

        await ctx.effect("durable", body, how, order, key=ctx.once(order))

    @aip.capability
    async def beside(self, order: str, ctx: aip.Context) -> None:
        """Act before and after an effect that fails without acting."""
        await ctx.effect("before", pay, order)
        try:
            await ctx.effect("outer", decline, key=ctx.once(order))
        finally:
            await ctx.effect("after", pay, order)

    @aip.capability
    async def book(self, road: str, text: str, ctx: aip.Context) -> str:
        key = text if road == "text" else ctx.key("room", text, across_runs=True)
        if road == "call":
            return await ctx.call("till/b", "pay", {"order": "a room"}, idempotency_key=key)
        return await ctx.effect(road, pay, "a room", key=key)


@pytest.fixture(scope="module")
def running():
    plan = {"apiVersion": "aip/v3", "metadata": {"name": "shop"}, "agents": {"till": Till}}
    with application(plan=plan) as app:
        yield app.platform


@pytest.fixture
def call(running):
    ACTS.clear()
    return lambda capability, **arguments: running.call("shop.till/a", capability, arguments)


@pytest.mark.parametrize("how", ["effect", "call", "send", "read", "declined"])
@pytest.mark.parametrize("road", ["once_per", "ctx_once", "durable"])
def test_an_effect_that_fails_keeps_its_key_only_if_its_body_has_acted(call, road, how):
    order, has_acted = f"{road}-{how}", how not in ("read", "declined")
    with pytest.raises(EffectFailed, match="out of stock"):
        call(road, how=how, order=order)
    error, text = (AlreadyDone, "has acted") if has_acted else (EffectFailed, "out of stock")
    with pytest.raises(error, match=text):
        call(road, how=how, order=order)
    until(lambda: [order] * has_acted == ACTS)


def test_the_acts_beside_a_failed_effect_do_not_keep_its_key(call):
    for _ in range(2):
        with pytest.raises(EffectFailed, match="declined"):
            call("beside", order="beside")


@pytest.mark.parametrize(
    ("road", "form"),
    [
        ("effect", "{}"),
        ("effect", "{} " + "x" * 200),
        ("call", "{:%Y-%m-%dT%H:%M%z}"),
        ("text", "at-{:%FT%T%:z}"),
    ],
)
def test_a_shared_key_with_an_offset_is_refused_if_its_time_in_utc_has_acted(call, road, form):
    call("book", road=road, text=form.format(EVENING.astimezone(UTC)))
    with pytest.raises(AlreadyDone) as refused:
        call("book", road=road, text=form.format(EVENING))
    assert refused.value.details["why"] == "other_spelling"
    # A key that has acted goes on answering, whatever acts after it.
    for at in EVENING, EVENING.astimezone(UTC), EVENING:
        assert call("book", road=road, text=form.format(at.replace(year=2028))) == "paid"
    assert len(ACTS) == 3
