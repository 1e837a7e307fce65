"""Questions of agents, and their answers, in protocols that have only messages for both. Pure.

`message` is a map, as `aip.messaging.views` shows a message. Questions and answers are whole messages (`aip.Message`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ..errors import InvalidPayload
from ..message import MESSAGE_FIELD, TYPE, text_of

Json = Mapping[str, Any]


def questions_in(message: Json) -> Sequence[Json]:
    """The questions of a message that asks, with all their fields."""
    found = [one for wait in message.get("waits", ()) for one in wait.get("questions", ())]
    if not found and message["state"] == "asking":
        found = message["error"]["details"].get("questions", [])
    return [{"name": "", "text": "", "kind": "question", **one} for one in found]


def question_of(message: Json) -> dict[str, Any]:
    """The agent's questions as its message: their texts, and the schemas of answers that are more than a text."""
    asked = questions_in(message)
    parts: list[dict[str, Any]] = [{"type": "text", "text": one["text"] or one["kind"]} for one in asked]
    schemas = {one["name"] or one["id"]: one["schema"] for one in asked if not _takes_text(one)}
    if schemas:
        parts.append({"type": "data", "data": {"schemas": schemas}})
    return {"type": TYPE, "role": "agent", "parts": parts}


def answers_in(asked: Sequence[Json], given: Json) -> dict[str, Any]:
    """A client's message as the answers to questions, by their ids. Raises `InvalidPayload`.

    One question is answered by the message's data, else by its text. Several are answered by an object with their names or ids.
    """
    data = [part["data"] for part in given["parts"] if part["type"] == "data"]
    text = text_of(given["parts"])
    if len(asked) == 1:
        return {asked[0]["id"]: _answer(asked[0], given, data, text)}
    names = {name: one["id"] for one in asked for name in (one["id"], one["name"]) if name}
    if not data or not isinstance(data[0], Mapping) or not set(data[0]) <= set(names):
        raise InvalidPayload(
            f"the agent asks {len(asked)} questions",
            hint=f"answer with an object as data, with: {', '.join(one['name'] or one['id'] for one in asked)}",
        )
    return {names[name]: value for name, value in data[0].items()}


def _answer(question: Json, given: Json, data: Sequence[Any], text: str) -> Any:
    schema = question.get("schema") or {}
    if schema == MESSAGE_FIELD:
        return dict(given)
    if data:
        value = data[0]
        is_named = isinstance(value, Mapping) and set(value) <= {question["id"], question["name"]} - {""}
        return next(iter(value.values())) if is_named and value else value
    match schema.get("type"):
        case "boolean" if text.strip().lower() in ("yes", "true", "no", "false"):
            return text.strip().lower() in ("yes", "true")
        case "integer" | "number":
            try:
                return int(text) if schema["type"] == "integer" else float(text)
            except ValueError:
                return text  # The agent asks again, and says what it wants.
        case "object" if len(schema.get("properties", {})) == 1:
            return {next(iter(schema["properties"])): text}
    return text


def _takes_text(question: Json) -> bool:
    """Whether any text is an answer."""
    return question.get("schema") in (None, {}, {"type": "string"}, MESSAGE_FIELD)
