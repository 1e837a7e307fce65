"""An MCP server with one paying tool for each cell. It serves the socket whose descriptor is its argument."""

import socket
import sys

import uvicorn
from mcp.server.mcpserver import MCPServer
from mcp.server.mcpserver.exceptions import ToolError
from outside_client import CELLS, post

server = MCPServer("bank", log_level="ERROR")


async def pay(name: str, usd: int) -> str:
    """Pay an invoice."""
    status, text = await post("pay", name=name, usd=usd)
    if status != 200:
        raise ToolError(text)
    return text


for cell in (*CELLS["listed_mcp"], *CELLS["unlisted_mcp"]):
    server.tool(cell, structured_output=False)(pay)
config = uvicorn.Config(server.streamable_http_app(), log_level="error")
uvicorn.Server(config).run([socket.socket(fileno=int(sys.argv[1]))])
