"""Calls of tools whose work waits for an approval, or sleeps. Pure.

The work goes on as a message of the broker, and the call ends with an error that the client's model reads. MCP has no
idempotency key, so the model gets the outcome by repeating the call with the key as the argument `wait_for_call`. Every tool
takes that, since a policy can hold any call; the schema names it for capabilities that are durable or have an approval.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...errors import AIPError, ApprovalNeeded, EffectInDoubt, InvalidPayload, Sleeping

ARGUMENT = "wait_for_call"
KEY_CHARS_MAX = 1_000  # As at `/v1`.
_ARGUMENT_SCHEMA = {
    "type": "string",
    "description": "Leave this out for a new call. For the outcome of a call that waits: the value that it gave.",
}


def with_argument(takes: dict[str, Any], said: Mapping[str, Any]) -> dict[str, Any]:
    """The input schema of a capability's tool."""
    properties = takes.get("properties", {})
    if ARGUMENT in properties or not (said.get("durable") or said.get("approval")):
        return takes
    return {**takes, "properties": {**properties, ARGUMENT: _ARGUMENT_SCHEMA}}


def split(arguments: Mapping[str, Any], takes: Mapping[str, Any]) -> tuple[Mapping[str, Any], str]:
    """The agent's own arguments, and the idempotency key of the call that is repeated. Raises `InvalidPayload`."""
    if ARGUMENT not in arguments or ARGUMENT in takes.get("properties", {}):
        return arguments, ""
    key = arguments[ARGUMENT] or ""
    if not isinstance(key, str) or len(key) > KEY_CHARS_MAX:
        raise InvalidPayload(f"{ARGUMENT} is no key of a call", hint="leave it out for a new call")
    return {name: value for name, value in arguments.items() if name != ARGUMENT}, key


def still_waiting(error: AIPError) -> str:
    """The text for the client if this error says that the work goes on, else ""."""
    id, key = error.details.get("message_id"), error.details.get("idempotency_key")
    if not isinstance(error, ApprovalNeeded | Sleeping | EffectInDoubt) or not id or not key:
        return ""
    return (
        f"no result yet: {error.message}\n"
        f"hint: {error.hint}. For the outcome, call this tool again later with the same arguments and "
        f'"{ARGUMENT}": "{key}". A call without {ARGUMENT} does the work a second time.'
    )
