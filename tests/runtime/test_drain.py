"""A drain ends in its time whatever agents do, and `on_stop` can still use other agents (semantics S1, S2). Time is virtual."""

import asyncio
from collections.abc import Awaitable
from typing import ClassVar

import pytest
from test_hand_over import outcome, virtual

import aip
import aip.testing
from aip.errors import PlatformUnavailable
from aip.runtime.hosting.drain import STOPS_MAX, CellDrain, Drain, Drained, Role, Step, Work


class Diary(aip.Agent):
    """Tells the agent that `reports_to` names when it stops."""

    stopped: ClassVar[list[str]] = []
    reports_to: ClassVar[dict[str, str]] = {}

    async def on_stop(self, ctx: aip.Context) -> None:
        self.stopped.append(ctx.agent)
        if ctx.agent in self.reports_to:
            await ctx.tell(self.reports_to[ctx.agent], "work", {"seconds": 0.1})

    @aip.capability
    async def work(self, seconds: float, ctx: aip.Context, then: str = "") -> str:
        await asyncio.sleep(seconds)
        return await ctx.call(then, "work", {"seconds": 0}) if then else ctx.agent


@pytest.fixture(autouse=True)
def fresh(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Diary, "stopped", [])


def drain(platform: aip.testing.TestPlatform, *frozen: str) -> Awaitable[Drained]:
    cells = {name: CellDrain(cell) for name, cell in platform.cells.items() if name.startswith("cell-")}

    async def ask(name: str, step: Step) -> Work:
        if name in frozen:
            await asyncio.Event().wait()
        return await cells[name].take(step)

    return Drain(lambda: dict.fromkeys([*cells, *frozen], Role.AGENTS), ask).run(20.0)


def test_work_that_ends_in_time_is_answered_and_the_rest_is_cut_off(monkeypatch: pytest.MonkeyPatch) -> None:
    async def story() -> None:
        async with aip.testing.platform(Diary) as platform:
            calls = [
                asyncio.ensure_future(outcome(platform.call(agent, "work", **arguments)))
                for agent, arguments in [
                    ("diary/short", {"seconds": 3, "then": "diary/called"}),
                    ("diary/long", {"seconds": 50}),
                    ("diary/long", {"seconds": 0}),
                ]
            ]
            await asyncio.sleep(1)
            assert await drain(platform, "cell-frozen") == Drained(
                ("cell-frozen", "diary/long"), ("cell-frozen",)
            )
            short, long, waiting = await asyncio.gather(*calls)
            assert short == "diary/called"
            assert long is waiting is PlatformUnavailable
            assert sorted(Diary.stopped) == ["diary/called", "diary/long", "diary/short"]

    virtual(story, monkeypatch)


@pytest.mark.parametrize("is_circle", [False, True])
def test_an_agent_that_on_stop_wakes_is_stopped_too(is_circle: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    back = {"diary/b": "diary/a"} if is_circle else {}
    monkeypatch.setattr(Diary, "reports_to", {"diary/a": "diary/b", **back})

    async def story() -> None:
        async with aip.testing.platform(Diary) as platform:
            await platform.call("diary/a", "work", seconds=0)
            await drain(platform)
            assert Diary.stopped == ["diary/a", "diary/b"] * (STOPS_MAX if is_circle else 1)

    virtual(story, monkeypatch)


def test_a_cell_that_starts_during_the_last_step_is_stopped_too(monkeypatch: pytest.MonkeyPatch) -> None:
    """`scripts/simulate lifecycle --verbose 252` found that its agents kept working, and that `on_stop` never ran."""
    taken: dict[str, list[Step]] = {"cell-early": []}

    async def ask(name: str, step: Step) -> Work:
        taken[name].append(step)
        if step is Step.FLUSH:
            taken.setdefault("cell-late", [])
        return Work()

    async def story() -> None:
        assert await Drain(lambda: dict.fromkeys(taken, Role.AGENTS), ask).run(20.0) == Drained()
        assert taken["cell-late"][-2:] == [Step.STOP, Step.FLUSH]

    virtual(story, monkeypatch)
