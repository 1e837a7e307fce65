"""Complete messages as protocols carry them: with files, structured data and the sender's metadata.

    class Clerk(aip.Agent):
        @aip.capability
        async def ask(self, message: aip.Message) -> str:
            return f"You sent {len(message.parts)} parts, and wrote: {message.text}"

An agent whose parameters are plain values gets the text or the data of a message as its arguments (`aip.messaging.content`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any, Literal

TYPE: Literal["message"] = "message"
# The schema of a question whose answer is a complete message. Callers that do not know `x-aip` may answer with a string.
MESSAGE_FIELD = {"type": "string", "x-aip": TYPE}


@dataclass(frozen=True, slots=True)
class Message:
    """A message sent to an agent, or returned by an agent as its answer.

    `parts` have the forms of a tool's answer (docs/guides/tools.md): `{"type": "text", "text": …}`, `{"type": "data", "data":
    …}`, `{"type": "blob", "uri": …, "mime": …, "data": …}` and others.
    """

    parts: list[dict[str, Any]] = field(default_factory=list)
    id: str = ""  # The id that the sender chose.
    conversation: str = ""
    metadata: dict[str, Any] = field(default_factory=dict)
    type: Literal["message"] = TYPE

    @property
    def text(self) -> str:
        """The text parts, joined by newlines."""
        return text_of(self.parts)


def text_of(parts: Sequence[Mapping[str, Any]]) -> str:
    """Join the text parts of a message with newlines."""
    return "\n".join(str(part.get("text", "")) for part in parts if part.get("type") == "text")


def text_message(text: str) -> dict[str, Any]:
    """Wrap a text in a message with one text part."""
    return {"type": TYPE, "parts": [{"type": "text", "text": text}]}


def is_message(value: object) -> bool:
    """Return whether a plain value is a serialised `Message`."""
    # `dict` comes first, because `isinstance` with only `Mapping` takes several times as long.
    return (
        isinstance(value, (dict, Mapping))
        and value.get("type") == TYPE
        and isinstance(value.get("parts"), list)
    )


def takes_message(field: Mapping[str, Any], schema: Mapping[str, Any]) -> bool:
    """Return whether a field of a JSON Schema has the type `Message`."""
    name = str(field.get("$ref", "")).rpartition("/")[2]
    definition = schema.get("$defs", {}).get(name, field)
    return bool(definition.get("properties", {}).get("type", {}).get("const") == TYPE)
