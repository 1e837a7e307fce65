"""Races go by when things happened, and asyncio's time-outs hold or are reported (semantics W33, W34)."""

from __future__ import annotations

import asyncio
import contextlib
import itertools

import pytest
from replay_kit import NEW, attempt, book, desks, note, wait

import aip
from aip.errors import AgentFailed, InputNeeded, Sleeping, UsageError
from aip.runtime.transcripts.transcript import StepsDiverged
from aip.runtime.waits import WAITS, each

DAY_S = 86_400


async def skip(p, days):
    await p.clock.reach(p.clock() + days * DAY_S)


async def by_first(ctx):
    return (
        await ctx.first(yes=ctx.wait_for_event("yes"), no=ctx.wait_for_event("no"), late=ctx.sleep("2d"))
    )[0]


async def by_hand(ctx):
    waits = {"late": ctx.sleep("2d"), "yes": ctx.wait_for_event("yes"), "no": ctx.wait_for_event("no")}
    tasks = {asyncio.create_task(wait): name for name, wait in waits.items()}
    done, pending = await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    for task in pending:
        task.cancel()
    (winner,) = done
    return tasks[winner]


async def by_timeout(ctx):
    try:
        async with asyncio.timeout(2 * DAY_S):
            return (await ctx.first(yes=ctx.wait_for_event("yes"), no=ctx.wait_for_event("no")))[0]
    except TimeoutError:
        return "late"


@pytest.mark.parametrize("race", [by_first, by_hand, by_timeout])
@pytest.mark.parametrize("order", list(itertools.permutations(("yes", "no", "late"))), ids="-".join)
async def test_what_has_happened_first_wins_after_a_pause_and_in_each_replay(race, order):
    async def program(ctx):
        await ctx.effect("decide", note, winner := await race(ctx))
        await wait(ctx)
        return winner, [await ctx.wait_for_event(name) for name in ("yes", "no") if name != winner]

    async with desks(approver=lambda asked: True) as p:  # An event is untrusted text.
        with pytest.raises(Sleeping):
            await attempt(p, program)
        for name in order:
            await skip(p, 2 if name == "late" else 0.1)
            if name != "late":
                p.send_event(name, name)
        with pytest.raises(InputNeeded):
            await attempt(p, program)
        p.answers["go"] = True
        assert await attempt(p, program) == [order[0], [name for name in ("yes", "no") if name != order[0]]]
    assert book == [order[0]]


async def test_two_events_in_a_row_beat_a_deadline_that_has_passed_since():
    async def both(ctx):
        return [await ctx.wait_for_event(name) for name in ("paid", "packed")]

    async def program(ctx):
        return await ctx.first(late=ctx.sleep("2d"), ready=both(ctx))

    async with desks() as p:
        with pytest.raises(Sleeping):
            await attempt(p, program)
        p.send_event("paid", 1), p.send_event("packed", 2)
        await skip(p, 3)
        assert await attempt(p, program) == ["ready", [1, 2]]


async def test_an_event_that_arrives_during_a_short_sleep_beats_it():
    async def program(ctx):
        return await ctx.first(paid=ctx.wait_for_event("paid"), late=ctx.sleep(0.2))

    async with desks() as p:
        (cell,) = p.cells.values()
        claim, arrived_s = cell.services.claim_event, p.clock()

        async def claim_and_then_arrive(*wait):
            # On a busy machine the first claim may come after the sleep's end. It then finds the event, as at the broker.
            is_late = p.clock() >= arrived_s + 0.2
            claimed = None if is_late else await claim(*wait)
            p._events.send("paid", b"\x05", arrived_s)
            return await claim(*wait) if is_late else claimed

        cell.services.claim_event = claim_and_then_arrive
        assert await attempt(p, program) == ["paid", 5]


async def test_an_answer_that_is_there_beats_a_deadline():
    async def program(ctx):
        return await ctx.first(late=ctx.sleep("2d"), answer=wait(ctx))

    async with desks() as p:
        with pytest.raises(InputNeeded):
            await attempt(p, program)
        p.answers["go"] = True
        await skip(p, 3)
        assert await attempt(p, program) == ["answer", True]


async def test_the_losers_have_cleaned_up_when_the_race_returns():
    async def hold(ctx):
        try:
            await ctx.wait_for_event("never")
        finally:
            await ctx.effect("release", note, "released")

    async def program(ctx):
        await ctx.first(held=hold(ctx), late=ctx.sleep("1d"))
        return await ctx.effect("tell", note, "told")

    async with desks(skip_time=True) as p:
        assert await attempt(p, program) == "told"
    assert book == ["released", "told"]


@pytest.mark.parametrize("failing", ["winner", "loser"])
async def test_an_error_of_the_winner_or_of_a_clean_up_fails_the_race(failing):
    async def arm(ctx, name, days):
        try:
            await ctx.sleep(f"{days}d")
        finally:
            if await ctx.now() and name == failing:
                raise ValueError(name)

    async def program(ctx):
        return await ctx.first(a=arm(ctx, "winner", 1), b=arm(ctx, "loser", 2))

    async with desks(skip_time=True) as p:
        with pytest.raises(AgentFailed, match=failing):
            await attempt(p, program)


async def test_a_race_needs_awaitables():
    async with desks() as p:
        with pytest.raises(UsageError, match="`paid` is not awaitable"):
            await attempt(p, lambda ctx: ctx.first(late=ctx.sleep(1), paid=80))
        with pytest.raises(UsageError, match="nothing to wait for"):
            await attempt(p, lambda ctx: ctx.first(), key="other")


@pytest.mark.parametrize("waited", ["event", "sleep", "event in a step"])
async def test_a_time_out_wakes_the_work_and_keeps_its_deadline_across_suspensions(waited, caplog):
    async def offer(ctx):
        await ctx.sleep("1d")
        await (ctx.sleep("5d") if waited == "sleep" else ctx.wait_for_event("sold"))

    async def program(ctx):
        began = await ctx.now()
        with pytest.raises(TimeoutError):
            await asyncio.wait_for(
                ctx.step("offer", offer, ctx) if "step" in waited else offer(ctx), 2 * DAY_S
            )
        return round((await ctx.now() - began).total_seconds() / DAY_S)

    async with desks(skip_time=True) as p:
        assert await attempt(p, program) == 2
    assert "starts anew" not in caplog.text


async def test_a_time_out_that_encloses_no_wait_starts_anew_and_is_reported(caplog):
    async def idle():
        async with asyncio.timeout(3_600):
            await asyncio.Event().wait()

    async def program(ctx):
        return await ctx.first(idle=idle(), answer=wait(ctx))

    async with desks() as p:
        with pytest.raises(InputNeeded):
            await attempt(p, program)
        assert "its asyncio time-out in idle() starts anew" in caplog.text
        await skip(p, 2)
        p.answers["go"] = True
        assert await attempt(p, program) == ["answer", True]


class Broker(aip.Agent):
    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    async def buy(self) -> str:
        return note("bought")

    @aip.capability(durable=True)
    async def buy_later(self, ctx: aip.Context) -> str:
        await ctx.sleep("12h")
        return await ctx.effect("buy", note, "bought")

    @aip.capability
    async def buy_if_asked(self, ctx: aip.Context) -> str:
        return await wait(ctx) and note("bought")


@pytest.mark.parametrize(("days", "outcome"), [(0.6, "bought"), (2, "late")])
@pytest.mark.parametrize("is_in_step", [False, True])
@pytest.mark.parametrize("capability", ["buy", "buy_later", "buy_if_asked"])
async def test_a_call_that_has_waited_goes_on_only_before_its_time_out(capability, is_in_step, days, outcome):
    async def buy(ctx):
        return await ctx.call("broker/a", capability)

    async def program(ctx):
        try:
            return await asyncio.wait_for(ctx.step("trade", buy, ctx) if is_in_step else buy(ctx), DAY_S)
        except TimeoutError:
            return "late"

    async with desks(Broker) as p:
        with pytest.raises(WAITS) as waiting:
            await attempt(p, program)
        assert any(isinstance(wait, Sleeping) for wait in each(waiting.value))
        await skip(p, days)
        p.answers["go"], p.approver = True, lambda asked: True
        assert await attempt(p, program) == outcome
    assert book == ["bought"] * (outcome == "bought")


async def test_a_time_out_does_not_end_the_wait_for_an_effect_in_doubt():
    def pay():
        note("paid")
        raise ConnectionResetError

    async def program(ctx):
        with contextlib.suppress(TimeoutError):
            return await asyncio.wait_for(ctx.effect("pay", pay), DAY_S)
        return await ctx.effect("pay otherwise", note, "paid again")

    async with desks() as p:
        for _ in range(2):
            with pytest.raises(aip.errors.EffectInDoubt):
                await attempt(p, program)
            await skip(p, 2)
    assert book == ["paid"]


async def test_a_time_out_ends_the_wait_for_an_answer():
    async def program(ctx):
        with contextlib.suppress(TimeoutError):
            return await asyncio.wait_for(wait(ctx), DAY_S)
        return "late"

    async with desks() as p:
        with pytest.raises(InputNeeded):
            await attempt(p, program)
        await skip(p, 2)
        assert await attempt(p, program) == "late"


@pytest.mark.parametrize("is_in_step", [False, True])
async def test_held_work_acts_on_an_event_before_a_later_time_out(is_in_step):
    async def book_slowly(usd):
        await asyncio.sleep(0.05)
        return note(usd)

    async def collect(ctx):
        async with asyncio.timeout(2 * DAY_S):
            while True:
                await ctx.step("book", book_slowly, await ctx.wait_for_event("paid"))

    async def program(ctx):
        with pytest.raises(TimeoutError):
            await (ctx.step("collect", collect, ctx) if is_in_step else collect(ctx))

    async with desks(approver=lambda asked: True) as p:
        with pytest.raises(Sleeping):
            await attempt(p, program)
        for usd in (1, 2, 3):
            await skip(p, 0.9)
            p.send_event("paid", usd)
        await attempt(p, program)
    assert book == [1, 2]


@pytest.mark.parametrize("order", [slice(None), slice(None, None, -1)], ids=["event", "question"])
async def test_an_event_beats_an_answer_that_held_work_finds_with_it(order):
    async def program(ctx):
        waits = [("cancelled", ctx.wait_for_event("cancelled")), ("answer", wait(ctx))]
        return (await ctx.first(**dict(waits[order])))[0]

    async with desks() as p:
        with pytest.raises(InputNeeded):
            await attempt(p, program)
        p.send_event("cancelled")
        p.answers["go"] = True
        assert await attempt(p, program) == "cancelled"


async def test_a_time_out_that_an_update_adds_does_not_get_the_deadline_of_another():
    def program_with(outer_s):
        async def program(ctx):
            async with asyncio.timeout(outer_s):
                with pytest.raises(TimeoutError):
                    async with asyncio.timeout(3 * DAY_S):
                        await ctx.wait_for_event("paid")
                return "reminded"

        return program

    async with desks() as p:
        with pytest.raises(Sleeping):
            await attempt(p, program_with(None))
        await skip(p, 3.1)
        assert await attempt(p, program_with(9 * DAY_S), NEW) == "reminded"


async def test_each_round_of_a_loop_keeps_the_deadline_of_its_own_time_out():
    async def program(ctx):
        began, days = await ctx.now(), []
        for _ in range(3):
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(ctx.wait_for_event("bid"), DAY_S)
            days.append(round((await ctx.now() - began).total_seconds() / DAY_S))
        return days

    async with desks(skip_time=True) as p:
        p.send_event("bid")
        assert await attempt(p, program) == [0, 1, 2]


def reminding(outer_s=None, inner_s=3 * DAY_S, later_s=None):
    async def program(ctx):
        try:
            async with asyncio.timeout(outer_s):
                if inner_s:
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(inner_s):
                            await ctx.wait_for_event("paid")
                async with asyncio.timeout(later_s):
                    return await ctx.wait_for_event("paid" if not inner_s else "paid-late")
        except TimeoutError:
            return await ctx.effect("cancel", note, "cancelled")

    return program


@pytest.mark.parametrize(
    ("before", "after"),
    [({}, {"outer_s": 9 * DAY_S}), ({"later_s": 9 * DAY_S}, {"inner_s": 0, "later_s": 9 * DAY_S})],
    ids=["added", "removed"],
)
async def test_an_update_stops_if_a_time_out_would_get_the_expiry_of_another(before, after):
    async with desks() as p:
        for _ in range(2):
            with pytest.raises(Sleeping):
                await attempt(p, reminding(**before))
            await skip(p, 3.1)
        with pytest.raises(StepsDiverged, match="time-out"):
            await attempt(p, reminding(**after), NEW)
        p.send_event("paid-late", "thanks")
        assert await attempt(p, reminding(**before)) == "thanks"


async def test_an_update_may_change_the_length_of_a_time_out_that_has_expired():
    async with desks() as p:
        for _ in range(2):
            with pytest.raises(Sleeping):
                await attempt(p, reminding())
            await skip(p, 3.1)
        p.send_event("paid-late", "thanks")
        assert await attempt(p, reminding(inner_s=5 * DAY_S), NEW) == "thanks"


async def test_a_time_out_that_has_expired_within_one_attempt_is_known_by_its_length_too():
    def program_with(outer_s):
        async def program(ctx):
            async with asyncio.timeout(outer_s):
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(0.01):
                        await ctx.step("look", never)
                await ctx.wait_for_event("paid")

        return program

    async with desks() as p:
        with pytest.raises(Sleeping):
            await attempt(p, program_with(None))
        with pytest.raises(StepsDiverged, match="time-out"):
            await attempt(p, program_with(9 * DAY_S), NEW)


async def never():
    await asyncio.Event().wait()


@pytest.mark.parametrize(("timeout_s", "is_warned"), [(None, False), (30, True)])
async def test_a_callee_that_sleeps_past_a_written_time_limit_gets_a_warning(timeout_s, is_warned, caplog):
    async def program(ctx):
        if ctx.agent.endswith("/b"):
            return await ctx.sleep("1d")
        return await ctx.call(f"{NEW}/b", "work", timeout_s=timeout_s)

    async with desks(skip_time=True) as p:
        await attempt(p, program)
    assert ("work sleeps past the 30 s of its call" in caplog.text) == is_warned
