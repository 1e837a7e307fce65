"""Lets an MCP client get the outcome of a tool call that waits for an approval, or sleeps. Does no I/O.

The work continues as a durable message, while the MCP call returns an error. The error's text gives the message's idempotency
key to the client's model. To get the outcome, the model repeats the call with that key in the argument `wait_for_call`. An
argument is used because MCP has no field for idempotency keys.

The same argument continues work that a passing error may have left half done.

Every tool accepts `wait_for_call`, since a policy can require approval for any call. A tool's schema lists the argument only if
the capability is durable or declares that it needs approval.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from ...errors import AIPError, ApprovalNeeded, EffectInDoubt, InvalidPayload, Sleeping

ARGUMENT = "wait_for_call"
KEY_CHARS_MAX = 1_000  # The maximum length of an idempotency key, the same as in the `/v1` API.
_ARGUMENT_SCHEMA = {
    "type": "string",
    "description": "Leave this out for a new call. For the outcome of a call that waits: the value that it gave.",
}


def with_argument(takes: dict[str, Any], said: Mapping[str, Any]) -> dict[str, Any]:
    """Return the input schema `takes`, with `wait_for_call` added if the capability is durable or needs approval.

    `said` is the capability's entry in its agent's manifest.
    """
    properties = takes.get("properties", {})
    if ARGUMENT in properties or not (said.get("durable") or said.get("approval")):
        return takes
    return {**takes, "properties": {**properties, ARGUMENT: _ARGUMENT_SCHEMA}}


def split(arguments: Mapping[str, Any], takes: Mapping[str, Any]) -> tuple[Mapping[str, Any], str]:
    """Separate the agent's own arguments from the key in `wait_for_call`. Raise `InvalidPayload` for an invalid key."""
    if ARGUMENT not in arguments or ARGUMENT in takes.get("properties", {}):
        return arguments, ""
    key = arguments[ARGUMENT] or ""
    if not isinstance(key, str) or len(key) > KEY_CHARS_MAX:
        raise InvalidPayload(f"{ARGUMENT} is not a valid idempotency key", hint="leave it out for a new call")
    return {name: value for name, value in arguments.items() if name != ARGUMENT}, key


def still_waiting(error: AIPError) -> str:
    """Return instructions for fetching a call's outcome later, if `error` means that the call is paused. Otherwise return ""."""
    id, key = error.details.get("message_id"), error.details.get("idempotency_key")
    if not isinstance(error, ApprovalNeeded | Sleeping | EffectInDoubt) or not id or not key:
        return ""
    return (
        f"no result yet: {error.message}\n"
        f"hint: {error.hint}. For the outcome, call this tool again later with the same arguments and "
        f'"{ARGUMENT}": "{key}". A call without {ARGUMENT} does the work a second time.'
    )


def how_to_continue(error: AIPError) -> str:
    """Return a line of instructions if `error` may have left work half done, and a retry can help. Otherwise return ""."""
    if (
        not error.retryable
        or "message_id" in error.details
        or not (key := error.details.get("idempotency_key"))
    ):
        return ""
    return (
        f'\nTo continue this work, call this tool again with the same arguments and "{ARGUMENT}": "{key}". '
        f"A call without {ARGUMENT} may do a part of the work a second time."
    )
