"""A step that hangs is listed and tried again, and that repeats no effect (W37). A step's result may be large."""

from __future__ import annotations

import asyncio
import functools
import threading

import pytest
from replay_kit import NEW, across_a_wait, attempt, book, desks, note, wait

import aip
from aip.errors import UsageError
from aip.runtime import executor
from aip.runtime.transcripts.transcript import StepTimedOut
from aip.runtime.turns import slow_steps
from aip.testing import platform

LIMIT_S = 0.05
is_back, released = threading.Event(), threading.Event()


@pytest.fixture(autouse=True)
def short_limit(monkeypatch):
    monkeypatch.setattr(slow_steps, "STEP_TIMEOUT_S", LIMIT_S)
    is_back.clear()
    released.clear()
    yield
    released.set()


def come_back(monkeypatch):
    monkeypatch.setattr(slow_steps, "STEP_TIMEOUT_S", 600.0)
    is_back.set()


async def read(source="rates"):
    if not is_back.is_set():
        await asyncio.Event().wait()
    return source


def read_blocking():
    if not is_back.is_set():
        released.wait()
    return "rates"


async def slowly(text):
    await asyncio.sleep(4 * LIMIT_S)
    return note(text)


async def pay_then_read(ctx):
    await ctx.effect("pay", slowly, "paid")
    return await read()


async def pay_then_step(ctx):
    await ctx.effect("pay", slowly, "paid")
    return await ctx.step("inner", read)


async def hold_while_reading(ctx):
    await ctx.effect("pay", note, "paid")
    try:
        return await read()
    finally:
        await ctx.effect("release", note, "released")


async def read_under_own_time_out():
    async with asyncio.timeout(3_600):
        return await read()


async def after_an_effect(ctx):
    await ctx.effect("pay", note, "paid")
    return await ctx.step("rate", read)


async def in_a_thread(ctx):
    await ctx.effect("pay", note, "paid")
    return await ctx.step("rate", read_blocking)


async def beside_an_effect(ctx):
    return (await asyncio.gather(ctx.step("rate", read), ctx.effect("pay", slowly, "paid")))[0]


async def in_a_group(ctx):
    async with asyncio.TaskGroup() as group:
        group.create_task(ctx.effect("pay", slowly, "paid"))
        rates = [group.create_task(ctx.step("rate", read)) for _ in range(3)]
    return rates[0].result()


async def around_an_effect(ctx):
    return await ctx.step("rate", pay_then_read, ctx)


async def around_a_step(ctx):
    return await ctx.step("rate", pay_then_step, ctx)


async def around_a_clean_up(ctx):
    return await ctx.step("rate", hold_while_reading, ctx)


async def around_a_timer(ctx):
    await ctx.effect("pay", note, "paid")
    return await ctx.step("rate", read_under_own_time_out)


async def with_a_fallback(ctx):
    try:
        return await after_an_effect(ctx)
    except Exception:
        return await ctx.effect("pay otherwise", note, "paid otherwise")


async def read_or(fallback):
    try:
        return await read()
    except asyncio.CancelledError:
        if fallback:
            return fallback
        raise ConnectionError from None


async def catching_its_end(ctx, fallback="nothing"):
    await ctx.effect("pay", note, "paid")
    return await ctx.step("rate", read_or, fallback)


async def failing_at_its_end(ctx):
    try:
        return await catching_its_end(ctx, None)
    except ConnectionError:
        return await ctx.effect("pay otherwise", note, "paid otherwise")


async def in_a_callee(ctx):
    try:
        return await ctx.call("clerk/a", "pay", {})
    except Exception:
        return await ctx.call("clerk/b", "pay", {})


class Clerk(aip.Agent):
    @aip.capability(durable=True)
    async def pay(self, ctx: aip.Context) -> str:
        return await after_an_effect(ctx)


@pytest.mark.parametrize(
    "program",
    [
        after_an_effect, in_a_thread, beside_an_effect, in_a_group, around_an_effect, around_a_step, around_a_clean_up,
        around_a_timer, with_a_fallback, catching_its_end, failing_at_its_end, in_a_callee,
    ],
)  # fmt: skip
async def test_a_hung_step_is_tried_again_and_no_effect_is_repeated(program, monkeypatch):
    async with desks(Clerk) as p:
        for _ in range(2):
            with pytest.raises(StepTimedOut, match=r"test_hung_steps\.py:\d+"):
                await attempt(p, program)
            assert book == ["paid"]
        come_back(monkeypatch)
        assert await attempt(p, program) == "rates"
    assert book == ["paid", *["released"] * (program is around_a_clean_up)]


async def test_a_fix_may_give_the_hung_step_other_arguments(monkeypatch):
    async def program(ctx, source="old"):
        await ctx.effect("pay", note, "paid")
        return await ctx.step("rate", read, source)

    async with desks() as p:
        with pytest.raises(StepTimedOut):
            await attempt(p, program)
        come_back(monkeypatch)
        assert await attempt(p, lambda ctx: program(ctx, "new"), NEW) == "new"
    assert book == ["paid"]


async def test_a_step_that_returns_while_its_attempt_is_ending_does_not_run_again(monkeypatch):
    async def program(ctx):
        return await asyncio.gather(ctx.step("rate", slowly, "read"), ctx.effect("pay", pay_after_the_read))

    async with desks(skip_time=True) as p:
        assert await attempt(p, program) == ["read", "paid"]
    assert book == ["read", "paid"]


async def pay_after_the_read():
    while "read" not in book:
        await asyncio.sleep(0.01)
    return note("paid")


def read_then_pay(ctx, loop, is_done):
    try:
        read_blocking()
        return asyncio.run_coroutine_threadsafe(ctx.effect("pay", note, "paid"), loop).result()
    finally:
        is_done.set()


async def test_the_thread_of_an_ended_attempt_performs_no_effect_when_it_wakes(monkeypatch):
    async def program(ctx):
        return await ctx.step("rate", functools.partial(read_then_pay, loop=loop, is_done=ends.pop()), ctx)

    loop, ends = asyncio.get_running_loop(), [threading.Event(), first := threading.Event()]
    async with desks() as p:
        with pytest.raises(StepTimedOut):
            await attempt(p, program)
        released.set()
        await asyncio.to_thread(first.wait)
        assert book == []
        come_back(monkeypatch)
        assert await attempt(p, program) == "paid"
    assert book == ["paid"]


async def pay_with_a_slow_step(ctx):
    note("paid")
    return await ctx.step("receipt", slowly, "receipt")


async def test_a_step_within_an_effect_is_only_listed(caplog):
    async with desks() as p:
        assert await attempt(p, lambda ctx: ctx.effect("pay", pay_with_a_slow_step, ctx)) == "receipt"
    assert book == ["paid", "receipt"]
    assert "the step receipt of desk.work (test_hung_steps.py:" in caplog.text


async def sleep_inside(ctx):
    await ctx.sleep(4 * LIMIT_S)


async def test_a_nested_wait_keeps_its_own_limit():
    async with desks() as p:
        assert await attempt(p, lambda ctx: ctx.step("wait", sleep_inside, ctx)) is None


async def test_the_threads_of_hung_steps_keep_no_other_code_from_a_thread(monkeypatch):
    monkeypatch.setattr(executor, "LEFT_MAX", 2)
    async with desks() as p:
        for number in range(4):
            with pytest.raises(StepTimedOut):
                await attempt(p, in_a_thread, key=f"work-{number}")
        come_back(monkeypatch)
        assert await attempt(p, in_a_thread) == "rates"


async def test_a_result_may_be_larger_than_a_message():
    async def program(ctx):
        scan = await ctx.step("scan", bytes, 12 * 2**20)
        await wait(ctx)
        return len(scan)

    async with desks() as p:
        assert await across_a_wait(p, program) == 12 * 2**20


class Patient(aip.Agent):
    @aip.capability(durable=True)
    async def by_plan(self, ctx: aip.Context) -> str:
        return await ctx.step("rate", read)

    @aip.capability(durable=True, step_timeout_s=600)
    async def by_itself(self, ctx: aip.Context) -> str:
        return await ctx.step("rate", slowly, "rates")


async def test_a_capability_overrides_its_plan_and_that_the_default(tmp_path, monkeypatch):
    monkeypatch.setattr(slow_steps, "STEP_TIMEOUT_S", 600.0)
    (plan := tmp_path / "plan.yaml").write_text(
        "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: shop}\nstep_timeout: 50ms\n"
        f"agents: {{patient: {{use: '{__name__}:Patient'}}}}"
    )
    async with platform(plan=plan) as p:
        with pytest.raises(StepTimedOut):
            await p.call("patient/a", "by_plan")
        assert await p.call("patient/a", "by_itself") == "rates"


@pytest.mark.parametrize(
    "options",
    [
        {"durable": True, "step_timeout_s": 0},
        {"durable": True, "slow_step_s": "1m"},
        {"durable": True, "step_timeout_s": float("nan")},
        {"durable": True, "effect": True, "step_timeout_s": 5},
        {"slow_step_s": 5},
    ],
)
def test_a_limit_that_cannot_be_obeyed_is_refused(options):
    with pytest.raises(UsageError, match="step"):
        aip.capability(**options)
