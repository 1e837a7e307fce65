"""Lets an MCP client choose one agent of a type, with a tool's argument `agent_key`. Does no I/O.

The key is the one that a person writes in `TYPE/KEY`. A key that AIP has made is refused, since it names an agent of a run or
of a person's conversation. The gateway also refuses an agent that `belongs_to` another person (`gateway/mounts/mcp.py`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...base.ids import WELL_KNOWN, base_type, is_standing
from ...errors import InvalidPayload
from ...runtime.guard.conversations import conversation_owner
from .listing import Manifest, address

ARGUMENT = "agent_key"
_ARGUMENT_SCHEMA = {
    "type": "string",
    "description": "Which agent of this type, such as an order's number. Leave this out unless you were given one.",
}


def has_argument(agent: str, manifest: Manifest, takes: Mapping[str, Any]) -> bool:
    """Return whether a tool has `agent_key`. A capability's own parameter of that name comes first."""
    is_of_aip = "published" in manifest or base_type(agent) in WELL_KNOWN
    return not (is_of_aip or "/" in agent or ARGUMENT in takes.get("properties", {}))


def with_argument(takes: Mapping[str, Any]) -> dict[str, Any]:
    return {**takes, "properties": {**takes.get("properties", {}), ARGUMENT: _ARGUMENT_SCHEMA}}


def split(agent: str, arguments: Mapping[str, Any]) -> tuple[str, dict[str, Any]]:
    """Return the address that `agent_key` chooses, and the other arguments. Raises `InvalidPayload`."""
    others = dict(arguments)
    if (key := others.pop(ARGUMENT, None)) in (None, ""):
        return address(agent), others
    chosen = f"{agent}/{key}"
    if type(key) not in (str, int) or not is_standing(chosen) or conversation_owner(chosen):
        raise InvalidPayload(
            f"{ARGUMENT} must be a text that the application uses as a key, and none that AIP has made",
            hint="leave it out to reach your own agent",
        )
    return chosen, others
