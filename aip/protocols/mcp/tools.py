"""Exposes agent capabilities as MCP tools, and converts their answers to tool results. Does no I/O.

**Names.** A tool is one capability of one agent, under the name that `listing` gives it. Lists are sorted by name. Models
choose badly among more than `TOOLS_MAX` tools, so above that the client gets just three tools, to search, describe and call
agents.

**Answers.** A tool declares an output schema if the capability's schema says more than "a text" or "an object". The answer is
then also returned as structured content. MCP requires an object there, so any other value is wrapped as `{"result": value}`.
`schemas.py` adapts the answer to the schema. The unstructured content is:

    the agent's answer                     content blocks
    a list of parts (see `untrusted.py`)   one block for each part
    any other value                        the value as text, and one block for each picture in it
    an error                               the error's message and hint, marked as an error
"""

from __future__ import annotations

import base64
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import Any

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
    Tool,
)

from ...base.formats.json_texts import read_texts
from ...errors import AIPError, InvalidPayload, NotFound, UnknownCapability
from ...models.input.model_tools import DOC_CHARS_MAX, TOOLS_MAX, error_text, result_text, text_and_pictures
from . import agent_keys, long_runs, waiting_calls
from .listing import PAGE_BYTES_MAX, Manifest, MappedCall, address, kind_of, named, offered, page, whole_names
from .schemas import Output, as_json, published
from .untrusted import RESULT_PARTS_MAX, clean

FOUND_MAX = 20  # The maximum number of agents that `find_agents` returns, since a model reads them all.
_OPEN: dict[str, Any] = {"type": "object", "additionalProperties": True}
# The keywords that make an output schema informative enough to publish.
_TELLING = ("$ref", "enum", "const", "properties", "oneOf", "allOf")
_PART_FIELDS = {
    "text": ("text",),
    "image": ("mime", "data"),
    "audio": ("mime", "data"),
    "blob": ("uri", "mime", "data"),
    "resource": ("uri", "mime", "text"),
    "link": ("uri", "mime", "name"),
}
_SCALARS = ("integer", "number", "boolean")


@dataclass(frozen=True, slots=True)
class _Offer:
    tool: Tool
    agent: str
    capability: str
    wraps: bool | None
    output: Output


class AgentTools:
    """The tools of a set of agents, by name. `manifests` maps each agent's name to its manifest."""

    def __init__(self, manifests: Mapping[str, Manifest], wait_s: float = long_runs.WAIT_S) -> None:
        """`wait_s` is how long a call waits for the run of a published plan."""
        self._wait_s = wait_s
        self._manifests = {name: _with_tools(manifest) for name, manifest in manifests.items()}
        offers = offered(manifests, "tool")
        self.is_search = len(offers) > TOOLS_MAX
        self._offers: dict[str, _Offer] = {}
        self.tools: Sequence[Tool] = SEARCH_TOOLS
        if not self.is_search:
            listed = {pair: _offer(name, *pair, manifests[pair[0]]) for name, pair in named(offers).items()}
            self.tools = [offer.tool for offer in listed.values()]
            self._offers = {name: listed[pair] for name, pair in whole_names(offers).items()}
            self._offers |= {offer.tool.name: offer for offer in listed.values()}

    def page(self, cursor: str | None, size_bytes_max: int = PAGE_BYTES_MAX) -> tuple[list[Tool], str | None]:
        """Return the tools after `cursor`, and the next page's cursor. Raise `InvalidPayload` for a bad cursor."""
        return page(self.tools, lambda tool: tool.name, cursor, size_bytes_max)

    def understand(self, name: str, arguments: Mapping[str, Any]) -> MappedCall | str:
        """Translate a tool call to an agent call, or return a search tool's answer directly.

        Raises `UnknownCapability` or `UserError`.
        """
        if self.is_search:
            match name:
                case "find_agents":
                    return self._find(str(arguments.get("query", "")))
                case "describe_agent":
                    return result_text(_described(self._manifest(_word(arguments, "agent"))))
                case "call_agent":
                    inner = read_texts(arguments, SEARCH_TOOLS[0].input_schema).get("arguments") or {}
                    if not isinstance(inner, Mapping):
                        raise InvalidPayload(
                            "call_agent: `arguments` must be an object of the capability's arguments"
                        )
                    agent, capability = _word(arguments, "agent"), _word(arguments, "capability")
                    manifest = self._manifest(agent)
                    output = _answers(manifest["capabilities"].get(capability, {}))
                    agent, inner, key = self._arguments(agent, manifest, capability, inner)
                    return MappedCall(agent, capability, inner, output=output, key=key)
        elif (offer := self._offers.get(name)) is not None:
            agent, inner, key = self._arguments(
                offer.agent, self._manifests[offer.agent], offer.capability, arguments
            )
            return MappedCall(agent, offer.capability, inner, offer.wraps, offer.output, key)
        raise UnknownCapability(f"there is no tool {clean(name, 100)!r}", hint="list the tools again")

    def _arguments(
        self, agent: str, manifest: Manifest, capability: str, given: Mapping[str, Any]
    ) -> tuple[str, dict[str, Any], str]:
        """Split a client's arguments into the agent's address, its own arguments, and the key in `wait_for_call` or ""."""
        takes = manifest["capabilities"].get(capability, {}).get("input") or _OPEN
        given, key = waiting_calls.split(given, takes)
        if agent_keys.has_argument(agent, manifest, takes):
            agent, given = agent_keys.split(agent, given)
        read = read_texts(given, takes)
        return (
            address(agent),
            long_runs.with_wait(read, self._wait_s) if _waits(manifest, takes) else read,
            key,
        )

    def _manifest(self, agent: str) -> Manifest:
        manifest = self._manifests.get(agent.partition("/")[0])
        if manifest is None:
            raise NotFound(f"there is no agent {clean(agent, 100)!r}", hint="find_agents lists them")
        return manifest

    def _find(self, query: str) -> str:
        """List the agents whose name, description or capabilities contain any word of the query, best matches first."""
        words = set(query.lower().split())
        hits = {
            name: sum(word in text for word in words)
            for name, manifest in self._manifests.items()
            if (text := _searched(name, manifest)) and (not words or any(word in text for word in words))
        }
        lines = [
            f"{name}: {_first_line(manifest.get('doc'))} [{', '.join(sorted(manifest['capabilities']))}]"
            for name in sorted(hits, key=lambda name: (-hits[name], name))[:FOUND_MAX]
            if (manifest := self._manifests[name])
        ]
        if len(hits) > FOUND_MAX:
            lines.append(f"and {len(hits) - FOUND_MAX} more: search for other words")
        return "\n".join(lines) or "no agent has any of these words; an empty query lists all"


def _with_tools(manifest: Manifest) -> Manifest:
    """Return the manifest without the capabilities that are resources or prompts."""
    specs = manifest["capabilities"]
    return {
        **manifest,
        "capabilities": {name: spec for name, spec in specs.items() if kind_of(spec) == "tool"},
    }


def _offer(name: str, agent: str, capability: str, manifest: Manifest) -> _Offer:
    spec = manifest["capabilities"][capability]
    gives, wraps = _output(published(spec.get("output") or {}))
    takes = _takes(manifest, spec)
    tool = Tool(
        name=name,
        title=f"{agent}.{capability}",
        description=clean(spec.get("doc") or manifest.get("doc") or capability, DOC_CHARS_MAX),
        input_schema=agent_keys.with_argument(takes)
        if agent_keys.has_argument(agent, manifest, takes)
        else takes,
        output_schema=gives,
    )
    return _Offer(tool, agent, capability, wraps, _answers(spec))


def _takes(manifest: Manifest, said: Mapping[str, Any]) -> dict[str, Any]:
    """Return the input schema to publish for a capability."""
    takes: dict[str, Any] = said.get("input") or _OPEN
    if takes.get("type") != "object":
        return _OPEN
    return (
        long_runs.with_argument(takes)
        if _waits(manifest, takes)
        else waiting_calls.with_argument(takes, said)
    )


def _waits(manifest: Manifest, takes: Mapping[str, Any]) -> bool:
    return "published" in manifest and long_runs.can_wait(takes)


def _answers(said: Mapping[str, Any]) -> Output:
    return Output(said.get("output") or {}, said.get("output_by_field"))


def _output(schema: Mapping[str, Any]) -> tuple[dict[str, Any] | None, bool | None]:
    """Return the output schema that a tool declares, and whether its answer is wrapped in `result`."""
    if not _is_telling(schema):
        return None, None
    if schema.get("type") == "object":
        return dict(schema), False
    inner = {keyword: value for keyword, value in schema.items() if keyword != "$defs"}
    wrapped = {"type": "object", "properties": {"result": inner}, "required": ["result"]}
    if "$defs" in schema:
        wrapped["$defs"] = schema["$defs"]  # References are resolved from the schema's root.
    return wrapped, True


def _is_telling(schema: Any) -> bool:
    """Return whether a schema says more than "a text", "an object" or "a list"."""
    if not isinstance(schema, Mapping):
        return False
    return (
        any(keyword in schema for keyword in _TELLING)
        or schema.get("type") in _SCALARS
        or any(map(_is_telling, schema.get("anyOf") or ()))
        or any(_is_telling(schema.get(keyword)) for keyword in ("items", "additionalProperties"))
    )


# Searches -------------------------------------------------------------------------------------------------------------------


def _word(arguments: Mapping[str, Any], name: str) -> str:
    value = arguments.get(name)
    if not isinstance(value, str) or not value:
        raise InvalidPayload(f"{name!r} is missing, or is not a text", hint="find_agents lists the agents")
    return value


def _described(manifest: Manifest) -> dict[str, Any]:
    """Return the part of a manifest that a client needs to call the agent, without internals such as its configuration."""
    capabilities = {
        name: {
            "doc": spec.get("doc") or "",
            "input": _takes(manifest, spec),
            "output": published(spec.get("output") or {}),
        }
        for name, spec in manifest["capabilities"].items()
        if spec.get("kind") != "stream" and not spec.get("named_only")
    }
    return {"doc": manifest.get("doc") or "", "capabilities": capabilities}


def _searched(name: str, manifest: Manifest) -> str:
    specs = manifest["capabilities"]
    docs = (str(spec.get("doc") or "") for spec in (manifest, *specs.values()))
    return " ".join([name, *specs, *docs]).lower()


def _first_line(doc: Any) -> str:
    return clean(str(doc or "").partition("\n")[0], DOC_CHARS_MAX)


_AGENT = {
    "type": "string",
    "description": "Its name, or NAME/KEY for one agent of several, such as guestbook/ada",
}

SEARCH_TOOLS = (
    Tool(
        name="call_agent",
        description="Call a capability of an agent. describe_agent has the arguments that it takes.",
        input_schema={
            "type": "object",
            "properties": {
                "agent": _AGENT,
                "capability": {"type": "string"},
                "arguments": {"type": "object", "additionalProperties": True},
            },
            "required": ["agent", "capability"],
        },
    ),
    Tool(
        name="describe_agent",
        description="Describe an agent: its capabilities, with the arguments and the answer of each.",
        input_schema={"type": "object", "properties": {"agent": _AGENT}, "required": ["agent"]},
    ),
    Tool(
        name="find_agents",
        description="Find agents by words in their names, descriptions and capabilities.",
        input_schema={"type": "object", "properties": {"query": {"type": "string"}}},
    ),
)


# Answers -------------------------------------------------------------------------------------------------------------------


def answer(result: Any, wraps: bool | None = None, output: Output | None = None) -> CallToolResult:
    """Convert an agent's answer to a tool result. `output` adapts the answer to the tool's output schema, and checks it.

    `wraps` says whether the structured content is nested under `result`. If it is None, there is no structured content.
    """
    if text := long_runs.still_running(result):
        # Report "still running" as an error, since a successful result would have to fit the output schema.
        return CallToolResult(content=[TextContent(text=text)], is_error=True)
    if output is not None:
        result = output.aliased(result)
    if wraps is None:
        return CallToolResult(content=content(result))
    plain = as_json(result)
    if output is not None and (problems := output.problems(plain)):
        text = (
            f"error: the tool has run, but its answer does not fit its output schema: {'; '.join(problems)}\n"
            "hint: NaN and infinity count as null, since JSON has no such numbers. The answer follows."
        )
        return CallToolResult(content=[TextContent(text=text), *content(result)], is_error=True)
    return CallToolResult(content=content(result), structured_content={"result": plain} if wraps else plain)


def failure(error: AIPError) -> CallToolResult:
    """Convert an error to a tool result, which the client's model can read in order to correct its call."""
    text = f"{error_text(error)}\nhint: {error.hint}" if error.hint else error_text(error)
    return CallToolResult(
        content=[
            TextContent(
                text=waiting_calls.still_waiting(error) or text + waiting_calls.how_to_continue(error)
            )
        ],
        is_error=True,
    )


def content(result: Any) -> list[ContentBlock]:
    parts = result if isinstance(result, list) else [result]
    if 0 < len(parts) <= RESULT_PARTS_MAX:
        blocks = [block for part in parts if (block := _block(part)) is not None]
        if len(blocks) == len(parts):
            return [
                item for part, block in zip(parts, blocks, strict=True) for item in _with_rest(part, block)
            ]
    pictures: dict[str, str] = {}
    text = TextContent(text=text_and_pictures(result, pictures))
    return [text, *(_picture(url) for url in pictures.values())]


def _with_rest(part: Mapping[str, Any], block: ContentBlock) -> list[ContentBlock]:
    """Return the block, followed by a text block with any fields of the part that it cannot hold, such as a caption."""
    rest = {name: value for name, value in part.items() if name not in ("type", *_PART_FIELDS[part["type"]])}
    return [block, TextContent(text=result_text(rest))] if rest else [block]


def _picture(url: str) -> ImageContent:
    mime, _, data = url.removeprefix("data:").partition(";base64,")
    return ImageContent(data=data, mime_type=mime)


def _block(part: Any) -> ContentBlock | None:
    """Convert one part of an answer to a content block. Return None if the value is not a part."""
    match part:
        case {"type": "text", "text": str(text)}:
            return TextContent(text=result_text(text))
        case {"type": "image", "mime": str(mime), "data": str() | bytes() as data}:
            return ImageContent(data=as_base64(data), mime_type=mime)
        case {"type": "audio", "mime": str(mime), "data": str() | bytes() as data}:
            return AudioContent(data=as_base64(data), mime_type=mime)
        case {"type": "blob", "uri": str(uri), "data": str() | bytes() as data}:
            blob = BlobResourceContents(uri=uri, mime_type=mime_in(part), blob=as_base64(data))
            return EmbeddedResource(resource=blob)
        case {"type": "resource", "uri": str(uri), "text": str(text)}:
            return EmbeddedResource(
                resource=TextResourceContents(uri=uri, mime_type=mime_in(part), text=text)
            )
        case {"type": "link", "uri": str(uri), "name": str(name)}:
            return ResourceLink(uri=uri, name=name, mime_type=mime_in(part))
    return None


def mime_in(part: Mapping[str, Any]) -> str | None:
    mime = part.get("mime")
    return mime if isinstance(mime, str) else None


def as_base64(data: str | bytes) -> str:
    return data if isinstance(data, str) else base64.b64encode(data).decode()
