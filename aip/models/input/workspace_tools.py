"""Prepares an ask whose model has the tools of a workspace (`aip/compute/workspace`). For `LLMAgent` and the adapters."""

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
    """Give the workspace the files of the prompt and of the earlier ones, the newest first. Returns a sentence on each gap."""
    if not (offered := [tool for tool in tools.values() if tool.agent == WORKSPACE]):
        return []
    earlier = (str(one.get("content")) for one in reversed(history or ()) if one.get("role") == "user")
    if not (links := " ".join(file.link for file in links_in("\n".join([prompt, *earlier])))):
        return []
    names = await ctx.call(WORKSPACE, "attach", {"links": links}, timeout_s=offered[0].timeout_s)
    return [f"{name}: It is not in the workspace, because it is gone or has no room there." for name in names]


def without_undone(earlier: Sequence[Exchange], tools: Mapping[str, Tool]) -> list[Exchange]:
    """A model is told that the calls of a replaced turn stand, and not to repeat them. Those of its workspace are undone."""
    names, kept = _names(tools), []
    for turn in earlier:
        if turn.details.number or not (names and turn.details.work):
            kept.append(turn)
        elif work := _without(turn.details.work, names):
            kept.append(turn._replace(details=msgspec.structs.replace(turn.details, work=work)))
    return kept


def _without(work: History, names: set[str]) -> History:
    found, ids = [], set[Any]()
    for message in work:
        if calls := [
            one for one in message.get("tool_calls") or () if one.get("function", {}).get("name") not in names
        ]:
            ids |= {one.get("id") for one in calls}
            found.append({**message, "tool_calls": calls})
        elif message["role"] == "tool" and message.get("tool_call_id") in ids:
            found.append(message)
    return found
