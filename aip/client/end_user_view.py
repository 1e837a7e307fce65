"""Hides the errors of turns and tools from end users, since they show the operator's code, addresses and budgets."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar, cast

Shown = TypeVar("Shown", bound=Mapping[str, Any])

# The beginnings of the results of failed tools: AIP's, LangGraph's, and those of the Agents SDK.
_FAILED = ("error: ", "Error: ", "Error executing tool", "An error occurred while running the tool")


def for_end_user(value: Shown) -> Shown:
    """Return a conversation, a turn or an event in which each error has its code and a general text."""
    if "turns" in value:
        return cast(Shown, {**value, "turns": [for_end_user(turn) for turn in value["turns"]]})
    if "events" in value:
        value = cast(Shown, {**value, "events": [for_end_user(event) for event in value["events"]]})
    if value.get("result", "").startswith(_FAILED):
        return cast(Shown, {**value, "result": "error: the tool failed"})
    if not (error := value.get("error")):
        return value
    said = (
        "the agent may not answer now"
        if error["code"].startswith("refused")
        else "the agent could not answer"
    )
    if (budget := str((error.get("details") or {}).get("budget"))).startswith("per_person."):
        said = f"your budget for {'this month' if 'per_month' in budget else 'today'} is used up"
    return cast(
        Shown, {**value, "error": {**error, "message": said, "hint": "try again later", "details": {}}}
    )
