"""Encodes agents' questions and their answers as ordinary messages, for protocols without a question type. Does no I/O.

`message` is always a dict from `aip.messaging.views`. Questions and answers are complete messages (`aip.Message`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from ..errors import InvalidPayload
from ..message import MESSAGE_FIELD, TYPE, text_of

Json = Mapping[str, Any]


def questions_in(message: Json) -> Sequence[Json]:
    """Return the open questions of a message, with defaults for any missing fields."""
    questions = [question for wait in message.get("waits", ()) for question in wait.get("questions", ())]
    if not questions and message["state"] == "asking":
        questions = message["error"]["details"].get("questions", [])
    return [{"name": "", "text": "", "kind": "question", **question} for question in questions]


def question_of(message: Json) -> dict[str, Any]:
    """Build the agent's message for its open questions: their texts, plus the schemas of answers that are not plain text."""
    questions = questions_in(message)
    parts: list[dict[str, Any]] = [{"type": "text", "text": q["text"] or q["kind"]} for q in questions]
    schemas = {q["name"] or q["id"]: q["schema"] for q in questions if not _takes_text(q)}
    if schemas:
        parts.append({"type": "data", "data": {"schemas": schemas}})
    return {"type": TYPE, "role": "agent", "parts": parts}


def answers_in(asked: Sequence[Json], given: Json) -> dict[str, Any]:
    """Convert a client's message to answers, by question id. Raise `InvalidPayload` if it does not match the questions.

    A single question is answered by the message's data, or else by its text. Several need an object keyed by their names or
    ids.
    """
    data = [part["data"] for part in given["parts"] if part["type"] == "data"]
    text = text_of(given["parts"])
    if len(asked) == 1:
        return {asked[0]["id"]: _answer(asked[0], given, data, text)}
    names = {name: q["id"] for q in asked for name in (q["id"], q["name"]) if name}
    if not data or not isinstance(data[0], Mapping) or not set(data[0]) <= set(names):
        raise InvalidPayload(
            f"the agent asks {len(asked)} questions, but the message has no data object keyed by their names or ids",
            hint=f"answer with an object as data, with: {', '.join(q['name'] or q['id'] for q in asked)}",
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
                return text  # The agent will ask again, and say what it expects.
        case "object" if len(schema.get("properties", {})) == 1:
            return {next(iter(schema["properties"])): text}
    return text


def _takes_text(question: Json) -> bool:
    """Return whether the question accepts any text as its answer."""
    return question.get("schema") in (None, {}, {"type": "string"}, MESSAGE_FIELD)
