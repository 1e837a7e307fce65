"""Prepares the files and the history for a model that has workspace tools (`aip/compute/workspace`)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

import msgspec

from ...agent import Context
from ...base.ids import WORKSPACE
from ...file import File, links_in
from .chat_history import Exchange, History
from .model_tools import Tool


def _names(tools: Mapping[str, Tool]) -> set[str]:
    return {name for name, tool in tools.items() if tool.agent == WORKSPACE}


def attachments_of(prompt: str, history: History | None) -> list[File]:
    """Return the files that `prompt` and the user's messages in `history` link to, newest first."""
    earlier = (
        str(message.get("content")) for message in reversed(history or ()) if message.get("role") == "user"
    )
    return links_in("\n".join([prompt, *earlier]))


async def attach(
    ctx: Context, tools: Mapping[str, Tool], prompt: str, history: History | None = None
) -> list[str]:
    """Copy the files linked in `prompt` and `history` to the workspace, newest first.

    Return a notice for the model about each file that could not be copied.
    """
    if not (offered := [tool for tool in tools.values() if tool.agent == WORKSPACE]):
        return []
    if not (links := " ".join(file.link for file in attachments_of(prompt, history))):
        return []
    names = await ctx.call(WORKSPACE, "attach", {"links": links}, timeout_s=offered[0].timeout_s)
    return [f"{name}: It is not in the workspace, because it is gone or has no room there." for name in names]


def without_undone(earlier: Sequence[Exchange], tools: Mapping[str, Tool]) -> list[Exchange]:
    """Return the `earlier` chat turns without the workspace tool calls whose file changes were undone.

    A chat turn can be replaced by a later turn, which undoes the replaced turn's file changes. The model is told that every
    call in its history remains in effect. So it must not see the undone calls.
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
