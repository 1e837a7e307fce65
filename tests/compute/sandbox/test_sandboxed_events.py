"""W25 in a sandbox: the loser of a race leaves its event."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest
import pytest_asyncio
from sandbox_kit import here, needs_container

import aip.testing
from aip.actors.sandboxed import Sandboxed
from aip.compute.sandbox import Demand, inspect_sandboxed
from aip.errors import AgentFailed, Sleeping

FOLDER, ENTRY = Path(__file__).parent / "looping", "racing_agents:Market"
EVENTS = ["bid 0", "bid 1", "offer 0", "offer 1"]
pytestmark = pytest.mark.asyncio(loop_scope="module")


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def p():
    needs_container()
    found = await asyncio.to_thread(inspect_sandboxed, FOLDER, [ENTRY], here(), Demand(), random.Random(1))
    market = aip.testing.configured(
        Sandboxed, "market", entry=ENTRY, code_root=str(FOLDER), manifest=found[ENTRY]
    )
    async with aip.testing.platform(market) as running:
        yield running


@pytest.fixture(autouse=True)
def sent(p) -> None:
    for event in EVENTS:
        p.send_event(event.split()[0], event)


@pytest.mark.parametrize("rounds", [1, 3, 4])
async def test_each_event_reaches_the_race_or_other_work(p, rounds: int) -> None:
    events = await p.call("market/a", "trade", rounds=rounds, then="return")
    events += await p.call("market/a", "drain")
    assert sorted(events, key=lambda event: event.split()[0]) == EVENTS


@pytest.mark.parametrize(("then", "error"), [("sleep", Sleeping), ("fail", AgentFailed)])
async def test_work_that_sleeps_or_fails_consumes_only_the_winning_event(
    p, then: str, error: type[Exception]
) -> None:
    for left in (EVENTS[1:], []):
        with pytest.raises(error):
            await p.call("market/a", "trade", rounds=1, then=then, fields={"idempotency_key": then})
        assert await p.call("market/a", "drain") == left


async def test_an_event_that_has_come_in_time_wins_a_declared_race(p) -> None:
    fields = {"idempotency_key": "close"}
    with pytest.raises(Sleeping):
        await p.call("market/a", "close", fields=fields)
    p.send_event("close", 5)
    await p.clock.reach(p.clock() + 3 * 86_400)
    assert await p.call("market/a", "close", fields=fields) == [True, "closed", 5]
    await p.call("market/a", "drain")
