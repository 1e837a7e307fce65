"""An agent's call to itself that ends with its caller's attempt is cancelled, and has not failed."""

import asyncio
from contextlib import suppress

import pytest
from replay_kit import wait

import aip
from aip.agent.context import turn_of
from aip.errors import AgentFailed, InputNeeded
from aip.runtime.agent_error import FAILURES
from aip.testing import platform

tools: list[asyncio.Task] = []


def start_tool(ctx, action):
    """Run a function as the adapters run the tools of a framework that gives each tool a task of its own."""
    tools[:] = [asyncio.create_task(turn_of(ctx).call_own("tool", {}, "key", action))]
    return tools[0]


class Desk(aip.Agent):
    @aip.capability(durable=True)
    async def waits(self, ctx: aip.Context) -> None:
        await asyncio.shield(start_tool(ctx, lambda: wait(ctx)))

    @aip.capability(durable=True)
    async def returns(self, ctx: aip.Context) -> None:
        start_tool(ctx, lambda: wait(ctx))
        await ctx.step("pause", asyncio.sleep, 0.05)

    @aip.capability(durable=True)
    async def breaks(self, ctx: aip.Context) -> None:
        await start_tool(ctx, cancels_itself)


async def cancels_itself():
    future = asyncio.get_running_loop().create_future()
    future.cancel()
    await future


@pytest.mark.parametrize("capability", ["waits", "returns"])
async def test_a_tool_that_waits_when_the_attempt_ends_logs_no_failure(capability, caplog):
    async with platform(Desk) as p:
        with suppress(InputNeeded):
            await p.call("desk/a", capability)
        [outcome] = await asyncio.gather(*tools, return_exceptions=True)
    assert not isinstance(outcome, AgentFailed)
    assert not [record for record in caplog.records if record.name == FAILURES]


async def test_a_cancellation_of_the_tools_own_making_is_a_failure(caplog):
    async with platform(Desk) as p:
        with pytest.raises(AgentFailed, match="CancelledError"):
            await p.call("desk/a", "breaks")
    assert "tool raised at" in caplog.text
