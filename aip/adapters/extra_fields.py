"""Restores what frameworks lose of a conversation: the extra fields of an endpoint, and distinct ids of tool calls. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any


def distinct(answer: dict[str, Any], messages: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """`answer` with ids of tool calls that no earlier message has: some endpoints count from nought in every answer."""
    taken = {call["id"] for message in messages for call in message.get("tool_calls") or ()}
    calls = []
    for call in answer["tool_calls"]:
        unique, number = call["id"], len(taken)
        while unique in taken:
            unique, number = f"{call['id']}-{number}", number + 1
        taken.add(unique)
        calls.append({**call, "id": unique})
    return {**answer, "tool_calls": calls}


class ExtraFields:
    """Fields beyond OpenAI's format that an endpoint wants back beside its model's answers.

    Which these are differs between endpoints (docs/guides/models.md); here they are all that the framework's message lacks. A
    message is recognised by the id of its first tool call, or by its text.
    """

    def __init__(self) -> None:
        self._messages: dict[str, Mapping[str, Any]] = {}
        self.of_calls: dict[str, dict[str, Any]] = {}  # By id, as the `extra` of a part `{"call"}`.

    def keep(self, answer: Mapping[str, Any]) -> None:
        """Remember the message of an answer whose tool calls have the ids that the framework knows."""
        message = answer.get("message")
        if message and has_extra(message):
            calls = _renamed(message.get("tool_calls") or (), answer["tool_calls"])
            self.add({**message, "tool_calls": calls} if calls else message)

    def add(self, message: Mapping[str, Any]) -> None:
        """Remember a message that was kept elsewhere, such as in a checkpoint."""
        self._messages[_key(message)] = message
        of_message = {
            name: one for name, one in message.items() if name not in ("role", "content", "tool_calls")
        }
        for place, call in enumerate(message.get("tool_calls") or ()):
            own = {name: one for name, one in call.items() if name not in ("id", "type", "function")}
            if more := {
                name: one for name, one in call["function"].items() if name not in ("name", "arguments")
            }:
                own["function"] = more
            self.of_calls[call["id"]] = {"message": {} if place else of_message, "call": own}

    def of(self, answer: Mapping[str, Any]) -> Mapping[str, Any] | None:
        """The message that was kept of an answer."""
        return self._messages.get(_key({"content": answer["text"], "tool_calls": answer["tool_calls"]}))

    def restored(self, messages: Iterable[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        """The framework's messages with the fields that it has lost."""
        return [self._restored(one) if one.get("role") == "assistant" else one for one in messages]

    def _restored(self, message: Mapping[str, Any]) -> Mapping[str, Any]:
        kept = self._messages.get(_key(message))
        if kept is None:
            return message
        restored = _merged(message, kept)
        if isinstance(kept.get("content"), list):  # Thinking, as a part of it.
            restored["content"] = kept["content"]
        if message.get("tool_calls"):
            by_id = {call["id"]: call for call in kept["tool_calls"]}
            restored["tool_calls"] = [
                _merged(call, by_id.get(call.get("id"), {})) for call in message["tool_calls"]
            ]
        return restored


def _key(message: Mapping[str, Any]) -> str:
    if calls := message.get("tool_calls"):
        return f"call {calls[0].get('id')}"
    content = message.get("content")
    parts = content if isinstance(content, list) else [{"type": "text", "text": content or ""}]
    return "text " + "".join(str(part.get("text", "")) for part in parts if part.get("type") == "text")


def has_extra(message: Mapping[str, Any]) -> bool:
    return (
        not message.keys() <= {"role", "content", "tool_calls"}
        or isinstance(message.get("content"), list)
        or any(
            not (
                call.keys() <= {"id", "type", "function"} and call["function"].keys() <= {"name", "arguments"}
            )
            for call in message.get("tool_calls") or ()
        )
    )


def _merged(given: Mapping[str, Any], kept: Mapping[str, Any]) -> dict[str, Any]:
    """The framework's fields over the kept ones: it may have changed some, such as the arguments of a call."""
    merged = {**kept, **given}
    if isinstance(given.get("function"), Mapping) and isinstance(kept.get("function"), Mapping):
        merged["function"] = {**kept["function"], **given["function"]}
    return merged


def _renamed(calls: Iterable[Mapping[str, Any]], known: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    return [{**call, "id": same["id"]} for call, same in zip(calls, known, strict=True)]
