"""Tool servers over HTTP that were restarted: the session is opened anew, and nothing is left in doubt that was not done."""

from __future__ import annotations

import asyncio
import json
from typing import Any

import pytest
from served import Served, served
from test_tool_server_web import listening, refused

from aip.errors import EffectInDoubt
from aip.protocols.mcp.connection import ToolServerLost

ERROR = {"jsonrpc": "2.0", "id": None}
SDK = {**ERROR, "error": {"code": -32001, "message": "Session not found"}}
EXAMPLE = {**ERROR, "error": {"code": -32000, "message": "Bad Request: No valid session ID provided"}}


class Restarted:
    """An MCP server with sessions in memory, as one process after another."""

    def __init__(self, status: int = 404, refusal: bytes = b"") -> None:
        self.status, self.refusal = status, refusal
        self.sessions: set[str] = set()
        self.opened = 0
        self.done: list[str] = []
        self.started, self.go_on = asyncio.Event(), asyncio.Event()
        self.forgets = False

    async def __call__(self, scope: Any, receive: Any, send: Any) -> None:
        if scope["type"] != "http":
            return
        body = b""
        while (part := await receive())["type"] == "http.request":
            body += part.get("body", b"")
            if not part.get("more_body"):
                break
        session = dict(scope["headers"]).get(b"mcp-session-id", b"").decode()
        request = json.loads(body or b"{}")
        headers = {"content-type": "application/json"}
        if scope["method"] != "POST":
            status, content = 405, b""
        elif request["method"] == "initialize":
            self.opened += 1
            headers["mcp-session-id"] = f"s{self.opened}"
            self.sessions.add(f"s{self.opened}")
            status, content = 200, await self.answer(request)
        elif session not in self.sessions:
            status, content = self.status, self.refusal
        else:
            status, content = (200 if "id" in request else 202), await self.answer(request)
        raw = [(key.encode(), value.encode()) for key, value in headers.items()]
        await send({"type": "http.response.start", "status": status, "headers": raw})
        await send({"type": "http.response.body", "body": content})

    async def answer(self, request: dict[str, Any]) -> bytes:
        result: dict[str, Any] = {}
        match request["method"]:
            case "initialize":
                info = {"name": "restarted", "version": "1"}
                result = {"protocolVersion": "2025-11-25", "capabilities": {"tools": {}}, "serverInfo": info}
            case "tools/list":
                result = {"tools": [{"name": name, "inputSchema": {}} for name in ("greet", "wait")]}
                if self.forgets:
                    self.sessions.clear()
            case "tools/call":
                name = request["params"]["name"]
                if name == "wait":
                    self.started.set()
                    await self.go_on.wait()
                self.done.append(name)
                result = {"content": [{"type": "text", "text": name}]}
        return json.dumps({"jsonrpc": "2.0", "id": request.get("id"), "result": result}).encode()


async def greet(x: Served, key: str) -> Any:
    return await x.platform.call("tools.x/any", "greet", fields={"idempotency_key": key})


@pytest.mark.parametrize(
    ("status", "refusal"),
    [
        (404, b""),  # The specification, "Session Management".
        (404, json.dumps(SDK).encode()),  # The TypeScript SDK; its code is the Python SDK's for a timeout.
        (
            400,
            json.dumps(EXAMPLE).encode(),
        ),  # The TypeScript SDK's examples, and all that was made from them.
        (401, b"Unauthorized: Session not found"),  # The Rust SDK, issue 559.
    ],
)
async def test_a_server_that_forgot_the_session_is_asked_again_in_a_new_one(
    status: int, refusal: bytes
) -> None:
    app = Restarted(status, refusal)
    async with listening(app) as url, served(url=url, effects=["greet"]) as x:
        assert await greet(x, "a") == "greet"
        for key in "bcdefghi":  # More often than a server may die in a minute.
            app.sessions.clear()
            assert await greet(x, key) == "greet"
    assert app.done == ["greet"] * 9
    assert app.opened == 9


async def test_rejected_session_leaves_no_effect_in_doubt() -> None:
    app = Restarted()
    app.forgets = True
    async with listening(app) as url, served(url=url, protocol="2025-11-25", effects=["greet"]) as x:
        for _ in range(2):  # Under the same key: what is in doubt would not be tried again.
            error = await refused(greet(x, "a"))
            assert isinstance(error, ToolServerLost)
            assert not isinstance(error, EffectInDoubt)
        app.forgets = False
        assert await greet(x, "a") == "greet"
    assert app.done == ["greet"]


async def test_calls_under_way_are_not_lost_with_a_session_that_was_forgotten() -> None:
    app = Restarted()
    async with listening(app) as url, served(url=url, protocol="2025-11-25") as x:
        waiting = asyncio.create_task(x.call("wait"))
        await app.started.wait()
        app.sessions.clear()
        assert await x.call("greet") == "greet"
        app.go_on.set()
        assert await waiting == "wait"


async def test_another_error_with_the_same_status_is_the_tools_own() -> None:
    words = {"jsonrpc": "2.0", "id": 1, "error": {"code": -32602, "message": "no such colour"}}
    app = Restarted(400, json.dumps(words).encode())
    async with listening(app) as url, served(url=url, protocol="2025-11-25") as x:
        await x.call("greet")
        app.sessions.clear()
        assert "no such colour" in (await refused(x.call("greet"))).message
    assert app.opened == 1
