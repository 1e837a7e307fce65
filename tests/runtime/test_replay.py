"""W2, W4, W15, W16: a repeated attempt sees what the first one saw, whatever the program looks like."""

import asyncio
import contextlib
import itertools

import anyio
import pytest
from skipped_deadlines import DEADLINE_S, expired

import aip
from aip.errors import AgentFailed, BudgetExceeded, DeadlineExceeded, EffectInDoubt, InputNeeded, Sleeping
from aip.runtime.durable import sequencer
from aip.runtime.durable.recorder import StepsDiverged
from aip.runtime.waits import each
from aip.testing import configured, platform

book: list[str] = []
programs: list = []
chance = itertools.count()


def note(text: str) -> str:
    book.append(text)
    return text


def declined_once() -> str:
    if "declined" not in book:
        raise LookupError(note("declined"))
    return note("charged")


async def slow(text: str) -> str:
    note(text)
    await asyncio.sleep(0.05)
    return text


async def never() -> None:
    await asyncio.Event().wait()


class Bank(aip.Agent):
    reentrant = True

    @aip.capability(effect=True)
    async def pay(self, what: str) -> str:
        if what == "hang":
            note(what)
            await never()
        if what == "card" and "declined" not in book:
            raise aip.EffectFailed(note("declined"))
        return note("charged" if what == "card" else what)

    @aip.capability
    async def login(self) -> int:
        return next(chance)

    @aip.capability(cost={"tokens": 10})
    async def dear(self) -> None: ...

    @aip.capability
    async def orders(self):
        for _ in range(2):
            yield f"order {next(chance)}"


class Desk(aip.Agent):
    @aip.capability(durable=True)
    async def work(self, ctx: aip.Context) -> object:
        return await programs[-1](ctx)

    @aip.capability
    async def plain(self, ctx: aip.Context) -> object:
        return await programs[-1](ctx)


OLD, NEW = "desk@000000000001", "desk@000000000002"


@pytest.fixture
async def p():
    book.clear()
    async with platform(configured(Desk, OLD), configured(Desk, NEW), Bank, budget={"tokens": 1}) as running:
        yield running


def attempt(p, program, version: str = OLD, capability: str = "work"):
    programs[:] = [program]
    return p.call(f"{version}/a", capability, fields={"idempotency_key": "work"})


async def across_a_question(p, program, edited=None, version: str = OLD, capability: str = "work"):
    def asking(before):
        async def whole(ctx):
            result = await before(ctx)
            await ctx.question("Go on?", bool, name="go")
            await ctx.effect("ship", lambda: note("shipped"))
            return result

        return whole

    if not p.answers:
        with pytest.raises(InputNeeded):
            await attempt(p, asking(program), OLD, capability)
    p.answers["go"] = True
    return await attempt(p, asking(edited or program), version, capability)


def pay(ctx, what: str, **more):
    return ctx.call("bank", "pay", {"what": what}, **more)


def mail(ctx, text: str):
    return ctx.effect("mail", note, text)


async def quote() -> None:
    if not book:
        await never()


async def by_asyncio(ctx) -> None:
    await asyncio.wait_for(ctx.step("quote", quote), 0.05)


async def by_anyio(ctx) -> None:
    with anyio.fail_after(0.05):
        await ctx.step("quote", quote)


@pytest.mark.parametrize("timed", [by_asyncio, by_anyio])
async def test_timeout_is_replayed(p, timed) -> None:
    async def ship(ctx):
        try:
            await timed(ctx)
            await ctx.effect("courier", lambda: note("courier"))
        except TimeoutError:
            await ctx.effect("post", lambda: note("post"))

    await across_a_question(p, ship)
    assert book == ["post", "shipped"]


async def test_handled_exception_is_replayed_with_its_class(p) -> None:
    async def sell(ctx):
        try:
            await ctx.effect("card", declined_once)
        except LookupError as error:
            await mail(ctx, f"invoice, since {error}")

    await across_a_question(p, sell)
    assert book == ["declined", "invoice, since declined", "shipped"]


async def test_a_failure_that_was_compensated_is_final(p) -> None:
    async def saga(ctx):
        try:
            await pay(ctx, "card")
        except aip.EffectFailed:
            await pay(ctx, "released")
            raise

    for _ in range(2):
        with pytest.raises(aip.EffectFailed, match="declined"):
            await attempt(p, saga)
    assert book == ["declined", "released"]


async def behind_a_semaphore(ctx):
    room = asyncio.Semaphore()

    async def one(what):
        async with room:
            await pay(ctx, what)

    await asyncio.gather(one("card"), one("other"))


async def in_the_background(ctx):
    task = asyncio.create_task(pay(ctx, "card"))
    await asyncio.wait([task])
    await pay(ctx, "other")
    await task


@pytest.mark.parametrize("batch", [behind_a_semaphore, in_the_background])
async def test_a_retry_makes_the_failed_item_of_a_batch_again(p, batch) -> None:
    with pytest.raises(aip.EffectFailed):
        await attempt(p, batch)
    await attempt(p, batch)
    assert book == ["declined", "other", "charged"]


async def test_a_time_out_that_has_failed_the_attempt_is_not_replayed(p) -> None:
    async def timed(ctx):
        return await asyncio.wait_for(ctx.step("quote", quote), 30 if book else 0.01)

    with pytest.raises(AgentFailed, match="TimeoutError"):
        await attempt(p, timed)
    note("quick")
    assert await attempt(p, timed) is None


async def test_a_call_that_is_retried_after_its_time_out_is_the_same_call(p) -> None:
    async def insist(ctx):
        for timeout_s in (DEADLINE_S, 30):
            with contextlib.suppress(DeadlineExceeded):
                await pay(ctx, "hang", timeout_s=timeout_s)

    with pytest.raises(EffectInDoubt):
        await expired(attempt(p, insist), once=lambda: book, platform=p)
    assert book == ["hang"]


async def test_work_suspends_when_all_branches_wait_and_names_each_wait(p) -> None:
    async def passes_on(ctx):
        try:
            await ctx.sleep("1d")
        except Sleeping:
            note("seen")
            raise

    async def busy(ctx):
        await asyncio.to_thread(sum, range(10**6))
        await ctx.effect("label", lambda: slow("label"))
        await ctx.sleep("1h")

    async def branches(ctx):
        async with asyncio.TaskGroup() as group:
            for one in (ctx.question("A?"), passes_on(ctx), ctx.question("B?"), busy(ctx)):
                group.create_task(one)

    with pytest.raises(InputNeeded) as raised:
        await attempt(p, branches)
    questions, sleep = each(raised.value)
    assert [one["text"] for one in questions.details["questions"]] == ["A?", "B?"]
    assert sleep.details["until_s"] <= next(iter(p.cells.values())).clock() + 3600
    assert (book, len(p.audit.of("effect.done"))) == (["label"], 1)


@pytest.mark.parametrize("polls", [False, True])
async def test_endless_branch_does_not_block_a_question(p, monkeypatch, polls: bool) -> None:
    monkeypatch.setattr(sequencer, "PARKED_S_MAX" if polls else "PATIENCE_S", 0.1)

    async def heartbeat(ctx):
        while True:
            await asyncio.sleep(0.01)
            if polls:
                await ctx.call("bank", "login")

    async def both(ctx):
        task = asyncio.create_task(heartbeat(ctx))
        try:
            return await ctx.question("Go on?", bool, name="go")
        finally:
            task.cancel()

    with pytest.raises(InputNeeded):
        await attempt(p, both)
    p.answers["go"] = True
    assert await attempt(p, both)


async def test_a_spent_budget_cuts_off_no_effect(p) -> None:
    async def both(ctx):
        async with asyncio.TaskGroup() as group:
            group.create_task(ctx.effect("label", lambda: slow("label")))
            group.create_task(ctx.call("bank", "dear"))

    with pytest.raises(BudgetExceeded):
        await attempt(p, both)
    assert len(p.audit.of("effect.done")) == 1


async def test_effects_between_the_parts_of_a_stream_are_replayed(p) -> None:
    async def reader(ctx):
        return [await mail(ctx, part) async for part in ctx.stream("bank", "orders")]

    assert [*await across_a_question(p, reader), "shipped"] == book


async def test_cache_filling_call_may_be_added_in_a_replay(p) -> None:
    async def cached(ctx):
        if book:
            await ctx.call("bank", "login")
        await pay(ctx, "once")

    await across_a_question(p, cached)
    assert book == ["once", "shipped"]


async def test_a_heartbeat_does_not_hold_up_a_replay_that_has_stalled(p, monkeypatch) -> None:
    monkeypatch.setattr(sequencer, "PATIENCE_S", 0.1)

    async def cached(ctx):
        if book:
            await ctx.call("bank", "login")
        await pay(ctx, "once")

    async def beating(ctx):
        task = asyncio.create_task(cached(ctx))
        while not task.done():
            ctx.progress()
            await asyncio.sleep(0.01)

    await across_a_question(p, beating)
    assert book == ["once", "shipped"]


async def test_branches_in_the_order_of_a_set_keep_their_results(p) -> None:
    async def all_of(ctx):
        return await asyncio.gather(*(mail(ctx, one) for one in ("CAB" if book else "ABC")))

    assert await across_a_question(p, all_of) == list("CAB")
    assert len(book) == 4


@pytest.mark.parametrize(
    "other", [lambda ctx: pay(ctx, "other"), lambda ctx: ctx.send("bank", {"what": "x"}, "pay")]
)
async def test_the_other_arm_of_an_if_does_not_act(p, other) -> None:
    with pytest.raises(StepsDiverged):
        await across_a_question(p, lambda ctx: other(ctx) if book else mail(ctx, "first"))
    assert (book, p.sent) == (["first"], [])


async def voucher(ctx):
    await mail(ctx, "voucher")


async def with_terms(ctx):
    await mail(ctx, "terms")
    await mail(ctx, "voucher")


@pytest.mark.parametrize("edited", [with_terms, lambda ctx: ctx.effect("letter", lambda: note("voucher"))])
async def test_changed_code_stops_before_it_repeats_an_effect_and_goes_on_once_restored(p, edited) -> None:
    with pytest.raises(StepsDiverged, match="effect mail"):
        await across_a_question(p, voucher, edited, NEW)
    await across_a_question(p, voucher, version=NEW)
    assert book == ["voucher", "shipped"]


async def test_an_update_may_edit_a_function_and_add_a_step(p) -> None:
    def send_nicely(text):
        return note(f"a nice {text}")

    async def edited(ctx):
        await ctx.step("today", lambda: 1)
        await ctx.effect("mail", send_nicely, "voucher")

    await across_a_question(p, voucher, edited, NEW)
    assert book == ["voucher", "shipped"]


async def test_work_without_records_does_not_repeat_an_effect_under_another_number(p) -> None:
    with pytest.raises(StepsDiverged):
        await across_a_question(p, voucher, with_terms, capability="plain")
    assert book == ["voucher"]


@pytest.mark.parametrize("steps", [10, 100])
async def test_a_step_writes_two_entries_and_its_replay_none(p, steps: int, monkeypatch) -> None:
    rounds, advance = itertools.count(), sequencer.Sequencer._advance
    monkeypatch.setattr(sequencer.Sequencer, "_advance", lambda *given: (next(rounds), advance(*given))[1])

    async def fan(ctx):
        await asyncio.gather(*(asyncio.wait_for(pay(ctx, str(n)), 60) for n in range(steps)))

    await across_a_question(p, fan)
    (log,) = p.steps.table.logs.values()
    assert len(log.entries) == 2 * steps + 10
    assert next(rounds) <= 4 * steps + 20
