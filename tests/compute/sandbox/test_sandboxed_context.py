"""W28 in a sandbox, which learns from its cell how far the replay has come."""

from __future__ import annotations

import asyncio
import random
from pathlib import Path

import pytest
from sandbox_kit import here, needs_container

from aip.actors.sandboxed import Sandboxed
from aip.compute.sandbox import Demand, inspect_sandboxed
from aip.runtime.durable.recorder import StepsDiverged
from aip.testing import ScriptedModel, configured, platform, tool_call

FOLDER, ENTRY = Path(__file__).parent / "looping", "till_agents:Till"


def answer(request):
    prompt, *later = (one for one in request["messages"] if one["role"] != "system")
    return "Done." if later else [tool_call(name) for name in prompt["content"].split()]


async def test_a_repeated_change_keeps_its_order_or_stops_the_work() -> None:
    needs_container()
    found = await asyncio.to_thread(inspect_sandboxed, FOLDER, [ENTRY], here(), Demand(), random.Random(1))
    till = configured(Sandboxed, "till", entry=ENTRY, code_root=str(FOLDER), manifest=found[ENTRY])
    async with platform(
        till,
        ScriptedModel("writer", *[answer] * 20),
        skip_time=True,
        untrusted="allow",
        repeat_framework_tools=["*"],
    ) as p:
        assert await p.call("till/a", "add", overtakes=False, timeout_s=300) == 111
        with pytest.raises(StepsDiverged, match="may have lost this change"):
            await p.call("till/a", "add", overtakes=True, timeout_s=300)
