"""Log lines of `on_start` and `on_stop` belong to the agent, not to the turn whose message activated it."""

import aip
from aip.runtime.turns.turn import CURRENT
from aip.testing import platform

said: list[str] = []


def say() -> None:
    turn = CURRENT.get()
    said.append("nobody" if turn is None else turn.agent)


class Woken(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        say()

    async def on_stop(self, ctx: aip.Context) -> None:
        say()

    @aip.capability
    async def work(self) -> None:
        say()


class Waker(aip.Agent):
    @aip.capability
    async def wake(self, ctx: aip.Context) -> None:
        await ctx.agent_at("woken/a").work()


async def test_on_start_and_on_stop_logs_belong_to_the_agent() -> None:
    async with platform(Woken, Waker) as p:
        await p.call("waker/a", "wake")
    assert said == ["woken/a"] * 3
