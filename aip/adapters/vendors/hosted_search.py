"""Converts a framework's hosted search options to a call's `web_search`, and the results to OpenAI's formats. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ...errors import InvalidPayload

SOURCES = "web_search_call.action.sources"  # The `include` entry that requests sources in the Responses API.
CALL = "web_search_call"
# An option with its default value has no effect, so it is ignored.
DEFAULTS: Mapping[str, Any] = {"external_web_access": True, "search_content_types": ["text"]}


def search_options(tool: Mapping[str, Any], include: Iterable[str] | None = None) -> dict[str, Any]:
    """Convert a search tool of the Responses or Messages API to options. Raise `InvalidPayload` for an unsupported option."""
    options: dict[str, Any] = {}
    for name, value in tool.items():
        if (
            value in (None, [], {})
            or value == DEFAULTS.get(name)
            or name in ("type", "name", "cache_control")
        ):
            continue
        if name == "user_location":
            near = {key: item for key, item in value.items() if key != "type"}
            options[name] = {"type": "approximate", "approximate": near}
        elif name in ("filters", "allowed_domains", "blocked_domains"):
            filters = dict(value) if name == "filters" else {name: value}
            options.setdefault("filters", {}).update({key: item for key, item in filters.items() if item})
        elif name in ("search_context_size", "max_uses"):
            options[name] = value
        else:
            raise not_given(name)
    for name in include or ():
        if name == SOURCES:
            options["sources"] = True
        elif name.startswith(CALL):
            raise not_given(name)
    return options


def not_given(option: str) -> InvalidPayload:
    return InvalidPayload(
        f"{option}: the search of the plan's model does not have this option",
        hint="leave it out in the code; the pages that the answer cites come with its text",
    )


def annotations_of(answer: Mapping[str, Any]) -> list[dict[str, Any]]:
    """Return an answer's citations as annotations of the Responses API."""
    return [{"type": "url_citation", **citation} for citation in answer.get("citations", ())]


def search_call_of(answer: Mapping[str, Any]) -> dict[str, Any]:
    """Return one Responses API item that covers all searches of an answer. The query is empty, since it is unknown."""
    sources = [{"type": "url", "url": url} for url in answer["sources"]]
    action = {"type": "search", "query": "", "sources": sources}
    return {"type": CALL, "id": "ws_aip", "status": "completed", "action": action}
