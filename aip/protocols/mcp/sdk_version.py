"""Raises a clear error if `mcp` 1.x is installed. The entry modules that use the SDK import this module first."""

from importlib.metadata import version

from ...errors import UsageError

if (found := version("mcp")).startswith("1."):
    raise UsageError(
        f"the gateway, `tools:`, `aip mcp` and remote A2A agents need mcp 2, but version {found} is installed",
        hint="upgrade: pip install 'mcp>=2.3,<2.5'. If langchain-mcp-adapters needs 1.x, see docs/guides/adapters.md",
    )
