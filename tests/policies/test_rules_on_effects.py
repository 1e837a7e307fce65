"""A rule reads the arguments of the effect that it names as `effect.args`, and those of the call as `args` (G3)."""

import asyncio
import contextlib
import functools
import itertools
from decimal import Decimal

import pytest
from pydantic import BaseModel, SecretStr

import aip
from aip.agent import turn_of
from aip.errors import AgentFailed, ApprovalDenied, Denied, EffectFailed, InvalidPayload
from aip.governance.policy.decision import BundleRejected
from aip.runtime.turns import effect_review
from aip.testing import platform

PAID: list = []
OUTCOMES: list[Exception] = []
LARGE = "{capability: pay, when: effect.args.usd > 1000, then: deny}"
SUM = "{capability: pay, total: {of: effect.args.usd, by: %s}, when: total > 1000, then: %s}"


class Card(BaseModel):
    holder: str


PIN = SecretStr("4242")


def pay(usd=2000, to="ada", note="", card=None, pin=PIN, token="the default token"):
    if OUTCOMES and isinstance(OUTCOMES[0], EffectFailed):
        raise OUTCOMES.pop(0)
    PAID.append(usd)
    if OUTCOMES:
        raise OUTCOMES.pop(0)


@functools.wraps(pay)
def wrapped(*args, **kwargs):
    return pay(*args, **kwargs)


class Bank:
    async def pay(self, ctx, usd):
        PAID.append(usd)


def pay_at(bank, usd):
    PAID.append(usd)


FORMS = {
    "keyword": lambda ctx, usd: ctx.effect("pay", pay, usd=usd),
    "position": lambda ctx, usd: ctx.effect("pay", pay, usd),
    "decimal": lambda ctx, usd: ctx.effect("pay", pay, Decimal(usd)),
    "method": lambda ctx, usd: ctx.effect("pay", Bank().pay, ctx, usd),
    "partial": lambda ctx, usd: ctx.effect("pay", functools.partial(pay_at, Bank()), usd),
    "decorated": lambda ctx, usd: ctx.effect("pay", wrapped, usd=usd),
    "idempotent": lambda ctx, usd: ctx.effect("pay", pay, usd, idempotent=True),
}
OTHERS = {
    "default": lambda ctx, usd: ctx.effect("pay", pay),
    "unnamed": lambda ctx, usd: ctx.effect("pay", wrapped, usd),
    # A sandbox's host performs an effect through a stand-in, without the function's arguments.
    "elsewhere": lambda ctx, usd: turn_of(ctx).effect("pay", pay, "key", False, None),
    "keyed": lambda ctx, usd: ctx.effect("pay", pay, usd, key="invoice"),
    "grace": lambda ctx, usd: ctx.effect("pay", pay, usd, "grace"),
    "card": lambda ctx, usd: ctx.effect("pay", pay, usd, card=Card(holder="Ada")),
    "long": lambda ctx, usd: ctx.effect("pay", pay, usd, note="x" * 200_000),
    "price": lambda ctx, usd: ctx.effect("pay", pay, next(PRICES), key="order"),
}
PRICES = itertools.count(2000)


class Buyer(aip.Agent):
    @aip.capability(durable=True)
    async def buy(self, usd: int, ctx: aip.Context, seats: int = 1, form: str = "keyword") -> None:
        await (FORMS | OTHERS)[form](ctx, usd * seats)

    @aip.capability
    async def plainly(self, usd: int, ctx: aip.Context, seats: int = 1, form: str = "keyword") -> None:
        await (FORMS | OTHERS)[form](ctx, usd * seats)

    @aip.capability(durable=True)
    async def monthly(self, usd: int, ctx: aip.Context) -> None:
        for month in range(3):
            await ctx.effect("pay", pay, usd, key=ctx.key(month))
            await ctx.sleep("30d")

    @aip.capability(durable=True)
    async def persist(self, usd: int, ctx: aip.Context) -> None:
        for _ in range(2):
            with contextlib.suppress(ValueError):
                await ctx.effect("pay", pay, usd, key="once")


class Teller(aip.Agent):
    @aip.capability(durable=True)
    async def pay(self, cents: int, ctx: aip.Context) -> None:
        await ctx.effect("pay", pay, cents // 100)


class Till(aip.Agent):
    @aip.capability(effect=True)
    async def pay(self, usd: int) -> None:
        PAID.append(usd)


@pytest.fixture
def shop(tmp_path):
    PAID.clear()
    OUTCOMES.clear()
    effect_review._warn_once.cache_clear()

    def start(*rules, **options):
        (tmp_path / "rules.yaml").write_text(f"rules: [{', '.join(rules)}]")
        return platform(Buyer, Teller, Till, policy=tmp_path, **options)

    return start


async def is_paid(p, usd, capability="buy", agent="buyer/a", **more):
    try:
        await p.call(agent, capability, usd=usd, **more)
    except Denied:
        return False
    return True


async def test_a_condition_reads_the_effects_argument_however_it_is_passed(
    shop,
):
    async with shop(LARGE) as p:
        for form, capability in itertools.product(FORMS, ("buy", "plainly")):
            with pytest.raises(Denied, match="denied when effect"):
                await p.call("buyer/a", capability, usd=600, seats=9, form=form)
            assert await is_paid(p, 600, capability, form=form)
        with pytest.raises(Denied, match="denied when"):
            await p.call("buyer/a", "buy", usd=1, form="default")
    assert (set(PAID), len(PAID)) == ({600}, 2 * len(FORMS))


async def test_an_argument_without_a_name_is_not_taken_for_absent(shop):
    async with shop(LARGE.replace("when: ", "when: has(effect.args.usd) && ")) as p:
        with pytest.raises(Denied, match="pass `usd` by keyword"):
            await p.call("buyer/a", "buy", usd=5000, form="unnamed")
        with pytest.raises(Denied, match="out of reach, as in a sandbox"):
            await p.call("buyer/a", "plainly", usd=5000, form="elsewhere")
    assert PAID == []


async def test_the_arguments_of_the_call_have_their_own_name(shop):
    async with shop(LARGE.replace("effect.args", "call.args")) as p:
        assert await is_paid(p, 600)
        assert not await is_paid(p, 1200)
        assert await is_paid(p, 600, seats=9)


async def test_a_capability_with_its_effects_name_is_judged_once_by_the_effects_arguments(shop):
    async with shop(SUM % ("project", "deny")) as p:
        await p.call("teller/a", "pay", cents=60_000)
        assert await is_paid(p, 400, "pay", "till/a")  # A capability with effect=True is its own effect.
        assert not await is_paid(p, 1, "pay", "till/a")
        with pytest.raises(Denied, match="the total would be 1,001"):
            await p.call("teller/a", "pay", cents=100)
    assert PAID == [600, 400]


async def test_a_total_is_grouped_by_the_effects_argument_and_holds_for_concurrent_effects(shop):
    async with shop(SUM % ("effect.args.to", "deny")) as p:
        paid = await asyncio.gather(*(is_paid(p, 100, agent=f"buyer/{key}", seats=3) for key in "abcdef"))
        assert sum(paid) == 3
        assert await is_paid(p, 1000, form="grace")
        assert not await is_paid(p, 101)


async def test_an_effect_counts_once_across_replays_and_under_its_key(shop):
    async with shop(SUM % ("project", "deny"), skip_time=True) as p:
        assert await is_paid(p, 200, "monthly")
        for seats in (1, 2, 4):
            assert await is_paid(p, 200 // seats, seats=seats, form="keyed")
        assert not await is_paid(p, 201)
        assert await is_paid(p, 200)
    assert PAID == [200] * 5


async def test_only_an_effect_that_has_certainly_failed_gives_its_amount_back(shop):
    async with shop(SUM % ("project", "deny")) as p:
        for outcome, error in ((EffectFailed("declined"), EffectFailed), (ValueError("lost"), AgentFailed)):
            OUTCOMES.append(outcome)
            with pytest.raises(error):
                await p.call("buyer/a", "buy", usd=700)
        assert not await is_paid(p, 301)
        assert await is_paid(p, 300)
    assert PAID == [700, 300]


async def test_a_further_try_after_an_exception_counts_again(shop):
    OUTCOMES.append(ValueError("lost"))
    async with shop(SUM % ("project", "deny")) as p:
        assert not await is_paid(p, 600, "persist")
    assert PAID == [600]


async def test_an_approver_sees_the_effects_arguments_without_secrets(shop):
    asked = []
    async with shop(SUM % ("effect.args.pin", "approval"), approver=lambda one: not asked.append(one)) as p:
        assert await is_paid(p, 600, seats=9, form="card")
        audited = repr(p.audit.entries)
    (request,) = asked
    shown = '{"usd": 5400, "card": {"holder": "Ada"}, "pin": "**********"}'
    assert request.question.endswith(f"(the total would be 5,400) buyer.pay with {shown}")
    assert [word in audited for word in ("approval.used", "holder", "default token")] == [True, False, False]
    assert PAID == [5400]


async def test_a_denial_stops_the_effect_and_arguments_too_long_to_show_are_refused(shop):
    async with shop(LARGE.replace("deny", "approval"), approver=lambda _: False) as p:
        with pytest.raises(ApprovalDenied):
            await p.call("buyer/a", "buy", usd=5000)
        with pytest.raises(InvalidPayload, match="an approver can be shown"):
            await p.call("buyer/a", "buy", usd=5000, form="long")
        assert await is_paid(p, 5, form="long")
    assert PAID == [5]


async def test_an_approval_does_not_cover_other_arguments_under_the_same_key(shop):
    answers = [True, False]
    async with shop(LARGE.replace("deny", "approval"), approver=lambda _: answers.pop(0)) as p:
        assert not await is_paid(p, 0, "plainly", form="price")
    assert (PAID, answers) == ([], [])


async def test_rego_gets_the_result_of_a_condition_on_an_effect(shop, tmp_path):
    (tmp_path / "mine.rego").write_text(
        'package aip.rules\n\ndenials contains {"rule": "mine.large", "text": "too large"} if input.conditions.large == true\n'
    )
    async with shop(LARGE.replace("then: deny", "name: large, then: rego")) as p:
        assert await is_paid(p, 600)
        with pytest.raises(Denied, match="too large"):
            await p.call("buyer/a", "buy", usd=600, seats=9)


async def test_a_rule_on_earlier_calls_still_denies_an_effect_since_no_list_has_effects(shop):
    rule = "{capability: pay, when: 'earlier.pay.exists(one, one.args.usd == effect.args.usd)', then: deny}"
    async with shop(rule) as p:
        with pytest.raises(Denied, match="name the capability that does this effect"):
            await p.call("buyer/a", "buy", usd=1)


async def test_an_argument_outside_effect_args_is_refused_when_the_rules_are_loaded(shop):
    with pytest.raises(BundleRejected, match=r"unknown name `effect\.usd`"):
        async with shop(LARGE.replace("effect.args", "effect")):
            pass
