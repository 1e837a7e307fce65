"""A project that has used `langchain-mcp-adapters` declares its server in the plan, and its graph gets the same tools."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from chat_kit import obedient
from langchain.agents import create_agent

from aip.adapters.langgraph import agent_of
from aip.protocols.mcp.tool_server import ToolServer
from aip.testing import ScriptedModel, configured, platform

SERVER = '''
import sys
from mcp.server.mcpserver import MCPServer

server = MCPServer("shop")

def write(line):
    with open(sys.argv[1], "a") as ledger:
        print(line, file=ledger)
    return line

@server.tool()
def note(order: str) -> str:
    """Note."""
    return write(f"noted {order}")

@server.tool()
def pay(order: str) -> str:
    """Pay."""
    return write(f"paid {order}")

server.run()
'''


def build(model: Any, tools: list[Any]) -> Any:
    return create_agent(model, tools)


@pytest.mark.parametrize(("then", "done"), [("deny", ["noted A"]), ("approval", ["noted A", "paid B"])])
async def test_a_rule_applies_to_a_tool_of_the_server(tmp_path: Path, then: str, done: list[str]) -> None:
    script, ledger, policy = tmp_path / "server.py", tmp_path / "ledger", tmp_path / "policy"
    script.write_text(SERVER)
    policy.mkdir()
    (policy / "rules.yaml").write_text(f"rules: [{{capability: pay, then: {then}}}]")
    config = {"name": "shop", "command": ["python", str(script), str(ledger)], "allow": ["note", "pay"]}
    server = configured(ToolServer, name="tools.shop", config=config)
    clerk, model = (
        agent_of(build, name="clerk", tools=["tools.shop"]),
        ScriptedModel("writer", *[obedient] * 3),
    )
    async with platform(clerk, server, model, policy=policy, approver=lambda _: True) as p:
        assert await p.call("clerk/a", "ask", prompt="do: note=A pay=B", timeout_s=100) == "It is done."
    assert ledger.read_text().splitlines() == done
    results = [one["content"] for one in model.requests[-1]["messages"] if one["role"] == "tool"]
    assert "noted A" in results[0]
    assert ("refused" if then == "deny" else "paid B") in results[1]
