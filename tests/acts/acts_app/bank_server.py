"""An MCP server with one paying tool for each cell. It serves the socket whose descriptor is its argument."""

import socket
import sys

import httpx2
import uvicorn
from mcp.server.mcpserver import MCPServer
from mcp.server.mcpserver.exceptions import ToolError
from outside_client import CELLS, post
from starlette.responses import Response

LOST, BUSY = "the answer is lost", "the bank is busy"
server = MCPServer("bank", log_level="ERROR")


async def pay(name: str, usd: int) -> str:
    """Pay an invoice."""
    try:
        status, text = await post("pay", name=name, usd=usd)
    except httpx2.TransportError:
        return LOST
    if status != 200:
        raise ToolError(text)
    return text


async def pay_order(name: str, usd: int, order: str) -> str:
    """Pay an order."""
    return await pay(name, usd)


for cell in (*CELLS["listed_mcp"], *CELLS["unlisted_mcp"]):
    server.tool(cell, structured_output=False)(pay_order if "_once_" in cell else pay)
app = server.streamable_http_app()


async def behind_proxy(scope: dict, receive, send) -> None:
    """Answer with 504 in place of a lost answer, and with 429 for a busy bank, as a proxy in front of the server would."""
    if scope.get("method") != "POST":
        return await app(scope, receive, send)
    sent = []

    async def keep(message: dict) -> None:
        sent.append(message)

    await app(scope, receive, keep)
    for fault, status in (LOST, 504), (BUSY, 429):
        if any(fault.encode() in message.get("body", b"") for message in sent):
            return await Response(status_code=status)(scope, receive, send)
    for message in sent:
        await send(message)
    return None


config = uvicorn.Config(behind_proxy, log_level="error")
uvicorn.Server(config).run([socket.socket(fileno=int(sys.argv[1]))])
