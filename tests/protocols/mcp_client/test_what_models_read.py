"""A model gets an MCP server's current tools, and all of each result."""

import json
from contextlib import asynccontextmanager

import pytest
from mcp_types import CallToolResult
from test_tool_server_web import listening
from test_tool_sessions import Restarted

import aip
from aip.protocols.mcp.tool_server import ToolServer
from aip.protocols.mcp.untrusted import Tool, ToolFailed, ToolSchema, plain_result
from aip.redaction import Redaction
from aip.testing import ScriptedModel, configured, platform, tool_call


def text(words):
    return {"type": "text", "text": words}


def takes(*names, **more):
    return {"type": "object", "properties": {name: {} for name in names}, **more}


class Echo(Restarted):
    """Answers with `result`, or else with the call's name and arguments."""

    def __init__(self, schemas, result=None):
        super().__init__()
        self.schemas, self.result = schemas, result

    async def answer(self, request):
        match request:
            case {"method": "tools/list"}:
                result = {
                    "tools": [{"name": name, "inputSchema": schema} for name, schema in self.schemas.items()]
                }
            case {"method": "tools/call", "params": call}:
                result = self.result or {"content": [text(f"{call['name']} {call.get('arguments')}")]}
            case _:
                return await super().answer(request)
        return json.dumps({"jsonrpc": "2.0", "id": request["id"], "result": result}).encode()


class Host(aip.LLMAgent):
    model = "writer"
    tools = ("tools.x",)


@asynccontextmanager
async def hosted(app, *script):
    model = ScriptedModel("writer", *script)
    async with listening(app) as url:
        server = configured(ToolServer, "tools.x", {"name": "x", "url": url, "protocol": "2025-11-25"})
        async with platform(Host, model, server, untrusted="allow") as p:

            async def ask():
                await p.call("host/a", "ask", prompt="go")
                return model.requests[-1]

            yield ask


async def read(app, *calls):
    async with hosted(app, *calls, "done") as ask:
        return [message["content"] for message in (await ask())["messages"] if message["role"] == "tool"]


@pytest.mark.parametrize("forgets_sessions", [False, True])
async def test_the_next_ask_has_tools_that_have_changed_without_notice(forgets_sessions, monkeypatch):
    monkeypatch.setattr("aip.protocols.mcp.connection.REFRESH_S", -1)
    monkeypatch.setattr("aip.protocols.mcp.connection.LIST_S_MAX", 30)
    app = Echo({"count": takes("duration")})
    async with hosted(app, "a", "b") as ask:
        await ask()
        app.schemas = {"count": takes("lookback"), "mute": takes()}
        if forgets_sessions:
            app.sessions.clear()
        assert [tool["function"]["parameters"] for tool in (await ask())["tools"]] == [*app.schemas.values()]


async def test_a_model_reads_the_text_beside_structured_content():
    result = {
        "content": [text("Only the first page."), text('{"rows": 2}')],
        "structuredContent": {"rows": 2},
    }
    (found,) = await read(Echo({"query": takes()}, result), tool_call("query"))
    assert json.loads(found) == {"rows": 2, "_content": [text("Only the first page.")]}


def plain(**result):
    tool = Tool("t", "t", "", ToolSchema({}), None)
    return plain_result(tool, "x", CallToolResult.model_validate(result), 2**20, Redaction(['pa"ss']), True)


def test_the_sdks_copies_of_structured_content_are_not_repeated():
    value = {"result": ["a", {"b": 1}]}
    assert plain(content=[text("a"), text('{\n "b": 1\n}')], structuredContent=value) == value


def test_an_error_has_all_its_parts_and_no_secret():
    content = [
        {"type": "resource", "resource": {"uri": "log:1", "text": "line 7"}},
        {"type": "image", "mimeType": "image/png", "data": "AAAA"},
    ]
    with pytest.raises(ToolFailed) as caught:
        plain(content=content, structuredContent={"key": 'pa"ss'}, isError=True)
    assert caught.value.message == 'x.t: line 7\n[not shown: image image/png]\n{"key": "[secret]"}'


async def test_parameters_may_have_the_names_of_aips_own():
    """After agno-agi/agno 6760."""
    sent = dict.fromkeys(("team", "agent", "ctx", "self", "timeout_s", "capability", "idempotency_key"), "a")
    assert await read(Echo({"save": takes(*sent)}), tool_call("save", **sent)) == [f"save {sent}"]


async def test_a_model_is_told_of_an_argument_that_the_server_may_ignore():
    """After erikdarlingdata/PerformanceMonitor 3870."""
    app = Echo({"log": takes("hours_back"), "open": takes("a", additionalProperties=True)})
    misspelt, free = await read(app, tool_call("log", hours=1), tool_call("open", b=1))
    assert "hours_back" in misspelt
    assert free == "open {'b': 1}"


async def test_a_tool_without_parameters_has_its_result():
    """After openclaw/openclaw 141563."""
    assert await read(Echo({"today": takes(additionalProperties=False)}), tool_call("today")) == ["today {}"]


async def test_an_empty_list_is_no_error():
    """After openai/openai-agents-python 1035."""
    app = Echo({"find": takes()}, {"content": [], "structuredContent": {"result": []}})
    assert await read(app, tool_call("find")) == ['{"result":[]}']


async def test_two_tools_whose_names_become_one_can_both_be_called():
    """After openai/openai-agents-js 1934."""

    def call_all(request):
        return [tool_call(tool["function"]["name"]) for tool in request["tools"]]

    app = Echo(dict.fromkeys(("get-a", "get.a", "get_a"), takes()))
    assert await read(app, call_all) == ["get-a {}", "get.a {}", "get_a {}"]


async def test_a_model_reads_the_file_beside_a_status_line():
    """After google/adk-go 1391."""
    file = {"type": "resource", "resource": {"uri": "repo://a.py", "text": "print(7)"}}
    (found,) = await read(Echo({"get": takes()}, {"content": [text("downloaded"), file]}), tool_call("get"))
    assert "downloaded" in found
    assert "print(7)" in found


async def test_a_model_reads_a_link_beside_structured_content():
    """After agno-agi/agno 10009."""
    link = {"type": "resource_link", "name": "q3", "uri": "reports://q3", "description": "Revenue by month"}
    result = {"content": [text("Found:"), link], "structuredContent": {"count": 1}}
    (found,) = await read(Echo({"find": takes()}, result), tool_call("find"))
    assert "reports://q3" in found
    assert "Revenue by month" in found


async def test_a_cursor_that_does_not_advance_ends_the_list():
    """After DeusData/codebase-memory-mcp 1247."""

    class Stuck(Echo):
        async def answer(self, request):
            body = await super().answer(request)
            if request["method"] != "tools/list":
                return body
            return body.replace(b'"tools"', b'"nextCursor": "1", "tools"')

    async with hosted(Stuck({"count": takes()}), "done") as ask:
        assert [tool["function"]["name"] for tool in (await ask())["tools"]] == ["count"]
