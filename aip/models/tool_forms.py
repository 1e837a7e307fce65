"""Rewrites a request's tools into forms that all vendors accept. No I/O.

Anthropic and OpenAI refuse an entire request if one tool's schema has top-level alternatives, as those of some MCP servers do.
The schema that is sent has the fields of all alternatives instead. `tool_schemas.py` rewrites the rest of the schema. The tool
still validates its arguments against its own schema.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from dataclasses import replace
from typing import TYPE_CHECKING, Any

from .chat import Request, as_mapping
from .input.window import without_idle_read
from .profiles.traits import traits_of
from .tool_schemas import Schema, basic, described, portable, target_of

if TYPE_CHECKING:
    from .config import ModelConfig

NOT_ON_TOP = ("anyOf", "oneOf", "allOf", "not", "enum", "const", "$ref")
# The maximum number of subschemas to visit in one JSON Schema, since `$ref` links can form cycles.
BRANCHES_MAX = 200
SHORT_DOC_CHARS_MAX = 1_024  # Some deployments of Azure OpenAI refuse a longer description.
# The words with which vendors refuse a tool's schema. llama.cpp compiles it to a grammar, and Vertex may name no place at all.
SCHEMA_REFUSED = re.compile(
    r"schema|function_?declaration|\bparameters\b|grammar|invalid argument|\btools[.\[]", re.IGNORECASE
)
_PARAMETER = re.compile(r"[a-zA-Z0-9_.-]{1,64}")  # Anthropic refuses any other name of a parameter.


def with_plain_tools(request: Request, config: ModelConfig | None = None) -> Request:
    """Return the request with its tools in the form that an endpoint gets first."""
    if not request.tools:
        return request
    api = config.api if config else "chat"
    # A vendor may bind a model's reasoning to the list of tools. Other endpoints get only the tools that can be used now, since
    # released programs have budgets and stand-in servers that count on that.
    if api == "chat" and not (config and traits_of(config.model).thinks):
        request = without_unusable_tools(request)
    return replace(request, tools=tuple(_plain_tool(tool, api == "messages") for tool in request.tools))


def without_unusable_tools(request: Request) -> Request:
    """Return the request without the tools that only keep the list the same throughout a conversation."""
    return without_idle_tools(replace(request, tools=without_idle_read(request.tools, request.messages)))


def without_idle_tools(request: Request) -> Request:
    """Return a request for a typed answer without its tools, if it forbids calling them."""
    is_idle = request.tools and request.schema is not None and request.tool_choice == "none"
    return replace(request, tools=(), tool_choice=None) if is_idle else request


def with_basic_tools(request: Request) -> Request:
    """Return the result of `with_plain_tools` with the simplest schemas, for an endpoint that has refused it."""
    return replace(request, tools=tuple(_plain_tool(tool, True, is_basic=True) for tool in request.tools))


def _plain_tool(tool: Schema, checks_names: bool, is_basic: bool = False) -> Schema:
    function = as_mapping(tool.get("function")) or {}
    if (given := as_mapping(function.get("parameters"))) is None:
        return tool
    schema = basic(given) if is_basic else portable(given)
    if schema.get("description") != given.get(
        "description"
    ):  # Not every model is shown a schema's own description.
        words = (function.get("description"), schema.pop("description", None))
        function = {**function, "description": "\n".join(map(str, filter(None, words)))}
    properties, required = _fields(schema, schema, iter(range(BRANCHES_MAX)))
    if removed := {name: schema.pop(name) for name in NOT_ON_TOP if name in schema}:
        schema.pop("unevaluatedProperties", None)
        schema["required"] = sorted(required)
    # A parameter whose name is refused stays in the description, so the model still sends it under that name.
    if odd := [name for name in properties if checks_names and not _PARAMETER.fullmatch(name)]:
        removed["properties"] = {name: properties.pop(name) for name in odd}
        removed["required"], schema["required"] = (
            sorted(required.intersection(odd)),
            sorted(required.difference(odd)),
        )
        schema.pop("additionalProperties", None)
    if removed or is_basic:
        function = {name: value for name, value in function.items() if name != "strict"}
    function = described(function, removed, "The arguments must also fit this JSON Schema:")
    return {
        **tool,
        "function": {**function, "parameters": {**schema, "type": "object", "properties": properties}},
    }


def _fields(schema: Any, root: Schema, steps: Iterator[int]) -> tuple[dict[str, Any], set[str]]:
    """Return the properties of a JSON Schema and all its subschemas, and the names of the required properties.

    Under `anyOf` or `oneOf`, a name is required only if every alternative requires it. `root` resolves `$ref`. Each visited
    subschema consumes one item of `steps`, which limits the recursion.
    """
    if not isinstance(schema, Mapping) or next(steps, None) is None:
        return {}, set()
    properties = dict(as_mapping(schema.get("properties")) or {})
    required = {name for name in _items(schema, "required") if isinstance(name, str)}
    target = target_of(schema.get("$ref"), root)
    groups = [[branch] for branch in (target, *_items(schema, "allOf"))]
    for alternatives in filter(None, (*groups, _items(schema, "anyOf"), _items(schema, "oneOf"))):
        results = [_fields(branch, root, steps) for branch in alternatives]
        required |= set.intersection(*(names for _, names in results))
        forms: dict[str, dict[str, Any]] = {}
        for name, form in (item for fields, _ in results for item in fields.items()):
            forms.setdefault(name, {})[repr(form)] = form
        for name, (first, *others) in ((name, variants.values()) for name, variants in forms.items()):
            properties.setdefault(name, {"anyOf": [first, *others]} if others else first)
    return properties, required


def _items(schema: Schema, keyword: str) -> list[Any]:
    return items if isinstance(items := schema.get(keyword), list) else []


def forces_tool(request: Request) -> bool:
    return request.tool_choice not in (None, "auto", "none")


def unforced(request: Request) -> Request:
    """Replace a forced tool choice with an instruction to call the tool.

    The instruction goes into the system text. It is the same in each request, so the vendor's prompt cache still applies.
    """
    tools, words = request.tools, "Answer only by calling one of your tools, never in plain text."
    if isinstance(request.tool_choice, Mapping):
        name = request.tool_choice["function"]["name"]
        tools = tuple(tool for tool in tools if (as_mapping(tool.get("function")) or {}).get("name") == name)
        words = f"Answer only by calling the tool {name}, never in plain text."
    return replace(_with_instructions(request, words), tools=tools, tool_choice="auto")


def with_short_docs(request: Request) -> Request | None:
    """Move the long descriptions of tools into the system text. Returns None if the request has none."""
    tools, moved = list(request.tools), []
    for place, tool in enumerate(tools):
        function = as_mapping(tool.get("function")) or {}
        if len(doc := str(function.get("description"))) > SHORT_DOC_CHARS_MAX:
            moved.append(
                f"The description of the tool {function.get('name')}: {json.dumps(doc, ensure_ascii=False)}"
            )
            tools[place] = {**tool, "function": {**function, "description": "See the system message."}}
    return replace(_with_instructions(request, "\n\n".join(moved)), tools=tuple(tools)) if moved else None


def _with_instructions(request: Request, words: str) -> Request:
    first, *rest = request.messages
    # Some chat templates accept only one system message.
    if first["role"] == "system" and isinstance(first.get("content"), str):
        opening = [{**first, "content": f"{first['content']}\n\n{words}"}]
    else:
        opening = [{"role": "system", "content": words}, dict(first)]
    return replace(request, messages=(*opening, *rest))


def reminded(request: Request, answered: Schema) -> Request:
    """Return the request with a reminder appended, after an answer that lacked the forced tool call."""
    reminder = {"role": "user", "content": "That was no call of a tool. Call the tool now."}
    return replace(request, messages=(*request.messages, answered, reminder))
