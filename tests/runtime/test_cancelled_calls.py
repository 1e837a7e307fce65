"""Cancelling a call runs the clean-up of the callee's durable work (semantics W31)."""

from __future__ import annotations

import asyncio
import itertools
import threading
from contextlib import suppress

import pytest
from replay_kit import attempt, book, desks, note

import aip
from aip.errors import AgentFailed, Cancelled, Sleeping
from aip.runtime.durable import sequencer
from aip.runtime.turns import clean_up

NAPS_S = {"naps": 9, "blinks": 0.5}
begun = []
blocked = threading.Event()


class Airline(aip.Agent):
    @aip.capability(durable=True)
    async def book(self, ctx: aip.Context, how: str = "waits") -> str:
        await ctx.effect("hold", note, "hold")
        try:
            if how == "runs":
                await ctx.step("slow", _until_cancelled)
            if how == "dozes":
                begun[-1].set()
                await asyncio.sleep(600)
            if how in NAPS_S:
                begun[-1].set()
                await asyncio.sleep(NAPS_S[how])
                return "rested"
            await ctx.wait_for_event("confirmed")
            return "booked"
        finally:
            if how == "cleans slowly":
                await ctx.sleep("1h")
            if how == "fails":
                raise ValueError("the seat cannot be released")
            if how != "keeps":
                await ctx.effect("release", note, "release")

    @aip.capability
    async def relay(self, ctx: aip.Context, how: str = "waits") -> str:
        return await ctx.call("airline/inner", "book", {"how": how})

    @aip.capability(durable=True)
    async def offers(self, ctx: aip.Context):
        try:
            await ctx.wait_for_event("offered")
            yield "a seat"
        finally:
            await ctx.effect("release", note, "release")

    @aip.capability
    async def ping(self, number: int = 1) -> None:
        await asyncio.sleep(0.01)

    @aip.capability
    def block(self) -> None:
        blocked.wait()


async def _until_cancelled():
    begun[-1].set()
    await asyncio.Event().wait()


def airlines(**options):
    begun[:] = [asyncio.Event()]
    return desks(Airline, approver=lambda asked: True, **options)


async def race(ctx, capability="book", how="waits", awaits=True):
    booking = asyncio.create_task(ctx.call("airline/a", capability, {"how": how}))
    deadline = asyncio.create_task(ctx.wait_for_event("too-late"))
    _, pending = await asyncio.wait([booking, deadline], return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    if awaits:
        await asyncio.gather(*pending, return_exceptions=True)
    return "too late"


async def lose(p, program):
    with pytest.raises(Sleeping):
        await attempt(p, program)
    assert book == ["hold"]
    p.send_event("too-late")
    return await attempt(p, program)


@pytest.mark.parametrize("capability", ["book", "relay"])
@pytest.mark.parametrize("awaits", [True, False])
async def test_the_loser_of_a_race_cleans_up_before_the_work_ends(capability, awaits):
    async with airlines() as p:
        assert await lose(p, lambda ctx: race(ctx, capability, awaits=awaits)) == "too late"
        assert book == ["hold", "release"]


@pytest.mark.parametrize("capability", ["work", "plain"])
async def test_a_cancelled_stream_cleans_up(capability):
    async def program(ctx):
        return [offer async for offer in ctx.stream("airline/a", "offers")]

    async with airlines() as p:
        with pytest.raises(Sleeping):
            await attempt(p, program, capability=capability)
        with pytest.raises(Cancelled):
            await attempt(p, program, capability=capability, cancels=True)
        assert book == ["release"]


async def test_a_call_that_is_left_waiting_cleans_up():
    async def program(ctx):
        booking = asyncio.create_task(ctx.call("airline/a", "book"))
        await ctx.call("airline/a", "ping")
        await ctx.call("airline/a", "ping", {"number": 2})
        return booking.done()

    async with airlines() as p:
        assert await attempt(p, program) is False
        assert book == ["hold", "release"]


async def test_the_clean_up_does_not_wait_for_the_callers_end_and_is_sent_once():
    async def program(ctx):
        await race(ctx)
        await ctx.wait_for_event("next")

    async with airlines() as p:
        with pytest.raises(Sleeping):
            await lose(p, program)
        assert book == ["hold", "release"]
        calls = p.audit.admissions
        p.send_event("next")
        await attempt(p, program)
        assert p.audit.admissions == calls + 1


async def test_the_work_waits_for_a_clean_up_that_waits():
    async def program(ctx):
        return await race(ctx, how="cleans slowly")

    async with airlines() as p:
        with pytest.raises(Sleeping):
            await lose(p, program)
        assert book == ["hold"]
        p.skip_time = True
        assert await attempt(p, program) == "too late"
        assert book == ["hold", "release"]


async def test_the_work_fails_with_a_clean_up_that_fails():
    async with airlines() as p:
        with pytest.raises(AgentFailed, match="cannot be released"):
            await lose(p, lambda ctx: race(ctx, how="fails"))


async def test_a_retry_keeps_a_cancellation_whose_clean_up_has_acted():
    failures = itertools.count()

    async def program(ctx):
        await race(ctx)
        return await ctx.step("flaky", lambda: 1 / next(_FAILURES[0]))

    _FAILURES[:] = [failures]
    async with airlines() as p:
        with pytest.raises(AgentFailed):
            await lose(p, program)
        assert await attempt(p, program) == 1
        assert book == ["hold", "release"]


_FAILURES = []


@pytest.mark.parametrize("capability", ["work", "plain"])
@pytest.mark.parametrize("how", ["runs", "dozes", "naps"])
async def test_a_callee_that_is_cancelled_while_it_runs_cleans_up(capability, how, monkeypatch):
    monkeypatch.setattr(clean_up, "RUNNING_S_MAX", 600)

    async def program(ctx):
        booking = asyncio.create_task(ctx.call("airline/a", "book", {"how": how}))
        await begun[-1].wait()
        booking.cancel()
        await asyncio.wait([booking])

    async with airlines() as p:
        await attempt(p, program, capability=capability)
        assert book == ["hold", "release"]


async def test_a_replay_that_gets_past_the_cancelled_await_names_the_skipped_act(monkeypatch, caplog):
    monkeypatch.setattr(clean_up, "RUNNING_S_MAX", 600)
    monkeypatch.setattr(sequencer, "MARGIN_S", 600)

    async def program(ctx):
        booking = asyncio.create_task(ctx.call("airline/a", "book", {"how": "blinks"}))
        await begun[-1].wait()
        booking.cancel()
        await asyncio.wait([booking])

    async with airlines() as p:
        await attempt(p, program)
    assert "the effect release was cancelled instead" in caplog.text


@pytest.mark.parametrize("capability", ["work", "plain"])
async def test_a_callee_whose_call_has_timed_out_cleans_up_when_its_caller_returns(capability, monkeypatch):
    monkeypatch.setattr(clean_up, "RUNNING_S_MAX", 600)

    async def program(ctx):
        with suppress(aip.errors.DeadlineExceeded):
            await ctx.call("airline/a", "book", {"how": "runs"}, timeout_s=5)

    async with airlines() as p:
        calling = asyncio.create_task(attempt(p, program, capability=capability))
        await begun[-1].wait()
        await p.clock.reach(p.clock() + 6)
        await calling
        assert book == ["hold", "release"]


async def test_a_blocked_callee_does_not_hold_up_the_caller_that_has_given_up(monkeypatch):
    monkeypatch.setattr(clean_up, "RUNNING_S_MAX", 0.01)

    async def program(ctx):
        with suppress(TimeoutError):
            await asyncio.wait_for(ctx.call("airline/a", "block"), 0.05)
        return "the fallback"

    async with airlines() as p:
        blocked.clear()
        other = asyncio.create_task(p.call("airline/a", "block"))
        assert await attempt(p, program) == "the fallback"
        blocked.set()
        await other


async def test_a_call_that_is_repeated_after_its_cancellation_goes_on():
    async def program(ctx):
        await race(ctx)
        return await ctx.call("airline/a", "book", {"how": "waits"})

    async with airlines() as p:
        with pytest.raises(Sleeping):
            await lose(p, program)
        p.send_event("confirmed")
        assert await attempt(p, program) == "booked"
        assert book == ["hold", "release"]


@pytest.mark.parametrize("capability", ["book", "relay"])
async def test_a_cancelled_caller_that_is_not_durable_cancels_its_calls(capability):
    async def program(ctx):
        await ctx.call("airline/a", capability)

    async with airlines() as p:
        with pytest.raises(Sleeping):
            await attempt(p, program, capability="plain")
        for _ in range(2):
            with pytest.raises(Cancelled):
                await attempt(p, program, capability="plain", cancels=True)
            assert book == ["hold", "release"]
