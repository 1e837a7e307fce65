"""Explains to a protocol's client why a message waits for an approval or a time. Does no I/O.

`message` is always a dict from `aip.messaging.views`.
"""

from __future__ import annotations

from collections.abc import Mapping
from datetime import UTC, datetime
from typing import Any

from ..runtime.waits import how_to_resolve

Json = Mapping[str, Any]

# The maximum sleep that a blocking request waits for. Many clients time out after a minute.
SLEEP_WAITED_S_MAX = 30.0


def reason_of(message: Json) -> str:
    """Explain why a message waits and what will end the wait. Return "" unless its state is `held` or `scheduled`."""
    if message["state"] == "scheduled":
        return f"The work sleeps until {_moment(message['due_at'])}, and then continues by itself."
    if message["state"] != "held":
        return ""
    return "\n\n".join(_reason(message, wait) for wait in message.get("waits") or [message["approval"]])


def _reason(message: Json, asked: Json) -> str:
    if asked.get("kind") == "question":
        return "\n".join(f"The agent asks: {question.get('text', '')}" for question in asked["questions"])
    if asked.get("kind") == "restored":
        return f"{asked['question']}\nThe work continues if an operator releases it."
    if asked.get("kind") == "doubt":
        return f"{asked['question']}\nThe work continues after an operator's `{how_to_resolve(asked['approval'])}`."
    return (
        f"The work waits for the approval of {' or '.join(asked['approvers'])} until {_moment(asked['expires_at'])}, "
        f"and then continues by itself. An approver decides with `aip approve {message['message']}/{asked['approval']}`.\n"
        f"{asked['question']}"
    )


def sleeps_long(message: Json) -> bool:
    """Return whether a message sleeps so long that a blocking request should return it unfinished."""
    return bool(
        message["state"] == "scheduled" and message["due_at"] - message["changed_at"] > SLEEP_WAITED_S_MAX
    )


def _moment(at_s: float) -> str:
    return datetime.fromtimestamp(at_s, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
