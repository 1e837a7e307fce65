"""Autocompletes an argument that an MCP client's user is typing, from the choices in the capability's schema. Does no I/O."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mcp_types import Completion

from ...base.formats.json_schema import resolved

VALUES_MAX = 100  # The maximum number of completions that MCP allows in one response.
LEVELS_MAX = 4  # The maximum nesting of `anyOf` and `oneOf` to follow, since types can be recursive.


def completion(takes: Mapping[str, Any], argument: str, typed: str) -> Completion:
    """Return the argument's allowed values that begin with `typed`. `takes` is the schema of all arguments."""
    properties = takes.get("properties")
    schema = properties.get(argument) if isinstance(properties, Mapping) else None
    matches = [value for value in _choices(schema, takes) if value.lower().startswith(typed.lower())]
    return Completion(values=matches[:VALUES_MAX], total=len(matches), has_more=len(matches) > VALUES_MAX)


def _choices(schema: Any, root: Any, levels: int = LEVELS_MAX) -> list[str]:
    node = resolved(schema, root)
    if not levels or not isinstance(node, Mapping):
        return []
    if node.get("type") == "boolean":
        return ["true", "false"]
    listed = node.get("enum") or ([node["const"]] if "const" in node else [])
    branches = [*(node.get("anyOf") or ()), *(node.get("oneOf") or ())]
    direct = [str(value) for value in listed if value is not None]
    return [*direct, *(value for branch in branches for value in _choices(branch, root, levels - 1))]
