"""Exposes agent capabilities as MCP prompts, and converts their answers to prompt messages. Does no I/O.

A prompt is a capability marked with `prompt=True`. It is named like a tool (`listing`). Clients send its arguments as strings.
It returns either a text, which becomes a user message, or a list of chat messages:

    [{"role": "user", "content": "Who was Ada?"}, {"role": "assistant", "content": {"type": "image", "mime": …, "data": …}}]

An MCP message has a single content block, so a message with several parts becomes several messages. Any other answer becomes a
user message, with the content that a tool result would have.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from mcp_types import ContentBlock, Prompt, PromptArgument, PromptMessage, TextContent

from ...base.formats.json_texts import read_texts
from ...errors import AgentFailed, UnknownCapability
from ...models.input.model_tools import DOC_CHARS_MAX
from .listing import PAGE_BYTES_MAX, Manifest, MappedCall, address, named, offered, page, whole_names
from .tools import content
from .untrusted import clean


class AgentPrompts:
    """The prompts of a set of agents, by name. `manifests` maps each agent's name to its manifest."""

    def __init__(self, manifests: Mapping[str, Manifest]) -> None:
        offers = offered(manifests, "prompt")
        listed = named(offers)
        self._offers = whole_names(offers) | listed
        self._takes = {
            name: manifests[agent]["capabilities"][capability].get("input") or {}
            for name, (agent, capability) in self._offers.items()
        }
        self.prompts = [
            _prompt(name, agent, capability, manifests[agent]) for name, (agent, capability) in listed.items()
        ]

    def page(
        self, cursor: str | None, size_bytes_max: int = PAGE_BYTES_MAX
    ) -> tuple[list[Prompt], str | None]:
        return page(self.prompts, lambda prompt: prompt.name, cursor, size_bytes_max)

    def understand(self, name: str, arguments: Mapping[str, Any]) -> MappedCall:
        """Return the agent call that produces a prompt. Raise `UnknownCapability` for an unknown name."""
        if name not in self._offers:
            raise UnknownCapability(f"there is no prompt {clean(name, 100)!r}", hint="list the prompts again")
        agent, capability = self._offers[name]
        return MappedCall(address(agent), capability, read_texts(arguments, self._takes[name]))

    def takes(self, name: str) -> Mapping[str, Any]:
        """Return the schema of a prompt's arguments. Raise `UnknownCapability` for an unknown name."""
        self.understand(name, {})
        return self._takes[name]


def _prompt(name: str, agent: str, capability: str, manifest: Manifest) -> Prompt:
    spec = manifest["capabilities"][capability]
    takes = spec.get("input") or {}
    properties, required = takes.get("properties"), takes.get("required")
    arguments = [
        PromptArgument(
            name=argument,
            description=_description(schema),
            required=isinstance(required, list) and argument in required,
        )
        for argument, schema in (properties.items() if isinstance(properties, Mapping) else ())
    ]
    doc = clean(spec.get("doc") or manifest.get("doc") or capability, DOC_CHARS_MAX)
    return Prompt(name=name, title=f"{agent}.{capability}", description=doc, arguments=arguments)


def _description(schema: Any) -> str | None:
    text = schema.get("description") if isinstance(schema, Mapping) else None
    return clean(text, DOC_CHARS_MAX) if isinstance(text, str) else None


def messages(result: Any) -> list[PromptMessage]:
    """Convert an agent's answer to prompt messages. Raise `AgentFailed` for a role that MCP does not support."""
    converted: list[PromptMessage] = []
    chat = result if isinstance(result, list) and result and all(map(_is_message, result)) else None
    for message in chat or [{"role": "user", "content": result}]:
        role = message["role"]
        if role not in ("user", "assistant"):
            raise AgentFailed(
                f"the prompt has a message with the role {clean(str(role), 100)!r}",
                hint="a prompt's messages have the role user or assistant",
            )
        converted += [PromptMessage(role=role, content=block) for block in _blocks(message["content"])]
    return converted


def _is_message(value: Any) -> bool:
    return isinstance(value, Mapping) and "role" in value and "content" in value


def _blocks(said: Any) -> list[ContentBlock]:
    """Convert message content to blocks. Unlike tool results, texts are not truncated: the user asked for this prompt."""
    match said:
        case str() | {"type": "text", "text": str()}:
            return [TextContent(text=said if isinstance(said, str) else said["text"])]
        case [_, *_] if all(isinstance(part, str | Mapping) for part in said):
            return [block for part in said for block in _blocks(part)]
    return content(said)
