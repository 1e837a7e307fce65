"""Prepares an ask whose model has the tools of a workspace (`aip/compute/workspace`). `LLMAgent` and the adapters use it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from ...agent import Context
from ...base.ids import WORKSPACE
from ...file import links_in
from .chat_history import Exchange, History
from .model_tools import Tool


def _names(tools: Mapping[str, Tool]) -> set[str]:
    return {name for name, tool in tools.items() if tool.agent == WORKSPACE}


async def attach(
    ctx: Context, tools: Mapping[str, Tool], prompt: str, history: History | None = None
) -> list[str]:
    """Copy the files linked in this and earlier prompts to the workspace, newest first. Return a sentence per missing file."""
    if not (offered := [tool for tool in tools.values() if tool.agent == WORKSPACE]):
        return []
    earlier = (
        str(message.get("content")) for message in reversed(history or ()) if message.get("role") == "user"
    )
    if not (links := " ".join(file.link for file in links_in("\n".join([prompt, *earlier])))):
        return []
    names = await ctx.call(WORKSPACE, "attach", {"links": links}, timeout_s=offered[0].timeout_s)
    return [f"{name}: It is not in the workspace, because it is gone or has no room there." for name in names]


def without_undone(earlier: Sequence[Exchange], tools: Mapping[str, Tool]) -> list[Exchange]:
    """Remove the workspace calls of replaced turns from the history.

    Their changes were undone, whereas the model is told that the calls it sees remain in effect.
    """
    names, turns = _names(tools), []
    for turn in earlier:
        if turn.details.number or not (names and turn.details.work):
            turns.append(turn)
        elif work := _without(turn.details.work, names):
            turns.append(turn._replace(details=msgspec.structs.replace(turn.details, work=work)))
    return turns


def _without(work: History, names: set[str]) -> History:
    messages, ids = [], set[Any]()
    for message in work:
        if calls := [
            call
            for call in message.get("tool_calls") or ()
            if call.get("function", {}).get("name") not in names
        ]:
            ids |= {call.get("id") for call in calls}
            messages.append({**message, "tool_calls": calls})
        elif message["role"] == "tool" and message.get("tool_call_id") in ids:
            messages.append(message)
    return messages
