"""A model for `scripted` that calls `order`, `ticket` and `refund` and then answers, and never in the same words twice."""

from __future__ import annotations

import itertools
from typing import Any

from scripted_server import Say

TOOLS = ("order", "ticket", "refund")
MODEL_CALLS = len(TOOLS) + 1

_wordings = itertools.count()


def step_of(request: dict[str, Any]) -> int:
    """The number of tool results that a request has."""
    return sum(message["role"] == "tool" for message in request["messages"])


def rewording(request: dict[str, Any]) -> Say:
    step, wording = step_of(request), f"wording {next(_wordings)}"
    if step == len(TOOLS):
        return Say(f"{wording}: {request['messages'][-1]['content']}")
    return Say(calls=((TOOLS[step], {"why": wording}),))
