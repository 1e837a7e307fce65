"""An MCP server that is down fails no ask, and changes no list of tools that an agent already has."""

import sys
from pathlib import Path
from typing import Any

import pytest
from served import HOSTILE, list_as_safe

import aip
from aip.errors import InputNeeded, Killed
from aip.protocols.mcp.tool_server import ToolServer
from aip.testing import ScriptedModel, configured, platform, tool_call

KEY = {"idempotency_key": "work"}
# Runs the server unless the file exists.
UNLESS = """import os, runpy, sys
_, down, *sys.argv = sys.argv
os.path.exists(down) or runpy.run_path(sys.argv[0], None, '__main__')"""


class Host(aip.LLMAgent):
    model = "writer"
    tools = ("tools.x.greet", "tools.x.die")

    @aip.capability
    async def confirm(self, ctx: aip.Context) -> bool:
        return bool(await ctx.question("Sure?", bool, name="sure"))


@pytest.fixture(autouse=True)
def _reads(monkeypatch: pytest.MonkeyPatch) -> None:
    list_as_safe(monkeypatch, "*")


@pytest.fixture
def down(tmp_path: Path) -> Path:
    return tmp_path / "down"


def server(down: Path) -> Any:
    command = [sys.executable, "-S", "-c", UNLESS, str(down), str(HOSTILE), "none"]
    return configured(ToolServer, "tools.x", {"name": "x", "command": command, "protocol": "2025-11-25"})


def offers(model: ScriptedModel) -> list[int]:
    return [len(request["tools"]) for request in model.requests]


def results(request: dict[str, Any]) -> list[str]:
    return [one["content"] for one in request["messages"] if one["role"] == "tool"]


async def test_a_down_server_keeps_its_tools_once_they_are_known(
    down: Path, caplog: pytest.LogCaptureFixture
) -> None:
    model = ScriptedModel("writer", "a", "b", tool_call("die"), "c", tool_call("greet", name="Ada"), "d", "e")
    async with platform(Host, model, server(down), untrusted="allow") as p:
        for is_down in (True, False, True, True, False):
            down.touch() if is_down else down.unlink()
            await p.call("host/a", "ask", prompt="Hello")
    assert offers(model) == [1, 3, 3, 3, 3, 3, 3]
    assert results(model.requests[3])[0].startswith("error: ")
    assert results(model.requests[5])[0].startswith("error: ")
    assert caplog.text.count("tools.x is down, and this ask goes without its tools") == 1
    assert caplog.text.count("tools.x is down, and this ask keeps its last list of tools") == 1


async def test_a_repeated_attempt_has_the_tools_of_the_first_though_the_server_is_back(down: Path) -> None:
    model = ScriptedModel("writer", tool_call("greet", name="Ada"), tool_call("confirm"), "done")
    down.touch()
    async with platform(Host, model, server(down), untrusted="allow") as p:
        with pytest.raises(InputNeeded):
            await p.call("host/a", "ask", prompt="Hello", fields=KEY)
        down.unlink()
        p.answers["sure"] = True
        assert await p.call("host/a", "ask", prompt="Hello", fields=KEY) == "done"
    assert offers(model) == [1, 1, 1]
    assert results(model.requests[2])[0].startswith("refused: there is no tool 'greet'")


async def test_a_repeated_attempt_reads_the_same_results_though_the_server_has_gone_and_come(
    down: Path,
) -> None:
    calls = (
        tool_call("greet", name="Ada"),
        tool_call("die"),
        tool_call("greet", name="Eve"),
        tool_call("confirm"),
    )
    model = ScriptedModel("writer", calls[0], lambda _: down.touch() or calls[1], *calls[2:], "done")
    async with platform(Host, model, server(down), untrusted="allow") as p:
        with pytest.raises(InputNeeded):
            await p.call("host/a", "ask", prompt="Hello", fields=KEY)
        down.unlink()
        p.answers["sure"] = True
        await p.call("host/a", "ask", prompt="Hello", fields=KEY)
    before = results(model.requests[3])
    assert [one.startswith("error: ") for one in before] == [False, True, True]
    assert results(model.requests[4]) == [*before, "true"]


async def test_a_kill_order_on_the_server_is_no_outage(down: Path) -> None:
    async with platform(Host, ScriptedModel("writer", "a"), server(down), untrusted="allow") as p:
        p.kill("tools.x/any")
        with pytest.raises(Killed):
            await p.call("host/a", "ask", prompt="Hello")
