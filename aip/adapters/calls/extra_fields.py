"""Restores what frameworks drop from a conversation: an endpoint's extra fields, and unique tool call ids. Does no I/O."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any


def distinct(answer: dict[str, Any], messages: Iterable[Mapping[str, Any]]) -> dict[str, Any]:
    """Return `answer` with tool call ids that no earlier message uses. Some endpoints restart their ids in every answer."""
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
    """Remembers the non-standard fields of a model's answers, which the endpoint expects back in later requests.

    The fields differ between endpoints (docs/guides/models.md), so every field that the framework's message lacks is restored.
    A message is recognised by the id of its first tool call, or by its text.
    """

    def __init__(self) -> None:
        self._messages: dict[str, Mapping[str, Any]] = {}
        self.of_calls: dict[str, dict[str, Any]] = {}  # The non-standard fields of each tool call, by its id.

    def keep(self, answer: Mapping[str, Any]) -> None:
        """Remember an answer's raw message, under the tool call ids that the framework uses."""
        message = answer.get("message")
        if message and has_extra(message):
            calls = _renamed(message.get("tool_calls") or (), answer["tool_calls"])
            self.add({**message, "tool_calls": calls} if calls else message)

    def add(self, message: Mapping[str, Any]) -> None:
        """Remember the non-standard fields of a model's `message`, which may come from a checkpoint or a chat's history."""
        self._messages[_key(message)] = message
        of_message = {
            name: value for name, value in message.items() if name not in ("role", "content", "tool_calls")
        }
        for place, call in enumerate(message.get("tool_calls") or ()):
            of_call = {name: value for name, value in call.items() if name not in ("id", "type", "function")}
            if more := {
                name: value for name, value in call["function"].items() if name not in ("name", "arguments")
            }:
                of_call["function"] = more
            self.of_calls[call["id"]] = {"message": {} if place else of_message, "call": of_call}

    def of(self, answer: Mapping[str, Any]) -> Mapping[str, Any] | None:
        """Return the remembered message for an answer, if any."""
        return self._messages.get(_key({"content": answer["text"], "tool_calls": answer["tool_calls"]}))

    def restored(self, messages: Iterable[Mapping[str, Any]]) -> list[Mapping[str, Any]]:
        """Return the framework's messages with their dropped fields restored."""
        return [self._restored(msg) if msg.get("role") == "assistant" else msg for msg in messages]

    def _restored(self, message: Mapping[str, Any]) -> Mapping[str, Any]:
        stored = self._messages.get(_key(message))
        if stored is None:
            return message
        restored = _merged(message, stored)
        if isinstance(stored.get("content"), list):  # The model's reasoning is one of the content parts.
            restored["content"] = stored["content"]
        if message.get("tool_calls"):
            by_id = {call["id"]: call for call in stored["tool_calls"]}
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
    """Merge two messages or tool calls. Fields of `given` win, since the framework may have changed some, such as arguments."""
    merged = {**kept, **given}
    if isinstance(given.get("function"), Mapping) and isinstance(kept.get("function"), Mapping):
        merged["function"] = {**kept["function"], **given["function"]}
    return merged


def _renamed(calls: Iterable[Mapping[str, Any]], known: Iterable[Mapping[str, Any]]) -> list[dict[str, Any]]:
    return [{**call, "id": same["id"]} for call, same in zip(calls, known, strict=True)]
