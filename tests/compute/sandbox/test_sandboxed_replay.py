"""W26, W20 and W27 in a sandbox."""

from __future__ import annotations

import asyncio
import contextlib
import random
from pathlib import Path

import pytest
import pytest_asyncio
from sandbox_kit import here, needs_container

import aip.testing
from aip.actors.sandboxed import Sandboxed
from aip.compute.sandbox import Demand, SandboxLost, inspect_sandboxed
from aip.errors import Cancelled, InputNeeded
from aip.runtime.durable.recorder import StepsDiverged
from aip.runtime.waits import CANCEL

FOLDER, ENTRY = Path(__file__).parent / "looping", "looping_agents:Account"
pytestmark = pytest.mark.asyncio(loop_scope="module")
paid: list[float] = []


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def p():
    needs_container()
    found = await asyncio.to_thread(inspect_sandboxed, FOLDER, [ENTRY], here(), Demand(), random.Random(1))
    account = aip.testing.configured(
        Sandboxed, "account", entry=ENTRY, code_root=str(FOLDER), manifest=found[ENTRY]
    )
    async with aip.testing.platform(
        account, effects={"bank": lambda wish: paid.append(wish["usd"])}, untrusted="allow"
    ) as running:
        yield running


async def waiting(p, agent: str, capability: str, **arguments):
    paid.clear()
    p.answers.clear()

    def again(*labels):
        return p.call(agent, capability, fields={"idempotency_key": agent, "labels": labels}, **arguments)

    with pytest.raises(InputNeeded):
        await again()
    p.answers["go"] = "yes"
    return again


@pytest.mark.matrix
@pytest.mark.parametrize("between", ["deposit", "deposit crash", "crash deposit"])
async def test_a_state_change_is_applied_once_across_replays(p, between: str) -> None:
    agent = f"account/{between.replace(' ', '-')}"
    again = await waiting(p, agent, "withdraw")
    for capability in between.split():
        with contextlib.suppress(SandboxLost):
            await p.call(agent, capability)
    assert await again() == [100, 95, True]


async def test_cancelled_work_cleans_up(p) -> None:
    again = await waiting(p, "account/cancelled", "withdraw")
    with pytest.raises(SandboxLost):
        await p.call("account/cancelled", "crash")
    for _ in range(2):
        with pytest.raises(Cancelled):
            await again((CANCEL, "1"))
    assert (paid, await p.call("account/cancelled", "deposit")) == ([-10], 105)


async def test_a_replay_with_a_different_item_raises_steps_diverged(p) -> None:
    again = await waiting(p, "account/careless", "settle")
    with pytest.raises(StepsDiverged, match=r"looping_agents.py:\d+"):
        await again()
    assert len(paid) == 1
