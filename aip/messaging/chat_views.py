"""Conversations, turns and their events as plain maps: the form in which clients see them (docs/guides/chat.md)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any

import msgspec

from ..errors import ErrorRecord
from ..ids import capability_name
from ..runtime import codec
from .chat_output import UNITS
from .chats import DONE, Chat, Output, Turn
from .turn_log import Cursor, Event, text_of

Json = dict[str, Any]


def conversation(chat: Chat) -> Json:
    return {
        "conversation": chat.id,
        "agent": chat.agent,
        "address": chat.address,
        "title": chat.title,
        "created_at_s": chat.created_at,
        "changed_at_s": chat.changed_at,
        "turn_count": len(chat.turns),
        "state": (chat.first_open() or chat.turns[-1]).state,
        "usage": _usage([one.output.usage for one in chat.turns]),
        "temporary": chat.is_temporary,
    }


def outcome(turn: Turn, output: Output, interrupts: list[Json]) -> Json:
    """The fields that a turn and its last event share."""
    answer = codec.decode(output.answer) if output.answer else text_of(output.events)
    return {
        "turn": turn.id,
        "state": turn.state,
        "answer": answer if turn.state == DONE else None,
        "usage": _usage([output.usage]),
        "error": error(turn.error),
        "interrupts": interrupts,
    }


def whole(chat: Chat, turn: Turn, output: Output, interrupts: list[Json]) -> Json:
    cursor = Cursor()
    events = [event(one, cursor := cursor.behind(one)) for one in output.events]
    return {
        "conversation": chat.id,
        **outcome(turn, output, interrupts),
        "prompt": turn.prompt,
        "at_s": turn.at,
        "text": text_of(output.events),
        "events": events,
        "cursor": str(cursor),
    }


def event(one: Event, cursor: Cursor) -> Json:
    if one.kind == "text":
        return {"type": "text", "cursor": str(cursor), "text": one.text}
    content = (
        {"arguments": msgspec.json.decode(one.text)} if one.kind == "tool_call" else {"result": one.text}
    )
    return {"type": one.kind, "cursor": str(cursor), "id": one.id, "name": one.name, **content}


def error(record: ErrorRecord | None) -> Json | None:
    return None if record is None else msgspec.structs.asdict(record)


def interrupts(waiting: Mapping[str, Any], is_mine: bool, events: Sequence[Event]) -> list[Json]:
    """The approval or the questions of a message that waits (`views.waiting`)."""
    shared = {
        **{name: waiting[name] for name in ("kind", "agent", "capability", "arguments", "approvers")},
        "mine": is_mine,
        "tool_call": _call_of(waiting, events),
        "expires_at_s": waiting["expires_at"],
    }
    if waiting["kind"] == "approval":
        question = waiting["question"]
        if waiting["agent"]:  # The arguments stand beside it.
            call = f" {waiting['agent'].partition('/')[0]}.{waiting['capability']} with "
            question = question.partition(call)[0]
        id = f"{waiting['message']}/{waiting['approval']}"
        return [{"id": id, "question": question, "schema": None, **shared}]
    return [
        {
            "id": f"{waiting['message']}/{one.get('id', '')}",
            "question": one.get("text", ""),
            "schema": one.get("schema") or {},
            **shared,
        }
        for one in waiting["questions"]
    ]


def _call_of(waiting: Mapping[str, Any], events: Sequence[Event]) -> str:
    """The id of the call without a result that waits; "" if that is not clear."""
    answered = {one.id for one in events if one.kind == "tool_result"}
    calls = [one for one in events if one.kind == "tool_call" and one.id not in answered]
    if len(calls) > 1 and waiting["capability"]:
        calls = [one for one in calls if capability_name(one.name).endswith(waiting["capability"])]
    if len(calls) > 1 and isinstance(asked := waiting["arguments"], dict):
        calls = [one for one in calls if _is_part(msgspec.json.decode(one.text), asked)]
    return calls[0].id if len(calls) == 1 else ""


def _is_part(given: Any, whole: Mapping[str, Any]) -> bool:
    return isinstance(given, dict) and all(whole.get(name) == value for name, value in given.items())


def _usage(each: Iterable[Mapping[str, int]]) -> dict[str, int]:
    found = list(each)
    return {unit: sum(one.get(unit, 0) for one in found) for unit in UNITS}
