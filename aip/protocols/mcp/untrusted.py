"""Validates everything that an external MCP server sends: its tool list, schemas, results and texts. Does no I/O.

The server is untrusted, so every size that it controls has a limit here.

**Texts.** People read names, descriptions and error texts in terminals, and language models read them too. `clean` removes
escape sequences, which can repaint a terminal. It also removes invisible characters (Unicode format, tag and private-use
characters), which can smuggle instructions to a model. The server's secrets are removed from its errors.

**The list of tools.** The SDK validates a `tools/list` response as a whole, so one invalid tool would make all tools unusable.
`Listings` checks each tool separately, before the SDK sees the response:

    in a tool                                          treatment
    no input schema, or one without `type`             treated as an object schema, since arguments are always an object
    null for a keyword, [] for an object               treated as absent: Go, Rust and PHP serialize empty values this way
    a bad annotation, icon, title or output schema     the field is dropped, and the tool works without it
    anything else that breaks the protocol             the tool is left out, with its reason in `unusable`

**Names.** Each tool has two names: the server's own name, and a *capability* name in AIP's format (lower case, digits, `_`).
For example, `createIssue` becomes `create_issue`, and `get-sum` becomes `get_sum`. Either spelling works in calls and in the
settings `allow` and `effects`.

Two tools may map to the same capability name. Callers must then use the server's own names, even if `allow` lists just one of
the two. Calling a tool that was left out raises an error with the reason.

**Results.**

    the server gave                      the caller gets
    structuredContent                    that value, checked against the output schema; a model also gets the content blocks
                                         that do not repeat the value, as parts under `_content`
    text only                            the text (several blocks joined by newlines)
    anything else among the content      a list of parts: {"type": "text", "text"}, {"type": "image" | "audio" | "blob", "mime",
                                         "data"} (base64 as sent), {"type": "resource", "uri", "mime", "text"},
                                         {"type": "link", "uri", "name", "mime"}
    isError                              `ToolFailed` with the text

An answer larger than `result_bytes_max` is an error. It is never truncated, since a partial answer would be wrong.
"""

from __future__ import annotations

from . import sdk_version  # noqa: F401

# isort: split

import json
import re
import unicodedata
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import Any

import mcp_types as types
from mcp.shared.inbound import find_invalid_x_mcp_header
from mcp_types import (
    AudioContent,
    BlobResourceContents,
    CallToolResult,
    ContentBlock,
    EmbeddedResource,
    ImageContent,
    ResourceLink,
    TextContent,
    TextResourceContents,
)
from mcp_types.methods import validate_server_result
from mcp_types.version import LATEST_HANDSHAKE_VERSION, MODERN_PROTOCOL_VERSIONS
from pydantic import ValidationError

from ...base.formats import json_schema
from ...base.formats.spelling import normal_name
from ...base.ids import capability_name
from ...errors import AgentFailed, InvalidPayload, UnknownCapability, UserError
from ...redaction import Redaction

# The maximum number of tools accepted from a server. Even with far fewer tools, models often choose the wrong one.
TOOLS_MAX = 512
NAME_CHARS_MAX = 128  # The specification's own bound for tool names.
NAMES_SHOWN_MAX = 40  # The maximum number of tool names listed in an error; enough to spot a typo.
# The maximum length of a tool description, since models read it and every token costs money.
DOC_CHARS_MAX = 32_000
PROBLEM_CHARS_MAX = 400  # The maximum length of the description of one problem with a schema or value.
REASON_CHARS_MAX = 300  # The maximum length of the explanation of why a tool was left out.
ERROR_CHARS_MAX = 2_000  # The maximum number of characters quoted from a server's error text.
# The maximum number of characters read from a tool's error text. `AIPError` shortens the text further.
ERROR_READ_CHARS_MAX = 2**18
RESULT_BYTES_MAX = 8 * 2**20  # The platform's `payload_bytes_max`; anything larger belongs in an artifact.
RESULT_PARTS_MAX = 1_000

ALL = "*"
CONTENT = "_content"
LIST_TOOLS = "tools/list"
# The specification's rule for names of tools.
_NAME = re.compile(rf"[A-Za-z0-9_./-]{{1,{NAME_CHARS_MAX}}}\Z")
_INVISIBLE = frozenset({"Cc", "Cf", "Co", "Cs", "Cn"})
_KEPT = frozenset("\n\t")
_FURTHER_NAMES = ("additionalProperties", "patternProperties", "anyOf", "oneOf", "allOf", "if", "$ref")
_NEEDED = ("name", "inputSchema")


class ToolServerUnusable(UserError):
    """An MCP server is misconfigured: its program or folder does not exist, or the `allow` setting names a missing tool."""

    code = "tool.server_unusable"


class ToolFailed(AgentFailed):
    """An MCP tool reported an error, violated the protocol, or returned a result that violates its output schema.

    The detail `type` says which: "tool", "protocol", "return", or "away" for HTTP 503.
    The details `tool` and `server` hold their names.
    """

    code = "tool.failed"


# Texts ---------------------------------------------------------------------------------------------------------------------


def clean(text: object, chars_max: int) -> str:
    """Return `text` without invisible characters, truncated to `chars_max`."""
    # Truncate first, so that the cost depends on `chars_max` and not on the size of the input.
    cut = str(text)[: chars_max + 1]
    seen = "".join(c for c in cut if c in _KEPT or unicodedata.category(c) not in _INVISIBLE)
    return seen if len(cut) <= chars_max else seen[: chars_max - 1] + "…"


# Schemas -------------------------------------------------------------------------------------------------------------------


class ToolSchemaUnusable(ValueError):
    """A tool's schema cannot be used. The message gives the reason."""


class ToolSchema(json_schema.UntrustedSchema):
    """A tool's JSON Schema, within the limits of `aip.base.formats.json_schema`. Its problem texts are safe to display.

    Its regular expressions are not evaluated: the server checks them in its own dialect, and an argument that the server would
    accept must not be refused here.
    """

    __slots__ = ()

    def __init__(self, schema: Any) -> None:
        """Raise `ToolSchemaUnusable` if the schema is invalid or exceeds the limits."""
        try:
            super().__init__(schema)
        except json_schema.SchemaUnusable as why:
            raise ToolSchemaUnusable(clean(why, PROBLEM_CHARS_MAX)) from None

    def problems(self, value: Any) -> list[str]:
        return [clean(problem, PROBLEM_CHARS_MAX) for problem in super().problems(value)]


# The list of tools ---------------------------------------------------------------------------------------------------------


class Listings:
    """Tracks the `tools/list` requests on one connection, and repairs their responses."""

    __slots__ = ("_asked", "unusable")

    def __init__(self) -> None:
        self._asked: dict[str, str] = {}  # The protocol version of each pending request, by id.
        self.unusable: dict[str, str] = {}  # Tools that were left out of the listing, with the reason.

    def sent(self, message: types.JSONRPCMessage) -> None:
        """Remember an outgoing `tools/list` request, so that its response can be recognised."""
        if isinstance(message, types.JSONRPCRequest) and message.method == LIST_TOOLS:
            params = message.params or {}
            if not params.get("cursor"):
                self.unusable = {}
            version = params.get("_meta", {}).get(types.PROTOCOL_VERSION_META_KEY, LATEST_HANDSHAKE_VERSION)
            self._asked[str(message.id)] = version

    def mended(self, message: types.JSONRPCMessage) -> types.JSONRPCMessage:
        """Return the message. If it is a tool listing, repair its tools and drop the unusable ones."""
        if not isinstance(message, types.JSONRPCResponse | types.JSONRPCError):
            return message
        version = self._asked.pop(str(message.id), None)
        if version is None or isinstance(message, types.JSONRPCError):
            return message
        tools = message.result.get("tools")
        if not isinstance(tools, list):
            return message
        usable: list[dict[str, Any]] = []
        for number, tool in enumerate(tools, 1):
            try:
                usable.append(_fitted(tool, message.result, version))
            except ValueError as why:
                name = tool.get("name") if isinstance(tool, dict) else None
                label = name if isinstance(name, str) else f"tool {number} of the list"
                self.unusable[clean(label, NAME_CHARS_MAX)] = clean(why, REASON_CHARS_MAX)
        return message.model_copy(update={"result": {**message.result, "tools": usable}})


def _fitted(tool: Any, listing: dict[str, Any], version: str) -> dict[str, Any]:
    """Return the tool repaired to conform to the protocol. Raise `ValueError` with the reason if that is impossible."""
    if not isinstance(tool, dict):
        raise ValueError("its definition is not a JSON object")
    fitted: dict[str, Any] = {**tool, "inputSchema": _input_schema(tool.get("inputSchema"))}
    wrong = _protocol_problems(fitted, listing, version)
    for needed in _NEEDED:
        if needed in wrong:
            raise ValueError(wrong[needed])
    if version in MODERN_PROTOCOL_VERSIONS and (why := find_invalid_x_mcp_header(fitted["inputSchema"])):
        # Give a reason here, since the SDK would drop such a tool silently.
        raise ValueError(f"its schema has an invalid `x-mcp-header`: {why}")
    return {key: value for key, value in fitted.items() if key not in wrong}


def _input_schema(given: Any) -> Any:
    if given and not isinstance(given, dict):
        return given  # Return it unchanged, so that the SDK's validation rejects it with a reason.
    schema = {keyword: value for keyword, value in (given or {}).items() if value is not None}
    if schema.get("properties") == []:
        schema["properties"] = {}
    return {"type": "object", **schema}


def _protocol_problems(tool: dict[str, Any], listing: dict[str, Any], version: str) -> dict[str, str]:
    """Map each invalid field of `tool` to its problem. Apply both checks that the SDK makes on a `tools/list` response."""
    problems: dict[str, str] = {}
    for check in (
        lambda: validate_server_result(LIST_TOOLS, version, {**listing, "tools": [tool]}),
        lambda: types.ListToolsResult.model_validate({"tools": [tool]}, by_name=False),
    ):
        try:
            check()
        except ValidationError as error:
            for problem in error.errors(include_url=False, include_context=False, include_input=False):
                match problem["loc"]:
                    case ("tools", _, str(name), *rest):
                        place = ".".join(map(str, (name, *rest)))
                        problems.setdefault(name, f"its {place} is refused: {problem['msg']}")
    return problems


@dataclass(frozen=True, slots=True)
class Tool:
    """A tool that may be called. `doc` and `annotations` come from the untrusted server: treat them as data only."""

    name: str
    capability: str
    doc: str
    takes: ToolSchema
    gives: ToolSchema | None
    annotations: dict[str, bool] = field(default_factory=dict)

    def note_on(self, arguments: Mapping[str, Any]) -> str:
        """Return a warning about arguments that the schema does not declare, or "". Many servers drop these silently."""
        schema = self.takes.schema
        declared = schema.get("properties")
        if (
            not declared
            or not schema.keys().isdisjoint(_FURTHER_NAMES)
            or arguments.keys() <= declared.keys()
        ):
            return ""
        return f"[note: the tool may have ignored {_shown(arguments.keys() - declared.keys())}; it declares {_shown(declared)}]"

    def described(self) -> dict[str, Any]:
        return {
            "tool": self.name,
            "doc": self.doc,
            "kind": "async",
            "cost": {"tool_calls": 1},
            "input": self.takes.schema,
            "output": self.gives.schema if self.gives else {},
            "annotations": self.annotations,
        }


@dataclass(frozen=True, slots=True)
class Catalogue:
    """A server's tools, from one `tools/list` listing."""

    server: str
    tools: dict[str, Tool]  # The usable tools, by the server's name for each.
    aliases: dict[str, str]  # Maps each unambiguous normalized name to the server's name.
    unusable: dict[str, str]  # The reason why each unusable tool was left out.
    refused: frozenset[str]  # Tools that exist and are not allowed.
    whole: bool = True  # False if the listing was cut off at a limit.

    def own_name(self, name: str) -> str:
        """Return the server's name for the tool with this spelling, or `name` itself if no tool or several match."""
        return self.aliases.get(normal_name(name), name)

    def find(self, name: str) -> Tool:
        """Return the tool with this name, in any spelling. Raise `UnknownCapability` if it cannot be called."""
        name = self.own_name(name)
        if (tool := self.tools.get(name)) is not None:
            return tool
        if name in self.unusable:
            raise UnknownCapability(
                f"tool {name!r} of {self.server} cannot be used: {self.unusable[name]}",
                hint="correct the tool in its server",
            )
        if name in self.refused:
            raise UnknownCapability(
                f"tool {name!r} of {self.server} is not allowed",
                hint="to permit the tool, add it to the server's `allow` list",
            )
        raise UnknownCapability(
            f"{self.server} has no tool {clean(name, NAME_CHARS_MAX)!r}", hint=f"it has: {_shown(self.tools)}"
        )

    def require(self, field: str, names: Sequence[str]) -> None:
        """Raise `ToolServerUnusable` if the server lacks one of the tools in `names`. `field` is the setting that lists them.

        A tool that exists but is unusable passes this check, so that the other tools still work. Calling the unusable tool
        raises an error that explains the problem.
        """
        existing = self.tools.keys() | self.unusable.keys() | {ALL}
        if absent := [name for name in names if self.own_name(name) not in existing]:
            there = self.tools if field != "allow" else self.tools.keys() | self.refused
            rest = "" if self.whole else f" (only the first {TOOLS_MAX} were looked at)"
            raise ToolServerUnusable(
                f"{self.server} has no tool {_shown(absent)}; `{field}` names it in the plan",
                hint=f"it has: {_shown(there)}{rest}",
                missing=absent,
            )

    def described(self) -> dict[str, Any]:
        """Return the answer to `aip.describe`."""
        by_name = {
            tool.capability if self.own_name(tool.capability) == tool.name else tool.name: tool
            for tool in self.tools.values()
        }
        return {
            "capabilities": {name: by_name[name].described() for name in sorted(by_name)},
            "unusable": self.unusable,
        }


def build_catalogue(
    server: str,
    records: Iterable[types.Tool],
    allow: Sequence[str],
    *,
    whole: bool = True,
    unusable: Mapping[str, str] = MappingProxyType({}),
    others: Iterable[Tool] = (),
) -> Catalogue:
    """Classify a server's tools (`records`) as usable, not allowed or unusable. If two share a name, use the first.

    `whole` is false if `records` is only part of the server's list. `unusable` maps the name of each tool that was already
    rejected to the reason. `others` are the capabilities that read the server's resources and prompts. A tool with the same
    name as one of `others` is unusable.
    """
    records, others = list(records), list(others)
    aliases = _aliases([*(tool.name for tool in records), *(tool.name for tool in others), *unusable])
    permitted = None if ALL in allow else {aliases.get(normal_name(name), name) for name in allow}
    tools: dict[str, Tool] = {}
    left_out = dict(unusable)
    refused: set[str] = set()
    for other in others:
        if permitted is None or other.name in permitted:
            tools[other.name] = other
        else:
            refused.add(other.name)
    taken = tools.keys() | refused
    for record in records:
        label = clean(record.name, NAME_CHARS_MAX)
        if record.name in taken:
            left_out[f"{label} (a tool)"] = "its name is that of a request of the protocol"
        elif not _NAME.match(record.name):
            left_out[label] = "its name has characters that names of tools cannot have"
        elif record.name in tools:
            continue
        elif permitted is not None and record.name not in permitted:
            refused.add(record.name)
        else:
            try:
                tools[record.name] = _tool(record)
            except ToolSchemaUnusable as reason:
                left_out[label] = f"its schema is refused: {reason}"
    return Catalogue(server, tools, aliases, left_out, frozenset(refused), whole)


def _tool(record: types.Tool) -> Tool:
    gives = None if record.output_schema is None else ToolSchema(record.output_schema)
    hints = record.annotations.model_dump(by_alias=True, exclude_none=True) if record.annotations else {}
    # The specification calls annotations untrusted hints, so they are only displayed and never affect a decision.
    annotations = {key: value for key, value in hints.items() if isinstance(value, bool)}
    doc = clean(record.description or record.title or "", DOC_CHARS_MAX)
    takes = ToolSchema(record.input_schema)
    return Tool(record.name, capability_name(record.name), doc, takes, gives, annotations)


def _aliases(names: Iterable[str]) -> dict[str, str]:
    by_form: dict[str, set[str]] = {}
    for name in filter(_NAME.match, names):
        by_form.setdefault(normal_name(name), set()).add(name)
    return {form: same.pop() for form, same in by_form.items() if len(same) == 1}


def _shown(names: Iterable[str]) -> str:
    ordered = sorted(names)
    more = f" and {len(ordered) - NAMES_SHOWN_MAX} more" if len(ordered) > NAMES_SHOWN_MAX else ""
    return (", ".join(ordered[:NAMES_SHOWN_MAX]) or "none") + more


# Results -------------------------------------------------------------------------------------------------------------------


def plain_result(
    tool: Tool,
    server: str,
    result: CallToolResult,
    bytes_max: int,
    redaction: Redaction,
    for_model: bool = False,
) -> Any:
    """Convert a tool result to a plain value. Raise `ToolFailed`, or `InvalidPayload` if it is too large."""
    if result.is_error:
        reason = redaction(clean(_error_text(result), ERROR_READ_CHARS_MAX)) or "it gave no reason"
        raise ToolFailed(f"{server}.{tool.name}: {reason}", type="tool", tool=tool.name, server=server)
    if result.structured_content is not None:
        value: Any = result.structured_content
        refuse_large(tool, server, len(json.dumps(value)), bytes_max)
        if tool.gives is not None and (problems := tool.gives.problems(value)):
            raise ToolFailed(
                f"{server}.{tool.name} broke its own contract (its output schema) in its result: {'; '.join(problems)}",
                type="return",
                tool=tool.name,
                server=server,
            )
        if not for_model or not (further := _further_parts(result)):
            return value
        value = {
            **(value if isinstance(value, dict) and CONTENT not in value else {"result": value}),
            CONTENT: further,
        }
        refuse_large(tool, server, len(json.dumps(further)), bytes_max)
        return value
    refuse_large(tool, server, sum(_size(block) for block in result.content), bytes_max)
    if all(isinstance(block, TextContent) for block in result.content):
        return _text(result.content)
    if len(result.content) > RESULT_PARTS_MAX:
        raise InvalidPayload(
            f"{server}.{tool.name} answered {len(result.content)} parts, the limit is {RESULT_PARTS_MAX}"
        )
    return [part(block) for block in result.content]


def _further_parts(result: CallToolResult) -> list[dict[str, Any]]:
    """Return the result's content blocks that do not merely repeat its `structured_content`.

    Servers on MCP's Python SDK also send the structured value as a content block, or a list as one block per item.
    """
    value = result.structured_content
    inner = value[next(iter(value))] if isinstance(value, dict) and len(value) == 1 else value
    items = inner if isinstance(inner, list) else []
    return [
        part(block)
        for place, block in enumerate(result.content)
        if not _repeats(block, (value, inner, *items[place : place + 1]))
    ]


def _repeats(block: ContentBlock, values: tuple[Any, ...]) -> bool:
    try:
        return isinstance(block, TextContent) and (block.text in values or json.loads(block.text) in values)
    except ValueError, RecursionError:
        return False


def _error_text(result: CallToolResult) -> str:
    """Return a failed tool's complete error text, with a placeholder for each picture or file."""
    value = result.structured_content
    parts = map(part, result.content) if value is None else _further_parts(result)
    lines = [
        item.get("text", f"[not shown: {item['type']} {item.get('uri') or item.get('mime')}]")
        for item in parts
    ]
    return "\n".join(lines if value is None else [*lines, json.dumps(value, ensure_ascii=False)])


def refuse_large(tool: Tool, server: str, size: int, bytes_max: int) -> None:
    """Raise `InvalidPayload` if the `size` of a tool's answer exceeds `bytes_max`."""
    if size > bytes_max:
        raise InvalidPayload(
            f"{server}.{tool.name} answered {size} bytes, the limit is {bytes_max}",
            hint="ask for less, or raise the server's `result_bytes_max`",
        )


def _text(content: list[ContentBlock]) -> str:
    return "\n".join(block.text for block in content if isinstance(block, TextContent))


def _size(block: ContentBlock) -> int:
    match block:
        case TextContent(text=text) | EmbeddedResource(resource=TextResourceContents(text=text)):
            return len(text.encode(errors="replace"))
        case ImageContent(data=data) | AudioContent(data=data):
            return len(data)
        case EmbeddedResource(resource=BlobResourceContents(blob=blob)):
            return len(blob)
        case ResourceLink(uri=uri, name=name):
            return len(uri) + len(name) + len(block.title or "") + len(block.description or "")
    raise TypeError(f"unknown type of tool content: {type(block).__name__}")


def part(block: ContentBlock) -> dict[str, Any]:
    """Convert an MCP content block to a part of an answer."""
    match block:
        case TextContent(text=text):
            return {"type": "text", "text": text}
        case ImageContent(data=data, mime_type=mime) | AudioContent(data=data, mime_type=mime):
            return {"type": block.type, "mime": mime, "data": data}
        case EmbeddedResource(resource=BlobResourceContents(uri=uri, mime_type=mime, blob=data)):
            return {"type": "blob", "uri": uri, "mime": mime, "data": data}
        case EmbeddedResource(resource=TextResourceContents(uri=uri, mime_type=mime, text=text)):
            return {"type": "resource", "uri": uri, "mime": mime, "text": text}
        case ResourceLink(uri=uri, name=name, mime_type=mime):
            more = block.model_dump(include={"title", "description", "size"}, exclude_none=True)
            return {"type": "link", "uri": uri, "name": name, "mime": mime, **more}
    raise TypeError(f"unknown type of tool content: {type(block).__name__}")
