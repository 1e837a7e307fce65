"""`aip mcp` as a chat application starts it: from `/`, over stdio, on a real platform."""

from __future__ import annotations

import asyncio
import os
import re
import shutil
import sys
import tempfile
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import pytest
from mcp import Client, MCPError, StdioServerParameters
from mcp_types import ElicitResult
from ray_kit import CommandLine, until

from aip.actors.launch import launcher
from aip.client import Platform
from aip.storage.settings import Home

AGENTS = '''
import asyncio

import aip


class Greeter(aip.Agent):
    """Greets people."""

    @aip.capability
    async def greet(self, name: str, ctx: aip.Context) -> str:
        await ctx.progress(0.5, "thinking")
        await asyncio.sleep(0.5)
        return f"hello, {name}"
'''


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    (tmp_path / "agents.py").write_text(AGENTS)
    return tmp_path


@pytest.fixture
def own_home() -> Iterator[Home]:
    place = Path(tempfile.mkdtemp(prefix="aip-test-"))
    yield Home(place)
    launcher.stop(Home(place))
    shutil.rmtree(place, ignore_errors=True)


@asynccontextmanager
async def connected(home: Home, *words: str, **options: Any) -> AsyncIterator[Client]:
    command = StdioServerParameters(
        command=sys.executable,
        args=["-P", "-m", "aip.cli", "mcp", *words],
        env={**os.environ, "AIP_HOME": str(home.root), "PYTHONPATH": os.pathsep.join(sys.path)},
        cwd="/",
    )
    async with Client(command, **options) as client:
        yield client


@pytest.mark.ray
async def test_kill_order_stops_calls_from_an_mcp_client(
    platform: Platform, home: Home, folder: Path
) -> None:
    heard: list[str | None] = []

    async def hear(progress: float, total: float | None, message: str | None) -> None:
        heard.append(message)

    async with connected(home, "--folder", str(folder)) as client:
        assert [tool.name for tool in (await client.list_tools()).tools] == ["greet"]
        greeted = await client.call_tool("greet", {"name": "Ada"}, progress_callback=hear)
        assert greeted.content[0].model_dump(include={"text"}) == {"text": "hello, Ada"}
        assert heard == ["thinking"]
        await asyncio.to_thread(platform.kill, "greeter", "the test says so")
        try:
            refused = await client.call_tool("greet", {"name": "Ada"})
        finally:
            await asyncio.to_thread(platform.lift, "greeter")
        assert refused.is_error
        assert "refused: " in refused.content[0].model_dump()["text"]


@pytest.mark.nightly
@pytest.mark.apart
@pytest.mark.slow
async def test_without_a_platform_the_list_is_there_and_the_first_call_waits(
    own_home: Home, folder: Path
) -> None:
    async with connected(own_home, "--folder", str(folder)) as client:
        assert [tool.name for tool in (await client.list_tools()).tools] == ["greet"]
        assert launcher.find(own_home) is None
        assert not (await client.call_tool("greet", {"name": "Ada"})).is_error
        assert launcher.find(own_home) is not None
    async with connected(own_home) as client:  # What was deployed once is there for every client.
        assert [tool.name for tool in (await client.list_tools()).tools] == ["greet"]


PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: mcp-greeting, description: Greet somebody twice.}
inputs: {name: {type: string}, ask: {type: boolean, default: false}}
agents: {greeter: {use: "agents:Greeter"}}
tasks:
  first: {agent: greeter, capability: greet, with: {name: "${{ inputs.name }}"}}
  agreed: {needs: [first], if: "${{ inputs.ask }}", gate: {question: "Again?"}}
  second: {needs: [agreed], when: none_failed, agent: greeter, capability: greet, with: {name: "${{ inputs.name }}"}}
outputs: {greetings: ["${{ tasks.first.output }}", "${{ tasks.second.output }}"]}
"""


@pytest.mark.ray
async def test_a_published_plan_is_a_tool_whose_calls_are_runs(
    platform: Platform, home: Home, folder: Path
) -> None:
    def runs() -> list[dict[str, Any]]:
        return [run for run in platform.runs() if run["plan"] == "mcp-greeting"]

    (folder / "plan.yaml").write_text(PLAN)
    line = CommandLine(home)
    async with connected(home) as client:
        published = await asyncio.to_thread(line.json, "plan", "publish", folder / "plan.yaml")
        assert published["tool"] == "mcp_greeting"
        assert [one["plan"] for one in await asyncio.to_thread(line.json, "plan", "published")] == [
            "mcp-greeting"
        ]
        heard: list[str | None] = []

        async def hear(progress: float, total: float | None, message: str | None) -> None:
            heard.append(message)

        answer = await client.call_tool("mcp_greeting", {"name": "Ada"}, progress_callback=hear)
        assert answer.structured_content == {"greetings": ["hello, Ada", "hello, Ada"]}
        [run] = await asyncio.to_thread(runs)
        assert heard[-1] == f"run {run['run']}: 3 of 3 tasks"

        heard.clear()
        asking = {"name": "Ada", "ask": True}
        waiting = asyncio.create_task(client.call_tool("mcp_greeting", asking, progress_callback=hear))
        # This client answers no questions. Once the plan has learnt that, the call waits for the run.
        await asyncio.to_thread(until, lambda: any(not str(one).startswith("run ") for one in heard))
        waiting.cancel()
        await asyncio.to_thread(until, lambda: runs()[0]["state"] == "cancelled")

        async def agree(context: Any, params: Any) -> ElicitResult:
            assert params.message == "Again?"
            return ElicitResult(action="accept", content={"answer": "approve"})

        async with connected(home, elicitation_callback=agree) as asked:
            answer = await asked.call_tool("mcp_greeting", {"name": "Ada", "ask": True})
        assert answer.structured_content == {"greetings": ["hello, Ada", "hello, Ada"]}

        async with connected(home, "--wait", "1") as hasty:
            text = (await hasty.call_tool("mcp_greeting", asking)).content[0].text
        [run] = re.findall(r'"wait_for_run": "(.+?)"', text)
        await asyncio.to_thread(until, lambda: platform.run(run)["gates"])
        await asyncio.to_thread(line, "approve", f"{run}/agreed")
        answer = await client.call_tool("mcp_greeting", {**asking, "wait_for_run": run})
        assert answer.structured_content == {"greetings": ["hello, Ada", "hello, Ada"]}
        assert len(await asyncio.to_thread(runs)) == 4
        submitted = await asyncio.to_thread(platform.submit, folder / "plan.yaml", {"name": "Eve"})
        answer = await client.call_tool("mcp_greeting", {**asking, "wait_for_run": submitted})
        assert "is not a run that you began by a call of this plan" in answer.content[0].text

        await asyncio.to_thread(line, "plan", "unpublish", "mcp-greeting")
        await asyncio.to_thread(line, "plan", "unpublish", "mcp-greeting", code=2)
        with pytest.raises(MCPError, match="Unknown tool"):
            await client.call_tool("mcp_greeting", {"name": "Ada"})
