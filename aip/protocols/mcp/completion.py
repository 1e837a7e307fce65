"""Completions of arguments that an MCP client's user types: the choices in the schema of the agent's capability. Pure."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mcp_types import Completion

from ...base.formats.json_schema import resolved

VALUES_MAX = 100  # The protocol's limit.
LEVELS_MAX = 4  # Of alternatives in alternatives. Recursive types lead back to themselves.


def completion(takes: Mapping[str, Any], argument: str, typed: str) -> Completion:
    """The values of an argument that begin with what was typed. `takes` is the schema of all arguments."""
    properties = takes.get("properties")
    schema = properties.get(argument) if isinstance(properties, Mapping) else None
    found = [value for value in _choices(schema, takes) if value.lower().startswith(typed.lower())]
    return Completion(values=found[:VALUES_MAX], total=len(found), has_more=len(found) > VALUES_MAX)


def _choices(schema: Any, root: Any, levels: int = LEVELS_MAX) -> list[str]:
    found = resolved(schema, root)
    if not levels or not isinstance(found, Mapping):
        return []
    if found.get("type") == "boolean":
        return ["true", "false"]
    listed = found.get("enum") or ([found["const"]] if "const" in found else [])
    branches = [*(found.get("anyOf") or ()), *(found.get("oneOf") or ())]
    own = [str(one) for one in listed if one is not None]
    return [*own, *(value for one in branches for value in _choices(one, root, levels - 1))]
