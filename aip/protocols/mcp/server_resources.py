"""Exposes an external MCP server's resources and prompts as capabilities of the `ToolServer` agent. Does no I/O.

Each capability is named after its MCP method, with dots for slashes: `resources/read` becomes `resources.read`. The proxy `aip
mcp guard` uses the same names. So one policy rule or kill order covers both the agent and the proxy.

    capability                  arguments           the caller gets
    resources.list              -                   [{"uri", "name", "title", "description", "mime", "size"}]
    resources.templates.list    -                   [{"uri_template", "name", "title", "description", "mime"}]
    resources.read              uri                 a string for a single text, else a list of parts (see `untrusted.py`)
    prompts.list                -                   [{"name", "title", "description", "arguments": [{"name", "description",
                                                    "required"}]}]
    prompts.get                 name, arguments     [{"role", "content"}], where `content` is a string or one part

Fields that the server omitted are absent. A listing either includes all pages or fails.

URIs and prompt names are kept exactly as the server gave them, since they are used in requests. All other texts of a listing
are sanitized.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import mcp_types as types
from pydantic import TypeAdapter

from .untrusted import DOC_CHARS_MAX, NAME_CHARS_MAX, Tool, ToolSchema, clean, part, refuse_large

URI_CHARS_MAX = 8_192  # This allows data URIs and long queries; ordinary URIs are far shorter.
# The maximum number of items in a listing. This stops endless pagination; larger collections should be searched.
LISTED_MAX = 10_000

Arguments = Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class Request:
    """How to build one kind of MCP request and parse its answer. For a listing, `items` names the field that holds the items."""

    write: Callable[[str, Arguments, str | None], types.ClientRequest]
    answer: TypeAdapter[Any]
    items: str = ""


def _call_tool(name: str, arguments: Arguments, _: str | None) -> types.ClientRequest:
    return types.CallToolRequest(params=types.CallToolRequestParams(name=name, arguments=dict(arguments)))


def _read(_: str, arguments: Arguments, __: str | None) -> types.ClientRequest:
    return types.ReadResourceRequest(params=types.ReadResourceRequestParams(uri=arguments["uri"]))


def _get(_: str, arguments: Arguments, __: str | None) -> types.ClientRequest:
    texts = {
        name: value if isinstance(value, str) else json.dumps(value)
        for name, value in arguments.get("arguments", {}).items()
    }
    return types.GetPromptRequest(
        params=types.GetPromptRequestParams(name=arguments["name"], arguments=texts)
    )


def _list(kind: type[Any]) -> Callable[[str, Arguments, str | None], types.ClientRequest]:
    def write(_: str, __: Arguments, cursor: str | None) -> types.ClientRequest:
        request: types.ClientRequest = kind(params=types.PaginatedRequestParams(cursor=cursor))
        return request

    return write


CALL_TOOL = Request(_call_tool, TypeAdapter(types.CallToolResult | types.InputRequiredResult))


# Capabilities --------------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Reading(Tool):
    """A capability that lists or reads an external MCP server's resources or prompts."""

    request: Request = CALL_TOOL

    def described(self) -> dict[str, Any]:
        # `named_only` hides this capability from a model, unless the model's tool list names it explicitly. MCP intends
        # resources and prompts to be chosen by applications and users (specification, "Server Features").
        return {**Tool.described(self), "named_only": True}


def _reading(name: str, doc: str, request: Request, /, **takes: Any) -> Reading:
    required = [argument for argument, schema in takes.items() if schema["type"] != "object"]
    schema = {"type": "object", "properties": takes, "required": required, "additionalProperties": False}
    return Reading(name, name, doc, ToolSchema(schema), None, {"readOnlyHint": True}, request)


_OF_RESOURCES = (
    _reading(
        "resources.list",
        "List the resources that can be read, with their URIs.",
        Request(_list(types.ListResourcesRequest), TypeAdapter(types.ListResourcesResult), "resources"),
    ),
    _reading(
        "resources.templates.list",
        "List templates of URIs. A URI with a value in the place of each variable in braces can be read.",
        Request(
            _list(types.ListResourceTemplatesRequest),
            TypeAdapter(types.ListResourceTemplatesResult),
            "resource_templates",
        ),
    ),
    _reading(
        "resources.read",
        "Read the resource at a URI.",
        Request(_read, TypeAdapter(types.ReadResourceResult | types.InputRequiredResult)),
        uri={"type": "string", "maxLength": URI_CHARS_MAX},
    ),
)
_OF_PROMPTS = (
    _reading(
        "prompts.list",
        "List the prompts, with the arguments that each takes.",
        Request(_list(types.ListPromptsRequest), TypeAdapter(types.ListPromptsResult), "prompts"),
    ),
    _reading(
        "prompts.get",
        "Get the messages of a prompt, for a model.",
        Request(_get, TypeAdapter(types.GetPromptResult | types.InputRequiredResult)),
        name={"type": "string"},
        arguments={
            "type": "object",
            "description": "Sent as texts",
            "additionalProperties": {"type": ["string", "number", "boolean"]},
        },
    ),
)


def readings(server: types.ServerCapabilities | None) -> list[Reading]:
    """Return the resource and prompt capabilities that a server supports, or all of them if that is unknown."""
    supported: list[Reading] = []
    if server is None or server.resources is not None:
        supported += _OF_RESOURCES
    if server is None or server.prompts is not None:
        supported += _OF_PROMPTS
    return supported


# Answers -------------------------------------------------------------------------------------------------------------------


def plain_reading(tool: Tool, server: str, result: types.Result, bytes_max: int) -> Any:
    """Convert a resource or prompt result to a plain value. Raise `InvalidPayload` if it is too large."""
    value = _plain(result)
    refuse_large(tool, server, len(json.dumps(value)), bytes_max)
    return value


def _plain(result: types.Result) -> Any:
    match result:
        case types.ReadResourceResult(contents=[types.TextResourceContents(text=text)]):
            return text
        case types.ReadResourceResult(contents=contents):
            return [part(types.EmbeddedResource(resource=item)) for item in contents]
        case types.GetPromptResult(messages=messages):
            return [{"role": msg.role, "content": _content(msg.content)} for msg in messages]
        case types.ListResourcesResult(resources=resources):
            return [_described(r, uri=r.uri, mime=r.mime_type, size=r.size) for r in resources]
        case types.ListResourceTemplatesResult(resource_templates=templates):
            return [_described(t, uri_template=t.uri_template, mime=t.mime_type) for t in templates]
        case types.ListPromptsResult(prompts=prompts):
            return [
                {
                    **_described(prompt),
                    "name": prompt.name,
                    "arguments": [
                        {**_described(argument), "name": argument.name, "required": bool(argument.required)}
                        for argument in prompt.arguments or ()
                    ],
                }
                for prompt in prompts
            ]
    raise TypeError(f"not a resource or prompt result: {type(result).__name__}")


def _content(block: types.ContentBlock) -> Any:
    return block.text if isinstance(block, types.TextContent) else part(block)


def _described(
    item: types.Resource | types.ResourceTemplate | types.Prompt | types.PromptArgument, **more: Any
) -> dict[str, Any]:
    fields = {
        "name": clean(item.name, NAME_CHARS_MAX),
        "title": item.title and clean(item.title, NAME_CHARS_MAX),
        "description": item.description and clean(item.description, DOC_CHARS_MAX),
        **more,
    }
    return {name: value for name, value in fields.items() if value is not None}
