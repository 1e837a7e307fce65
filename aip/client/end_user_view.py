"""Hides turn and tool errors from end users, because the errors reveal the operator's code, addresses and budgets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar, cast

Shown = TypeVar("Shown", bound=Mapping[str, Any])

# The prefixes that mark a failed tool's result in AIP, LangGraph and the Agents SDK.
_FAILED = ("error: ", "Error: ", "Error executing tool", "An error occurred while running the tool")


def for_end_user(value: Shown) -> Shown:
    """Return a copy of a conversation, turn or event in which each error keeps its code but has a generic message."""
    if "turns" in value:
        return cast(Shown, {**value, "turns": [for_end_user(turn) for turn in value["turns"]]})
    if "events" in value:
        value = cast(Shown, {**value, "events": [for_end_user(event) for event in value["events"]]})
    if value.get("result", "").startswith(_FAILED):
        return cast(Shown, {**value, "result": "error: the tool failed"})
    if not (error := value.get("error")):
        return value
    message = (
        "the agent may not answer now"
        if error["code"].startswith("refused")
        else "the agent could not answer"
    )
    if (budget := str((error.get("details") or {}).get("budget"))).startswith("per_person."):
        message = f"your budget for {'this month' if 'per_month' in budget else 'today'} is used up"
    return cast(
        Shown, {**value, "error": {**error, "message": message, "hint": "try again later", "details": {}}}
    )
