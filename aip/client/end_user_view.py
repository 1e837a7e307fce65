"""Words the errors of turns and tools for end users. The real errors reveal the operator's code, addresses and budgets.

The first row that fits an error gives its hint:

    the turn                                   the end user is told
    waits for an effect in doubt               that it is being checked
    has not ended                              that it continues by itself
    has ended, and may have acted              not to repeat the request
    has a retryable error, a kill order,       to try again later
      or a spent budget that renews
    has any other error                        that the same request will not help

The broker marks the error of a turn that may have acted (`aip/messaging/chat_views.py`).
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, TypeVar, cast

from ..errors import MAY_HAVE_ACTED, ApprovalDenied, BudgetExceeded, Cancelled, EffectInDoubt, Killed
from ..results.chat import FAILED_TOOL

Shown = TypeVar("Shown", bound=Mapping[str, Any])

_OPEN = ("accepted", "working", "asking", "held", "scheduled")
_MESSAGES = {ApprovalDenied.code: "the request was not approved", Cancelled.code: "the answer was stopped"}
_WAIT = "do not repeat the request: the answer will appear in this conversation"


def for_end_user(value: Shown) -> Shown:
    """Return a copy of a conversation, turn or event in which each error keeps its code but has a generic message."""
    if "turns" in value:
        return cast(Shown, {**value, "turns": [for_end_user(turn) for turn in value["turns"]]})
    if "events" in value:
        value = cast(Shown, {**value, "events": [for_end_user(event) for event in value["events"]]})
    if "decisions" in value:  # The ids of staff are not for customers.
        value = cast(Shown, {**value, "decisions": [{**verdict, "by": ""} for verdict in value["decisions"]]})
    if value.get("result", "").startswith(FAILED_TOOL):
        return cast(Shown, {**value, "result": "error: the tool failed"})
    if value.get("result", "").startswith(
        "refused: "
    ):  # The reason may name staff, rules or another person's request.
        return cast(Shown, {**value, "result": "refused: this was not carried out"})
    if not (error := value.get("error")):
        return value
    # The events `retry` and `doubt` have no state, and belong to a turn that has not ended.
    words = _words(error, is_open=value.get("state", "held") in _OPEN)
    return cast(Shown, {**value, "error": {**error, **words, "details": {}}})


def _words(error: Mapping[str, Any], *, is_open: bool) -> dict[str, Any]:
    code, details = error["code"], error.get("details") or {}
    if is_open and code == EffectInDoubt.code:
        message = "your request is being checked, since it may already have been carried out"
        return {"message": message, "hint": _WAIT, "retryable": False}
    if is_open:
        return {"message": "the agent has not answered yet", "hint": _WAIT, "retryable": False}
    if details.get(MAY_HAVE_ACTED) or code == EffectInDoubt.code:
        return {
            "message": "the agent could not finish, and your request may have been carried out in full or in part",
            "hint": "do not repeat the request before you have checked what was done",
            "retryable": False,
        }
    message = (
        _MESSAGES.get(code)
        or f"the agent {'may not answer now' if code.startswith('refused') else 'could not answer'}"
    )
    if (budget := str(details.get("budget"))).startswith("per_person."):
        message = f"your budget for {'this month' if 'per_month' in budget else 'today'} is used up"
    if error["retryable"] or code == Killed.code or (code == BudgetExceeded.code and _renews(details)):
        return {"message": message, "hint": "try again later"}
    return {
        "message": message,
        "hint": "" if code == Cancelled.code else "repeating the same request will not help",
    }


def _renews(details: Mapping[str, Any]) -> bool:
    """Return whether a spent budget has a next period, in which the refused call fits."""
    wanted, limit = details.get("wanted"), details.get("limit")
    is_too_large = isinstance(wanted, int) and isinstance(limit, int) and wanted > limit
    return bool(details.get("renews_at_s")) and not is_too_large
