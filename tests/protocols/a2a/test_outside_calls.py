"""A chat turn that has called a remote agent or an MCP tool may have acted, so its end user is not told to repeat it."""

import asyncio

import pytest
from sdk_server import serving

from aip.models.errors import Garbage
from aip.testing import ScriptedModel, application, tool_call

SERVER = """
from mcp.server import MCPServer
from mcp_types import ToolAnnotations

server = MCPServer("shop")
server.tool(name="order")(lambda: "ordered")
server.tool(name="count", annotations=ToolAnnotations(read_only_hint=True))(lambda: "seven")
server.run()
"""


def hint_after(call, tool, **parts):
    """Return the tool's result, and what the end user is told when the model fails after that call."""
    desk = {"use": "aip.models:LLMAgent", "config": {"model": "writer", "tools": [tool]}}
    plan = {
        **parts,
        "metadata": {"name": "help"},
        "models": {"writer": {"base_url": "http://127.0.0.1:9/v1", "model": "never-called"}},
        "agents": {"desk": desk, **parts.get("agents", {})},
    }
    model = ScriptedModel("writer", call, Garbage("the endpoint broke off", ends_chat_turn=True))
    with application(model, plan=plan) as app:
        chat = app.platform.as_user(7, app="help").chat
        turn = chat.send("Please", agent="help.desk")
        app.wait_for(turn["turn"], "failed")
        error = [*chat.events(turn["conversation"], turn["turn"])][-1]["error"]
    return model.requests[1]["messages"][-1]["content"], error["hint"]


@pytest.fixture(autouse=True)
def fresh_application(monkeypatch):
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])


async def test_a_finished_call_of_a_remote_agent_counts_as_an_act():
    async with serving() as outside:
        agents = {"historian": {"use": outside.url.replace("http", "a2a")}}
        call = tool_call("find_book", text="Emma")
        result, hint = await asyncio.to_thread(hint_after, call, "historian", agents=agents)
    assert "heard Emma" in result
    assert hint.startswith("do not repeat")


@pytest.mark.parametrize(
    ("name", "answer", "told"), [("order", "ordered", "do not repeat"), ("count", "seven", "try again")]
)
def test_an_mcp_tool_counts_as_an_act_unless_it_only_reads(name, answer, told, tmp_path):
    (script := tmp_path / "shop.py").write_text(SERVER)
    tools = {
        "shop": {
            "command": ["python", str(script)],
            "allow": [name],
            **({"safe": [name]} if name == "count" else {}),
        }
    }
    result, hint = hint_after(tool_call(name), "tools.shop", tools=tools)
    assert answer in result
    assert hint.startswith(told)
