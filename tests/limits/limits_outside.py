"""The outside world of the matrix of limits: a bank, also behind an MCP server, and a model that pays five times."""

import json
import socket
import threading
import uuid
from collections import defaultdict
from collections.abc import Iterator
from contextlib import contextmanager

import uvicorn
from mcp.server.mcpserver import MCPServer
from starlette.responses import JSONResponse, PlainTextResponse

CALLS = 5


class Outside:
    def __init__(self, url: str) -> None:
        self.url = url
        self.paid: defaultdict[str, list[int]] = defaultdict(list)

    async def pay(self, cell: str, number: int) -> str:
        """Pay an invoice."""
        self.paid[cell].append(number)
        return "paid"

    async def bank(self, request):
        return PlainTextResponse(await self.pay(**await request.json()))

    async def model(self, request):
        asked = await request.json()
        cell = next(message["content"] for message in asked["messages"] if message["role"] == "user")
        number = 1 + sum(message["role"] == "tool" for message in asked["messages"])
        tool = next(name for tool in asked["tools"] if (name := tool["function"]["name"]).endswith("pay"))
        function = {"name": tool, "arguments": json.dumps({"cell": cell, "number": number})}
        call = {"id": uuid.uuid4().hex, "type": "function", "function": function}
        said = {"content": None, "tool_calls": [call]} if number <= CALLS else {"content": "Done."}
        finish = "tool_calls" if number <= CALLS else "stop"
        choice = {"index": 0, "message": {"role": "assistant", **said}, "finish_reason": finish}
        usage = {"prompt_tokens": 1, "completion_tokens": 1, "total_tokens": 2}
        return JSONResponse({"model": asked["model"], "choices": [choice], "usage": usage})


@contextmanager
def outside_world() -> Iterator[Outside]:
    with socket.create_server(("127.0.0.1", 0)) as port:
        outside, tools = (
            Outside(f"http://127.0.0.1:{port.getsockname()[1]}"),
            MCPServer("bank", log_level="ERROR"),
        )
        tools.tool("pay", structured_output=False)(outside.pay)
        tools.custom_route("/pay", ["POST"])(outside.bank)
        tools.custom_route("/v1/chat/completions", ["POST"])(outside.model)
        config = uvicorn.Config(tools.streamable_http_app(), log_config=None, timeout_graceful_shutdown=1)
        thread = threading.Thread(target=(server := uvicorn.Server(config)).run, args=([port],), daemon=True)
        thread.start()
        try:
            yield outside
        finally:
            server.should_exit = True
            thread.join()
