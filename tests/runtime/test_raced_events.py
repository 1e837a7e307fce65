"""W25: an event is used up only when the code gets it, however the code races its waits."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import aip
from aip.errors import AgentFailed, EventTimeout, PlatformUnavailable, Sleeping
from aip.testing import platform

KEY = {"idempotency_key": "work"}
NAMES = ("bid", "offer")
HOURS = {"is_open": True}


async def by_wait(ctx: aip.Context, cancels: bool = True) -> list[str]:
    waits = [asyncio.create_task(ctx.wait_for_event(name)) for name in NAMES]
    done, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
    for task in pending if cancels else ():
        task.cancel()
    return [wait.result() for wait in done]


async def by_group(ctx: aip.Context) -> list[str]:
    events: list[str] = []

    async def first(name: str) -> None:
        events.append(await ctx.wait_for_event(name))
        for task in tasks:
            task.cancel()

    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(first(name)) for name in NAMES]
    return events


RACES: dict[str, Callable[[aip.Context], Awaitable[list[str]]]] = {"wait": by_wait, "group": by_group}


class Market(aip.Agent):
    @aip.capability(durable=True)
    async def trade(
        self, rounds: int, ctx: aip.Context, race: str = "wait", then: str = "return"
    ) -> list[str]:
        events = [event for _ in range(rounds) for event in await RACES[race](ctx)]
        if then == "sleep":
            await ctx.sleep("1d")
        elif then == "fail":
            raise ValueError(events)
        return events

    @aip.capability(durable=True)
    async def leave_open(self, ctx: aip.Context) -> list[str]:
        return await by_wait(ctx, cancels=False)

    @aip.capability(durable=True)
    async def hurry(self, by: str, ctx: aip.Context) -> str:
        try:
            if by == "wait_for":
                return await asyncio.wait_for(ctx.wait_for_event("bid"), 0.2)
            async with asyncio.timeout(0.2):
                return await ctx.wait_for_event("bid")
        except TimeoutError:
            return "too late"

    @aip.capability(durable=True)
    async def while_open(self, ctx: aip.Context) -> str:
        return await ctx.wait_for_event("bid") if HOURS["is_open"] else "closed"

    @aip.capability(durable=True)
    async def overlook(self, ctx: aip.Context) -> None:
        finished = asyncio.create_task(ctx.wait_for_event("bid"))
        await asyncio.wait([finished])
        finished.cancel()

    @aip.capability(durable=True)
    async def drain(self, ctx: aip.Context) -> list[str]:
        events = []
        for name in NAMES:
            try:
                while True:
                    events.append(await ctx.wait_for_event(name, timeout=0))
            except EventTimeout:
                continue
        return events


def send(p: Any, numbers: range = range(2)) -> list[str]:
    for name in NAMES:
        for number in numbers:
            p.send_event(name, f"{name} {number}")
    return [f"{name} {number}" for name in NAMES for number in numbers]


def by_name(events: list[str]) -> list[str]:
    return sorted(events, key=lambda event: event.split()[0])


def wrap(p: Any, method: str, wrapper: Callable[..., Awaitable[Any]]) -> None:
    """Pass each request of this name to the broker through `wrapper`, which gets it as an awaitable."""
    (cell,) = p.cells.values()
    request = getattr(cell.services, method)
    setattr(cell.services, method, lambda *arguments: wrapper(lambda: request(*arguments)))


@pytest.mark.parametrize("race", RACES)
async def test_a_loop_of_races_gets_each_event_in_order_across_its_replays(race: str) -> None:
    async with platform(Market) as p:
        first = send(p)
        with pytest.raises(Sleeping):
            await p.call("market/a", "trade", rounds=8, race=race, fields=KEY)
        later = send(p, range(2, 4))
        events = await p.call("market/a", "trade", rounds=8, race=race, fields=KEY)
        assert by_name(events) == sorted(first + later)
        assert await p.call("market/a", "trade", rounds=8, race=race, fields=KEY) == events
        assert await p.call("market/b", "drain") == []


@pytest.mark.parametrize("race", RACES)
@pytest.mark.parametrize(("then", "error"), [("sleep", Sleeping), ("fail", AgentFailed)])
async def test_other_work_gets_the_event_of_a_lost_race(race: str, then: str, error: type[Exception]) -> None:
    async with platform(Market) as p:
        _, *left = send(p)
        for expected in (left, []):  # The second attempt takes no further event, and releases no used one.
            with pytest.raises(error):
                await p.call("market/a", "trade", rounds=1, race=race, then=then, fields=KEY)
            assert await p.call("market/b", "drain") == expected


async def test_a_wait_that_is_open_when_the_work_returns_uses_no_event_up() -> None:
    async with platform(Market) as p:
        winner, *left = send(p)
        for expected in (left, []):
            assert await p.call("market/a", "leave_open", fields=KEY) == [winner]
            assert await p.call("market/b", "drain") == expected


@pytest.mark.parametrize("by", ["wait_for", "timeout"])
async def test_a_time_out_during_the_claim_leaves_the_event(by: str) -> None:
    async def slowly(request: Callable[[], Awaitable[Any]]) -> Any:
        await is_late.wait()
        return await request()

    is_late = asyncio.Event()
    async with platform(Market) as p:
        sent = send(p)
        wrap(p, "claim_event", slowly)
        call = asyncio.create_task(p.call("market/a", "hurry", by=by))
        await asyncio.sleep(0.5)
        is_late.set()
        answer = await call
        assert [answer] * (answer != "too late") + await p.call("market/b", "drain") == sent


async def test_cancelled_work_releases_a_claim_whose_answer_was_lost() -> None:
    async def without_answer(request: Callable[[], Awaitable[Any]]) -> Any:
        answer = await request()
        if is_cut:
            raise PlatformUnavailable("the broker is restarting")
        return answer

    async with platform(Market) as p:
        with pytest.raises(Sleeping):
            await p.call("market/a", "trade", rounds=1, fields=KEY)
        sent, is_cut = send(p), True
        wrap(p, "claim_event", without_answer)
        with pytest.raises(PlatformUnavailable):
            await p.call("market/a", "trade", rounds=1, fields=KEY)
        is_cut = False
        with pytest.raises(aip.errors.Cancelled):
            await p.call("market/a", "trade", rounds=1, fields={**KEY, "labels": {"aip.cancel": "1"}})
        assert await p.call("market/b", "drain") == sent


async def test_work_that_ends_before_its_wait_releases_a_claim_that_a_crash_has_followed(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def away() -> Any:
        raise PlatformUnavailable("the process has ended")

    async def then_crash(request: Callable[[], Awaitable[Any]]) -> Any:
        answer = await request()
        if not is_cut:
            return answer
        monkeypatch.setattr(p.steps, "append", lambda *_: asyncio.ensure_future(away()))
        return await away()

    async with platform(Market) as p:
        sent, is_cut = send(p), True
        wrap(p, "claim_event", then_crash)
        with pytest.raises(PlatformUnavailable):
            await p.call("market/a", "while_open", fields=KEY)
        is_cut = False
        monkeypatch.undo()
        monkeypatch.setitem(HOURS, "is_open", False)
        assert await p.call("market/a", "while_open", fields=KEY) == "closed"
        assert await p.call("market/b", "drain") == sent


async def test_work_does_not_end_before_its_release_has_reached_the_broker() -> None:
    async def unless_away(request: Callable[[], Awaitable[Any]]) -> Any:
        if is_away:
            raise PlatformUnavailable("the broker is restarting")
        return await request()

    async with platform(Market) as p:
        (winner, *left), is_away = send(p), True
        wrap(p, "release_events", unless_away)
        with pytest.raises(PlatformUnavailable):
            await p.call("market/a", "trade", rounds=1, fields=KEY)
        is_away = False
        assert await p.call("market/a", "trade", rounds=1, fields=KEY) == [winner]
        assert await p.call("market/b", "drain") == left


async def test_a_task_that_has_finished_has_used_its_event_up() -> None:
    async with platform(Market) as p:
        _, *left = send(p)
        await p.call("market/a", "overlook")
        assert await p.call("market/b", "drain") == left
