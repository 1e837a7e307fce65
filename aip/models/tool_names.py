"""Renames the tools whose names Gemini refuses, because they begin with neither a letter nor an underscore. No I/O.

Only the endpoint sees the new names. So callers, rules and records have the same names with every model.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from .chat import Answer, Request, as_mapping, as_text
from .input.model_tools import free_name


def new_names(request: Request, model: str) -> dict[str, str]:
    """Return a new name for each of the request's tools that needs one with this model."""
    given = [_name(tool) for tool in request.tools] if "gemini" in model.lower() else []
    names: dict[str, str] = {}
    for name in filter(re.compile("[0-9-]").match, given):
        names[name] = free_name(None, f"_{name}", {*given, *names.values()})
    return names


def renamed(request: Request, names: Mapping[str, str]) -> Request:
    """Return the request with the new names in its tools, its tool choice, and its earlier calls and results."""

    def entry(old: Any) -> Any:
        name = names.get(_name(old))
        return {**old, "function": {**old["function"], "name": name}} if name else old

    def message(old: Mapping[str, Any]) -> Mapping[str, Any]:
        if isinstance(calls := old.get("tool_calls"), list):
            return {**old, "tool_calls": list(map(entry, calls))}
        name = old["role"] == "tool" and names.get(as_text(old.get("name")))
        return {**old, "name": name} if name else old

    return replace(
        request,
        tools=tuple(map(entry, request.tools)),
        tool_choice=entry(request.tool_choice),
        messages=tuple(map(message, request.messages)),
    )


def restored(answer: Answer, names: Mapping[str, str]) -> Answer:
    """Return the answer with the caller's own names in its tool calls."""
    own = {new: old for old, new in names.items()}
    calls = (replace(call, name=own.get(call.name, call.name)) for call in answer.tool_calls)
    return replace(answer, tool_calls=tuple(calls))


def _name(entry: Any) -> str:
    return as_text((as_mapping((as_mapping(entry) or {}).get("function")) or {}).get("name"))
