"""A doubt is settled by its thread's late result or by its `verify=` function, and never freed while its try runs (E3)."""

import asyncio
import threading
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any

import pytest

import aip
from aip.errors import EffectInDoubt, Sleeping, UsageError
from aip.runtime.state.doubt import Doubt
from aip.runtime.turns.verify import PATIENCE_S, REPEATS_MAX
from aip.testing import TestPlatform, platform

KEY = {"idempotency_key": "A17"}
ROADS = ["function", "durable", "whole", "by_method", "connector"]


@dataclass
class Receipt:
    number: int


@dataclass
class Bank:
    faults: list[str] = field(default_factory=list)  # Those of the next payments.
    answers: list[Any] = field(default_factory=list)  # Those of the next searches. Later ones are true.
    paid: list[int] = field(default_factory=list)
    is_reached: threading.Event = field(default_factory=threading.Event)
    is_open: threading.Event = field(default_factory=threading.Event)


bank = Bank()


def pay(usd: int) -> str:
    fault = bank.faults.pop(0) if bank.faults else ""
    if fault.startswith("slow"):
        bank.is_reached.set()
        bank.is_open.wait()
    if not fault.endswith("unsent"):
        bank.paid.append(usd)
    if fault not in ("", "slow"):
        raise TimeoutError
    return "receipt"


async def pay_in_pool(usd: int) -> str:
    return await asyncio.to_thread(pay, usd)


def find(usd: int) -> Any:
    if not bank.answers:
        return aip.Happened("receipt") if bank.paid else aip.NotHappened(after_s=600)
    if isinstance(answer := bank.answers.pop(0), Exception):
        raise answer
    return answer


def typed(usd: int) -> Receipt:
    return Receipt(len(pay(usd)))


def fetch(url: str, verify: bool = True) -> bool:
    return verify


class Till(aip.Agent):
    @aip.capability
    async def function(self, usd: int, ctx: aip.Context) -> str:
        return await ctx.effect("pay", pay, usd, key="order", verify=find)

    @aip.capability(durable=True)
    async def durable(self, usd: int, ctx: aip.Context) -> str:
        return await ctx.effect("pay", pay, usd=usd, verify=find)

    @aip.capability(effect=True, verify=find)
    def whole(self, usd: int) -> str:
        return pay(usd)

    @aip.capability(effect=True, verify="search")
    async def by_method(self, usd: int, ctx: aip.Context) -> str:
        return await pay_in_pool(usd)

    async def search(self, usd: int) -> Any:
        return find(usd)

    @aip.capability
    async def connector(self, usd: int, ctx: aip.Context) -> str:
        return await ctx.effect("bank", {"usd": usd}, verify=find_request)

    @aip.capability(durable=True)
    async def with_type(self, usd: int, ctx: aip.Context) -> int:
        return (await ctx.effect("pay", typed, usd, verify=find)).number

    @aip.capability(durable=True)
    async def through_context(self, usd: int, ctx: aip.Context) -> str:
        return await ctx.effect("pay", pay, usd, verify=lambda usd: ctx.step("find", find, usd))

    @aip.capability(effect=True)
    async def nested(self, usd: int, ctx: aip.Context) -> str:
        return await ctx.effect("pay", pay, usd, verify=find)

    @aip.capability
    async def unverified(self, usd: int, in_pool: bool, ctx: aip.Context) -> str:
        return await ctx.effect("pay", pay_in_pool if in_pool else pay, usd)

    @aip.capability
    async def misused(self, how: str, ctx: aip.Context) -> Any:
        if how == "own keyword":
            return await ctx.effect("fetch", fetch, "https://bank", verify=False)
        return await ctx.effect("pay", pay, 1, idempotent=how == "idempotent", verify=lambda: None)


def find_request(request: dict) -> Any:
    return find(request["usd"])


@pytest.fixture
async def p() -> AsyncIterator[TestPlatform]:
    vars(bank).update(vars(Bank()))
    async with platform(
        Till, effects={"bank": lambda request: pay(request["usd"])}, untrusted="allow"
    ) as made:
        try:
            yield made
        finally:
            bank.is_open.set()


def call(p: TestPlatform, road: str, usd: int = 10, **more: Any):
    return p.call("till/a", road, usd=usd, fields=KEY, **more)


async def until(condition) -> Any:
    while not (value := condition()):
        await asyncio.sleep(0.01)
    return value


def doubts(p: TestPlatform) -> list[Doubt]:
    return list(p.checkpoints.table.doubts.values())


async def cut_off(p: TestPlatform, road: str, fault: str, **more: Any) -> Doubt:
    """Cancel a call while its thread waits for the bank, and return its doubt."""
    bank.faults = [fault]
    calling = asyncio.ensure_future(call(p, road, **more))
    await until(bank.is_reached.is_set)
    calling.cancel()
    return (await until(lambda: doubts(p)))[0]


async def test_the_late_result_of_a_thread_settles_its_doubt(p):
    doubt = await cut_off(p, "unverified", "slow", in_pool=False)
    with pytest.raises(UsageError, match="still running"):
        p.resolve_effect(doubt.id, False)
    bank.is_open.set()
    await until(lambda: not doubts(p))
    assert (await call(p, "unverified", in_pool=False), bank.paid) == ("receipt", [10])


@pytest.mark.parametrize("in_pool", [False, True])
async def test_a_doubt_can_be_freed_only_after_its_thread_has_ended(p, in_pool):
    doubt = await cut_off(p, "unverified", "slow, unsent", in_pool=in_pool)
    with pytest.raises(EffectInDoubt):
        await call(p, "unverified", in_pool=in_pool)
    with pytest.raises(UsageError, match="still running"):
        p.resolve_effect(doubt.id, False)
    bank.is_open.set()
    await until(lambda: not doubts(p)[0].is_running)
    p.resolve_effect(doubt.id, False)
    assert (await call(p, "unverified", in_pool=in_pool), bank.paid) == ("receipt", [10])


@pytest.mark.parametrize("road", ROADS)
async def test_a_found_effect_gives_its_result_at_once(p, road):
    bank.faults = ["lost"]
    assert [await call(p, road), await call(p, road), bank.paid, doubts(p)] == [
        "receipt",
        "receipt",
        [10],
        [],
    ]


@pytest.mark.parametrize("road", ROADS)
async def test_nothing_counts_only_after_the_stated_time(p, road):
    bank.faults = ["unsent"]
    for _ in range(2):
        with pytest.raises(Sleeping):
            await call(p, road)
        p.clock.skipped_s += 301
    assert (await call(p, road), bank.paid) == ("receipt", [10])


@pytest.mark.parametrize("road", ["durable", "whole", "by_method"])
async def test_that_time_begins_when_the_thread_has_ended(p, road):
    await cut_off(p, road, "slow, unsent")
    p.clock.skipped_s += 1_000
    with pytest.raises(Sleeping):
        await call(p, road)
    bank.is_open.set()
    await until(lambda: not doubts(p)[0].is_running)
    with pytest.raises(Sleeping):
        await call(p, road)
    p.clock.skipped_s += 601
    assert (await call(p, road), bank.paid) == ("receipt", [10])


CARELESS = [
    None,
    False,
    True,
    [],
    "",
    "not found",
    {"status": 404},
    KeyError("A17"),
    aip.EffectFailed("none"),
]
CARELESS += [aip.NotHappened, aip.Happened(), *map(aip.Happened, (None, False, [], "", 404))]


@pytest.mark.parametrize("fault", ["lost", "unsent"])
async def test_a_careless_answer_neither_pays_nor_skips(p, fault):
    bank.faults = [fault]
    for bank.answers in ([answer] for answer in CARELESS):
        with pytest.raises(EffectInDoubt):
            await call(p, "durable")
        p.clock.skipped_s += 1_000
        assert (len(bank.paid), bank.answers) == (fault == "lost", [])
    assert "verify:find does not settle it" in doubts(p)[0].why


async def test_a_person_is_asked_if_the_search_stays_out_of_reach(p):
    bank.faults, bank.answers = ["lost"], [aip.Outage("bank"), ConnectionRefusedError(), TimeoutError()] * 2
    for _ in range(3):
        with pytest.raises(Sleeping):
            await call(p, "durable")
    p.clock.skipped_s += PATIENCE_S
    with pytest.raises(EffectInDoubt):
        await call(p, "durable")


async def test_an_effect_that_always_ends_in_doubt_comes_to_a_person(p):
    bank.faults, p.skip_time = ["unsent"] * 100, True
    bank.answers = [aip.NotHappened(after_s=0.5)] * 100
    with pytest.raises(EffectInDoubt):
        await call(p, "durable")
    assert len(bank.faults) == 100 - 1 - REPEATS_MAX


async def test_a_search_with_other_arguments_settles_nothing(p):
    bank.faults, bank.answers = ["lost"], [None, aip.NotHappened(after_s=1)]
    for usd in 10, 20:
        with pytest.raises(EffectInDoubt):
            await p.call("till/a", "function", usd=usd)
        p.clock.skipped_s += 1_000
    assert (bank.paid, len(bank.answers)) == ([10], 1)


@pytest.mark.parametrize("found", [Receipt(7), {"number": 7}])
async def test_a_found_result_has_the_type_of_the_function(p, found):
    bank.faults, bank.answers = ["lost"], [aip.Happened(found)]
    assert await call(p, "with_type") == 7


@pytest.mark.parametrize(
    ("road", "why"), [("through_context", "through `ctx`"), ("nested", "may still arrive")]
)
async def test_a_person_is_asked_where_a_search_could_be_stale_or_cannot_wait(p, road, why):
    bank.faults = ["unsent"]
    with pytest.raises(EffectInDoubt):
        await call(p, road)
    assert why in doubts(p)[0].why


async def test_a_wrong_declaration_is_refused_before_the_effect(p):
    assert await p.call("till/a", "misused", how="own keyword") is False
    for how, refusal in ("idempotent", "without a look-up"), ("unfit", "does not take"):
        with pytest.raises(UsageError, match=refusal):
            await p.call("till/a", "misused", how=how)
    for options, refusal in (
        ({"verify": find}, "needs effect=True"),
        ({"effect": True, "verify": "missing"}, "neither a function"),
        ({"effect": True, "verify": lambda self, usd: None}, "does not take"),
    ):
        with pytest.raises(UsageError, match=refusal):
            type("Shop", (aip.Agent,), {"pay": aip.capability("pay", **options)(lambda self, usd: "")})
    with pytest.raises(UsageError, match="expected seconds"):
        aip.NotHappened(after_s=0)
    assert bank.paid == []


def test_only_the_process_of_a_try_can_say_that_it_has_ended():
    def doubt(process: str, ended_at: float = 0.0) -> Doubt:
        return Doubt("e-1", "till/a", "pay:1", "pay", 0.0, "", process=process, ended_at=ended_at)

    for later in doubt("b#1", 5.0), doubt("b#1"), doubt(""):
        assert doubt("a#1").merged(later) == doubt("a#1")
    assert doubt("a#1").merged(doubt("a#1", 5.0)).merged(doubt("a#1", 9.0)) == doubt("a#1", 5.0)
    assert doubt("b#1", 5.0).merged(doubt("a#1")) == doubt("a#1")
