"""W1 to W6: durable capabilities, whose repeated attempts get the recorded answers of their steps."""

import asyncio
import itertools
from collections.abc import AsyncIterator

import pytest

import aip
from aip.errors import AgentFailed, AgentLost, EffectInDoubt, InputNeeded, Killed, UsageError
from aip.runtime.durable import step_numbering
from aip.runtime.durable.recorder import StepsDiverged, TooManySteps
from aip.runtime.journal.log import DiskFull
from aip.runtime.transcripts.step_log import Superseded
from aip.testing import configured, platform

KEY = {"idempotency_key": "work"}
made: list[str] = []
troubles: dict[str, Exception] = {}  # Raised once by the next call for this order.
chance = itertools.count()


class Shop(aip.Agent):
    reentrant = True

    @aip.capability
    async def order(self, name: str, ctx: aip.Context) -> str:
        made.append(name)
        await asyncio.sleep(0)
        while name == "twice" and made.count(name) < 2:
            await asyncio.sleep(0.001)
        if name in troubles:
            raise troubles.pop(name)
        if name == "secret":
            await ctx.data_labels("secret")
        return f"{name} {next(chance)}"

    @aip.capability
    async def lines(self) -> AsyncIterator[int]:
        made.append("lines")
        for _ in range(3):
            yield next(chance)

    @aip.capability(effect=True, timeout_s=0.05)
    async def refund(self, name: str) -> str:
        made.append(f"refund {name}")
        if name in troubles:
            raise troubles.pop(name)
        if name == "slow":
            await asyncio.Event().wait()
        return f"refunded {next(chance)}"


def order(ctx: aip.Context, name: str):
    return ctx.call("shop/a", "order", {"name": name})


seen: list[object] = []  # By each attempt, before its question.


class Clerk(aip.Agent):
    reentrant = True

    @aip.capability(durable=True)
    async def work(self, how: str, ctx: aip.Context) -> object:
        seen.append(await getattr(self, f"_{how}")(ctx))
        await ctx.question("Go on?", bool, name="go")
        return await order(ctx, "last")

    async def _all_kinds(self, ctx: aip.Context) -> list:
        await ctx.tell("shop/a", "order", {"name": "told"})
        return [
            await order(ctx, "A"),
            await order(ctx.only("shop.*"), "A"),
            await order(await ctx.split("part", tokens=5), "B"),
            await ctx.step("draw", lambda: next(chance)),
            await ctx.step("draw", lambda: next(chance)),
            [part async for part in ctx.stream("shop/a", "lines")],
            await ctx.effect("stamp", lambda: next(chance)),
        ]

    async def _concurrently(self, ctx: aip.Context) -> list:
        async def branch(name: str, wait_s: float) -> list[str]:
            await asyncio.sleep(wait_s)
            if wait_s and not seen:
                await one_has_ended.wait()
            answers = [await order(ctx, f"{name}1"), await order(ctx, f"{name}2")]
            one_has_ended.set()
            return answers

        one_has_ended = asyncio.Event()
        waits = (0.02, 0) if seen else (0, 0.02)
        return list(await asyncio.gather(branch("A", waits[0]), branch("B", waits[1])))

    async def _one_fails(self, ctx: aip.Context) -> list:
        return await asyncio.gather(order(ctx, "B"), order(ctx, "A"), return_exceptions=False)

    async def _caught(self, ctx: aip.Context) -> str:
        try:
            return await order(ctx, "A")
        except AgentFailed:
            return await order(ctx, "instead")

    async def _changing(self, ctx: aip.Context) -> str:
        return await order(ctx, f"order {next(chance)}")

    async def _changing_key(self, ctx: aip.Context) -> None:
        await ctx.effect("pay", lambda: made.append("pay"), key=f"payment {next(chance)}")

    async def _effects_in_steps(self, ctx: aip.Context) -> None:
        async def pay(name: str) -> None:
            await ctx.effect("pay", made.append, name)

        for name in ("A", "B") if seen else ("A",):
            await ctx.step("pay", pay, name)

    async def _secret(self, ctx: aip.Context) -> object:
        await order(ctx, "secret")
        return list(await ctx.data_labels())

    async def _endless(self, ctx: aip.Context) -> None:
        while True:
            await ctx.step("again", lambda: None)

    async def _in_the_background(self, ctx: aip.Context) -> object:
        async def later() -> str:
            await asyncio.sleep(0.05)
            return await order(ctx, "later")

        return asyncio.ensure_future(later())

    async def _slowly(self, ctx: aip.Context) -> str:
        """The shop answers only when a second attempt has ordered the same."""
        return await order(ctx, "twice")

    @aip.capability
    async def plain(self, ctx: aip.Context) -> None:
        await order(ctx, "A")
        await ctx.step("draw", lambda: 1)


@pytest.fixture
async def p():
    made.clear()
    seen.clear()
    troubles.clear()
    async with platform(Clerk, Shop, configured(Shop, "other"), cells=2, budget={"tokens": 9}) as running:
        yield running


async def until_the_question(p, how: str, **fields) -> None:
    with pytest.raises(InputNeeded):
        await p.call("clerk/a", "work", how=how, fields=KEY | fields)


async def answered(p, how: str, **fields):
    p.answers["go"] = True
    return await p.call("clerk/a", "work", how=how, fields=KEY | fields)


async def test_repeated_attempt_gets_recorded_answers_and_continues_after_them(p) -> None:
    await until_the_question(p, "all_kinds")
    before = p.spent["messages"]
    await answered(p, "all_kinds")
    assert seen[0] == seen[1]
    assert len({str(one) for one in seen[0]}) == 7, "equal calls are steps of their own"
    assert made == ["told", "A", "A", "B", "lines", "last"]
    assert p.spent["messages"] - before == 2, "the message itself, and the one new step"


async def test_concurrent_steps_may_start_in_another_order(p) -> None:
    await until_the_question(p, "concurrently")
    await answered(p, "concurrently")
    assert seen[0] == seen[1]
    assert made == ["A1", "A2", "B1", "B2", "last"]


@pytest.mark.parametrize("error", [AgentFailed("closed"), AgentLost("gone")], ids=["failed", "lost"])
async def test_the_step_whose_error_ended_an_attempt_is_made_again_alone(p, error: Exception) -> None:
    troubles["A"] = error
    with pytest.raises(type(error)):
        await answered(p, "one_fails")
    await answered(p, "one_fails")
    assert made == ["B", "A", "A", "last"]


async def test_handled_error_is_replayed(p) -> None:
    troubles["A"] = AgentFailed("closed")
    await until_the_question(p, "caught")
    await answered(p, "caught")
    assert seen[0] == seen[1]
    assert made == ["A", "instead", "last"]


@pytest.mark.parametrize(
    ("how", "place"),
    [("changing", r"step 1 \(shop/a.order\) with other arguments"), ("changing_key", "another key")],
)
async def test_diverging_attempt_reports_the_place_and_does_not_act(p, how: str, place: str) -> None:
    await until_the_question(p, how)
    with pytest.raises(StepsDiverged, match=place):
        await answered(p, how)
    assert len(made) == 1


async def test_effects_in_a_step_that_is_skipped_do_not_shift_the_keys_of_later_ones(p) -> None:
    await until_the_question(p, "effects_in_steps")
    await answered(p, "effects_in_steps")
    assert made == ["A", "B", "last"]


async def test_a_kill_order_holds_for_a_recorded_answer(p) -> None:
    """W3."""
    await until_the_question(p, "caught")
    p.kill("capability:order")
    with pytest.raises(Killed):
        await answered(p, "caught")
    assert len(seen) == 1


async def test_labels_of_data_come_back_with_the_answer(p) -> None:
    await until_the_question(p, "secret", run="", conversation="monday")
    await answered(p, "secret", run="", conversation="friday")
    assert seen == [["secret"], ["secret"]]
    assert made.count("secret") == 1


@pytest.mark.parametrize("other", [{"idempotency_key": "other"}, {"labels": (("attempt", "r/t/0/2.1"),)}])
async def test_other_work_and_a_person_s_retry_get_no_records(p, other: dict) -> None:
    await until_the_question(p, "caught", labels=(("attempt", "r/t/0/1.1"),))
    await until_the_question(p, "caught", **{"labels": (("attempt", "r/t/0/1.1"),)} | other)
    assert made == ["A", "A"]


async def test_a_later_attempt_supersedes_one_that_still_runs(p) -> None:
    first = asyncio.ensure_future(answered(p, "slowly"))
    while not made:
        await asyncio.sleep(0)
    await answered(p, "slowly")
    with pytest.raises(Superseded):
        await first
    assert made.count("last") == 1


async def test_a_task_that_outlives_its_turn_calls_without_records(p) -> None:
    await answered(p, "in_the_background")
    assert (await seen[0]).startswith("later")


async def test_a_full_disk_fails_a_step_before_it_acts(p, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_):
        raise DiskFull("no room")

    with monkeypatch.context() as full, pytest.raises(DiskFull):
        full.setattr(p.steps.table, "decide_append", refuse)
        await answered(p, "caught")
    assert made == []
    await answered(p, "caught")
    assert made == ["A", "last"]


async def test_steps_have_a_limit(p, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(step_numbering, "STEPS_MAX", 5)
    with pytest.raises(TooManySteps, match="5 steps"):
        await answered(p, "endless")


async def test_a_capability_that_is_not_durable_records_nothing_and_has_no_steps(p) -> None:
    with pytest.raises(UsageError) as raised:
        await p.call("clerk/a", "plain")
    assert "durable=True" in raised.value.hint
    assert p.steps.table.logs == {}


async def test_a_capability_that_is_an_effect_runs_once_for_a_key(p) -> None:
    troubles["A"] = aip.EffectFailed("the bank is closed")
    with pytest.raises(aip.EffectFailed):
        await p.call("shop/a", "refund", name="A", fields=KEY)
    assert len({await p.call("shop/a", "refund", name="A", fields=KEY) for _ in range(2)}) == 1
    assert made == ["refund A"] * 2
    assert [detail["effect"] for _, detail in p.audit.of("effect.done")] == ["refund"]


@pytest.mark.parametrize("name", ["slow", "lost"])
async def test_interrupted_effect_stays_in_doubt(p, name: str) -> None:
    troubles["lost"] = AgentLost("the process of the bank ended")
    for _ in range(2):
        with pytest.raises(EffectInDoubt):
            await p.call("shop/a", "refund", name=name, fields=KEY)
    assert made == [f"refund {name}"]


def test_a_stream_cannot_be_an_effect() -> None:
    with pytest.raises(UsageError, match="an effect cannot stream its result"):

        class Wrong(aip.Agent):
            @aip.capability(effect=True)
            async def parts(self) -> AsyncIterator[int]:
                yield 1
