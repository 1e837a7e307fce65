"""W20: cancelled work replays its records, and runs its `finally` blocks where it waits."""

import asyncio

import pytest
from replay_kit import OLD, attempt, book, desks, note, wait

import aip
from aip.errors import AIPError, Cancelled, InputNeeded, Killed


class Hotel(aip.Agent):
    @aip.capability(durable=True)
    async def reserve(self, ctx: aip.Context) -> None:
        await ctx.effect("room", note, "room")
        try:
            await ctx.sleep("1d")
        finally:
            await ctx.call("hotel/b", "free")

    @aip.capability(effect=True)
    async def free(self) -> None:
        note("free")

    @aip.capability(durable=True, approval=aip.Approval("role:editor"))
    async def suite(self, ctx: aip.Context) -> None:
        note("suite")


@pytest.fixture
async def p():
    async with desks(Hotel) as running:
        yield running


def saga(waiting, release=lambda ctx: ctx.effect("release", note, "release")):
    async def program(ctx):
        await ctx.effect("hold", note, "hold")
        try:
            await waiting(ctx)
            await ctx.effect("pay", note, "pay")
        finally:
            await release(ctx)

    return program


async def waits(p, program) -> None:
    with pytest.raises(AIPError) as raised:
        await attempt(p, program)
    assert not isinstance(raised.value, Cancelled)


async def in_branches(ctx):
    async def one(name):
        try:
            await wait(ctx, name)
        except asyncio.CancelledError:
            await ctx.effect("undo", note, "undo", key=ctx.key(name))
            raise

    async with asyncio.TaskGroup() as group:
        for name in "ab":
            group.create_task(one(name))


async def in_a_step(ctx):
    async def part():
        try:
            await wait(ctx)
        finally:
            await ctx.effect("undo", note, "undo")

    await ctx.step("part", part)


@pytest.mark.parametrize(
    ("waiting", "between"),
    [
        (wait, []),
        (lambda ctx: ctx.sleep("1d"), []),
        (lambda ctx: asyncio.wait_for(wait(ctx), 60), []),
        (lambda ctx: ctx.call("hotel/a", "suite"), []),
        (lambda ctx: ctx.call("hotel/a", "reserve"), ["room", "free"]),
        (in_branches, ["undo", "undo"]),
        (in_a_step, ["undo"]),
    ],
)
async def test_the_clean_up_runs_once_and_the_work_does_not_go_on(p, waiting, between) -> None:
    program = saga(waiting)
    await waits(p, program)
    p.answers["go"] = True
    for cancels in (True, True, False):
        with pytest.raises(Cancelled):
            await attempt(p, program, cancels=cancels)
        assert book == ["hold", *between, "release"]


async def test_clean_up_may_wait_for_an_answer(p) -> None:
    async def release(ctx):
        await ctx.effect("ask", note, "ask")
        await wait(ctx, "sure")
        await ctx.effect("release", note, "release")

    program = saga(wait, release)
    await waits(p, program)
    with pytest.raises(InputNeeded, match="sure"):
        await attempt(p, program, cancels=True)
    p.answers["sure"] = True
    with pytest.raises(Cancelled):
        await attempt(p, program, cancels=True)
    assert book == ["hold", "ask", "release"]


async def test_a_task_in_the_background_is_cancelled_too(p) -> None:
    async def program(ctx):
        task = asyncio.create_task(saga(lambda ctx: wait(ctx, "other"))(ctx))
        await wait(ctx)
        await task

    await waits(p, program)
    p.answers["other"] = True
    with pytest.raises(Cancelled):
        await attempt(p, program, cancels=True)
    assert book == ["hold", "release"]


async def test_work_without_a_clean_up_can_be_retried(p) -> None:
    program = saga(wait, lambda ctx: ctx.step("log", int))
    await waits(p, program)
    with pytest.raises(Cancelled):
        await attempt(p, program, cancels=True)
    p.answers["go"] = True
    await attempt(p, program)
    assert book == ["hold", "pay"]


@pytest.mark.parametrize("capability", ["work", "plain"])
async def test_work_that_has_no_records_does_not_begin(p, capability) -> None:
    with pytest.raises(Cancelled):
        await attempt(p, saga(wait), capability=capability, cancels=True)
    assert book == []


async def test_a_kill_order_runs_no_clean_up(p) -> None:
    async def killed(ctx):
        p.kill(f"{OLD}/a")
        await ctx.step("never", asyncio.Event().wait)

    for cancels in (False, True):
        with pytest.raises(Killed):
            await attempt(p, saga(killed), cancels=cancels)
    assert book == ["hold"]
