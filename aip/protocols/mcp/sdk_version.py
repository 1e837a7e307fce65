"""Raises a clear error if `mcp` 1.x is installed. The entry modules that use the SDK import this module first."""

from importlib.metadata import version

from ...errors import UsageError

if (found := version("mcp")).startswith("1."):
    raise UsageError(
        f"the gateway, `tools:`, `aip mcp` and remote A2A agents need mcp 2, and {found} is installed",
        hint="pip install 'mcp>=2.3,<3'; docs/guides/adapters.md says what replaces langchain-mcp-adapters, which needs 1.x",
    )
