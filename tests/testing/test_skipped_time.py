"""`aip.testing` ends sleeps by moving the clock of its cells."""

import asyncio

import pytest

import aip
from aip.errors import InputNeeded, Sleeping, UsageError
from aip.runtime.guard.credential import Claims
from aip.testing import local_platform as work, platform
from aip.testing.local_platform import CREDENTIALS

DAY_S = 86_400
attempts: list[str] = []
woken: list[str] = []


class Desk(aip.Agent):
    reentrant = True

    def __init__(self) -> None:
        attempts.clear()
        woken.clear()
        self.go_on = asyncio.Event()

    @aip.capability(durable=True)
    async def nap(self, duration: str, ctx: aip.Context) -> list[str]:
        attempts.append(duration)
        await ctx.sleep(duration)
        await ctx.effect("wake", woken.append, duration)
        return woken

    @aip.capability
    async def count(self) -> int:
        return len(attempts)

    @aip.capability
    async def slow(self) -> list[str]:
        for _ in range(20):
            await asyncio.sleep(0.001)
        return woken

    @aip.capability(durable=True)
    async def bill(self, ctx: aip.Context) -> str:
        for month in range(3):
            await ctx.sleep("30d")
            await ctx.effect("bank", {"month": month})
        await ctx.only("desk.*").call("desk/b", "refund")
        return ctx.principal.id

    @aip.capability(durable=True, approval=aip.Approval("role:editor"))
    async def refund(self, ctx: aip.Context) -> None:
        await ctx.sleep("1d")

    @aip.capability(durable=True)
    async def remind(self, gives_up: bool, ctx: aip.Context) -> str:
        asked, timer = asyncio.ensure_future(ctx.question("Well?")), asyncio.ensure_future(ctx.sleep("7d"))
        await asyncio.wait([asked, timer], return_when=asyncio.FIRST_COMPLETED)
        if gives_up:
            asked.cancel()
            return "no answer"
        return str(await asked)

    @aip.capability(durable=True)
    async def poll(self, ctx: aip.Context) -> None:
        while True:
            await ctx.sleep("1h")


async def test_without_skipping_a_sleep_raises_and_names_the_option() -> None:
    async with platform(Desk) as p:
        with pytest.raises(Sleeping) as raised:
            await p.call("desk/a", "nap", duration="30d")
    assert "skip_time=True" in raised.value.hint
    assert p.clock.skipped_s == 0


async def test_a_skipped_sleep_suspends_and_replays() -> None:
    async with platform(Desk, skip_time=True) as p:
        assert await p.call("desk/a", "nap", duration="30d") == ["30d"]
        assert await p.call("desk/a", "count") == 2
    assert round(p.clock.skipped_s / DAY_S) == 30


async def test_sleeps_end_in_the_order_of_their_times() -> None:
    async with platform(Desk, skip_time=True) as p:
        *_, last = await asyncio.gather(
            *(p.call("desk/a", "nap", duration=one) for one in ("2d", "1d", "3d"))
        )
    assert last == ["1d", "2d", "3d"]
    assert round(p.clock.skipped_s / DAY_S) == 3


async def test_time_is_not_skipped_while_another_call_works() -> None:
    async with platform(Desk, skip_time=True) as p:
        both = await asyncio.gather(p.call("desk/a", "nap", duration="30d"), p.call("desk/a", "slow"))
    assert list(both) == [["30d"], []]


@pytest.mark.parametrize("cells", [1, 2])
async def test_credentials_connectors_and_approvals_outlast_the_skipped_time(cells: int) -> None:
    charged: list[object] = []
    bank = {"bank": charged.append}
    async with platform(
        Desk, cells=cells, effects=bank, approver=lambda _: True, skip_time=True, untrusted="allow"
    ) as p:
        credential = CREDENTIALS.issue(Claims("user:ada", expires_at=p.clock() + 600))
        assert await p.call("desk/a", "bill", fields={"credential": credential}) == "user:ada"
    assert charged == [{"month": month} for month in range(3)]
    assert len(p.approvals) == 1


async def test_unanswered_question_times_out_at_its_deadline() -> None:
    async with platform(Desk, skip_time=True) as p:
        assert await p.call("desk/a", "remind", gives_up=True) == "no answer"
        with pytest.raises(InputNeeded):
            await p.call("desk/a", "remind", gives_up=False)


async def test_a_loop_without_an_end_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(work, "SKIPS_MAX", 5)
    async with platform(Desk, skip_time=True) as p:
        with pytest.raises(UsageError, match="has slept 5 times in poll"):
            await p.call("desk/a", "poll")
