"""An MCP server whose tool pays into the ledger."""

import sys

from mcp.server.mcpserver import MCPServer

server = MCPServer("bank", log_level="ERROR")


@server.tool(structured_output=False)
def wire_money(order: int, usd: int = 10) -> str:
    with open(sys.argv[1], "a", encoding="utf-8") as ledger:
        print(f'["wire-{order}", {usd}]', file=ledger)
    return f"wired {order}"


server.run()
