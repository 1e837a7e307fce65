"""The options of a framework's hosted search as the `web_search` of a call, and its results in OpenAI's forms. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from ..errors import InvalidPayload

SOURCES = "web_search_call.action.sources"  # In the `include` of Responses.
CALL = "web_search_call"
# With these values they change nothing.
DEFAULTS: Mapping[str, Any] = {"external_web_access": True, "search_content_types": ["text"]}


def search_options(tool: Mapping[str, Any], include: Iterable[str] | None = None) -> dict[str, Any]:
    """`tool` has a search's options as Responses or Messages write them. Raises `InvalidPayload` for one that no model takes."""
    wanted: dict[str, Any] = {}
    for name, value in tool.items():
        if (
            value in (None, [], {})
            or value == DEFAULTS.get(name)
            or name in ("type", "name", "cache_control")
        ):
            continue
        if name == "user_location":
            near = {key: one for key, one in value.items() if key != "type"}
            wanted[name] = {"type": "approximate", "approximate": near}
        elif name in ("filters", "allowed_domains", "blocked_domains"):
            given = dict(value) if name == "filters" else {name: value}
            wanted.setdefault("filters", {}).update({key: one for key, one in given.items() if one})
        elif name in ("search_context_size", "max_uses"):
            wanted[name] = value
        else:
            raise not_given(name)
    for name in include or ():
        if name == SOURCES:
            wanted["sources"] = True
        elif name.startswith(CALL):
            raise not_given(name)
    return wanted


def not_given(option: str) -> InvalidPayload:
    return InvalidPayload(
        f"{option}: the search of the plan's model does not have it",
        hint="leave it out in the code; the pages that the answer cites come with its text",
    )


def annotations_of(answer: Mapping[str, Any]) -> list[dict[str, Any]]:
    """The citations of an answer as Responses has them."""
    return [{"type": "url_citation", **one} for one in answer.get("citations", ())]


def search_call_of(answer: Mapping[str, Any]) -> dict[str, Any]:
    """One item of Responses for all searches of an answer. Their queries are not known."""
    sources = [{"type": "url", "url": url} for url in answer["sources"]]
    action = {"type": "search", "query": "", "sources": sources}
    return {"type": CALL, "id": "ws_aip", "status": "completed", "action": action}
