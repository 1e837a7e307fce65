"""The post office, an MCP server on stdio. Both tools write to the ledger, but the plan lists only `frank` as an effect."""

from mcp.server import MCPServer
from shop_ledger import book

server = MCPServer("post", log_level="WARNING")


@server.tool()
def frank(what: str) -> str:
    """Buy a stamp."""
    return book(what)


@server.tool()
def track(what: str) -> str:
    """Look for a parcel."""
    return book(what)


if __name__ == "__main__":
    server.run()
