"""An MCP server whose tool fails, and quotes its key."""

import os
import sys

from mcp.server.mcpserver import MCPServer
from mcp.server.mcpserver.exceptions import ToolError

server = MCPServer("courier", log_level="CRITICAL")


@server.tool(structured_output=False)
def track(text: str) -> str:
    print("signing in with", os.environ["COURIER_KEY"], file=sys.stderr, flush=True)
    raise ToolError(f"the key {os.environ['COURIER_KEY']} may not track {text}")


server.run()
