"""Converts conversations, turns and events to the plain dicts that clients receive (docs/guides/chat.md)."""

from __future__ import annotations

from collections.abc import Container, Mapping, Sequence
from typing import Any

import msgspec

from ..documents.passages import citations
from ..errors import MAY_HAVE_ACTED, ErrorRecord
from ..file import FILES_MAX, links_in
from ..models.input.model_tools import cut
from ..results.chat import (
    FAILED_TOOL,
    ChatMessage,
    ConversationRow,
    Interrupt,
    TurnEvent,
    TurnOutcome,
    TurnView,
)
from ..results.messages import WaitingMessage
from ..runtime import codec
from ..runtime.new_message import IN_BACKGROUND
from .chat_branches import may_have_acted
from .chat_log import CANCELLED, DONE, OPEN, Chat, Output, Turn, call_of, size_of
from .chat_order import position_of
from .chat_output import ESTIMATED, UNITS
from .turn_log import Cursor, Event, text_of

RESULT_CHARS_MAX = 16_000  # The maximum number of characters of a tool's result that clients see.
# The maximum total size of the turns in one response to a client. The response may contain four copies of each text, and must
# fit in 64 MiB.
VIEW_BYTES_MAX = 15 * 2**20
AWAITED = {
    "approval": "an approval",
    "question": "your answer to its question",
    "doubt": "an operator to check whether an action took place",
}
IN_DOUBT = "This is being checked, since it may already have been carried out. Do not repeat the request."
# The notice of a turn that has acted lists this many calls, and cuts each call and each result to this many characters.
CARRIED_OUT_MAX, CARRIED_OUT_CHARS_MAX = 20, 200
ACTED_HINT = "this turn may have acted, so check what it has done before its message is repeated"


def conversation(chat: Chat) -> ConversationRow:
    return {
        "conversation": chat.id,
        "agent": chat.agent,
        "address": chat.address,
        "title": chat.title,
        "created_at_s": chat.created_at,
        "changed_at_s": chat.changed_at,
        "turn_count": chat.turn_count,
        "state": chat.state,
        "usage": _usage(chat.usage),
        "temporary": chat.is_temporary,
        "user": chat.user,
    }


def outcome(turn: Turn, output: Output, interrupts: list[Interrupt]) -> TurnOutcome:
    answer = codec.decode(output.answer) if output.answer else text_of(output.events)
    view: TurnOutcome = {
        "turn": turn.id,
        "state": turn.state,
        "answer": answer if turn.state == DONE else None,
        "usage": _usage(output.usage),
        "error": error(final_error(turn)),
        "interrupts": interrupts,
    }
    if turn.opened_by:
        view["unprompted"] = True
    if any(name.endswith(IN_BACKGROUND) for name in turn.effects.values()):
        view["started_work"] = True
    if output.left_out:
        view["left_out"] = list(output.left_out)
    if (turn.state == CANCELLED and turn.effects) or (turn.error is not None and may_have_acted(turn)):
        view["notice"] = _acted(turn, view)
    if turn.pauses:
        view["overtaken"] = True
    if turn.is_in_background:
        view["in_background"] = True
    return view


def _acted(turn: Turn, view: TurnOutcome) -> str:
    """Return the notice of a turn that may have acted and has no answer, and add its `carried_out` to `view`.

    The notice has only what the person's own calls were given and have returned. It never quotes an error.
    """
    ending = "This was stopped" if turn.state == CANCELLED else "This could not be finished"
    approved = {verdict.tool_call for verdict in turn.decisions if verdict.decision == "approved"}
    events = turn.output.events if turn.effects else ()
    results = {
        e.id: e.text
        for e in events
        if e.kind == "tool_result" and not e.text.startswith((*FAILED_TOOL, "refused: "))
    }
    done = [
        e for e in events if e.kind == "tool_call" and e.id in results and (e.is_effect or e.id in approved)
    ]
    if not done:
        return f"{ending}, but it may already have been carried out. Check that before you repeat it."
    calls = view["carried_out"] = [_in_a_line(f"{call.name} {call.text}") for call in done]
    lines = [f"- {words}: {_in_a_line(results[call.id])}" for words, call in zip(calls, done, strict=True)]
    lines[CARRIED_OUT_MAX:] = [f"- and {more} more"] if (more := len(lines[CARRIED_OUT_MAX:])) else []
    return "\n".join(
        (
            f"{ending}, but these steps were done:",
            *lines,
            "Do not repeat them, and check before you ask for the rest.",
        )
    )


def _in_a_line(text: str) -> str:
    line = " ".join(text.split())
    return line if len(line) <= CARRIED_OUT_CHARS_MAX else f"{line[: CARRIED_OUT_CHARS_MAX - 1]}…"


def final_error(turn: Turn) -> ErrorRecord | None:
    """Return the error that ended a turn. It is not retryable if the turn may have acted, since a new turn would act again."""
    if (record := turn.error) is None or not may_have_acted(turn):
        return record
    # The hint of a retryable error is about the retry.
    hint = f"{record.hint}; {ACTED_HINT}" if record.hint and not record.retryable else ACTED_HINT
    return ErrorRecord(record.code, record.message, False, hint, {**record.details, MAY_HAVE_ACTED: True})


def notice(kinds: Container[str]) -> str:
    """Return the text that tells a user why their message is queued behind an earlier turn.

    `kinds` names what that turn is waiting for, such as "approval" or "question".
    """
    awaited = (
        " and for ".join(words for kind, words in AWAITED.items() if kind in kinds) or "a time or an event"
    )
    return f"This message is answered after an earlier one, which waits for {awaited}."


def latest(chat: Chat, last: int) -> list[int]:
    """Return the indexes of the newest `last` turns of `chat`, oldest first.

    An older turn is included too if later turns overtook it and it is still unfinished. It is also included if its late answer
    falls among the newest turns.
    """
    branch, places, size_bytes = chat.branch() if last > 0 else [], list[int](), 0
    for place in reversed(branch):
        turn = chat.turns[place]
        if len(places) < last or (
            turn.pauses and (turn.state in OPEN or position_of(turn, place).place >= branch[-last])
        ):
            if (
                size_bytes := size_bytes + size_of(msgspec.structs.replace(turn, pauses=()))
            ) > VIEW_BYTES_MAX:
                break
            places.append(place)
    return places[::-1]


def messages(chat: Chat, views: Mapping[int, TurnView]) -> list[ChatMessage]:
    """Return the prompts and answers of the turns in `views`, in chronological order."""
    by_position: dict[tuple[int, int], ChatMessage] = {}
    for place, view in views.items():
        prompt = ChatMessage(
            role="user", text=view["prompt"], turn=view["turn"], state=view["state"], interrupts=[], notice=""
        )
        if "unprompted" not in view:
            by_position[place, -1] = prompt
        by_position[position_of(chat.turns[place], place)] = {
            **prompt,
            "role": "assistant",
            "text": view["text"],
            "interrupts": view["interrupts"],
            "notice": view.get("notice", ""),
        }
    return [by_position[position] for position in sorted(by_position)]


def whole(chat: Chat, turn: Turn, output: Output, interrupts: list[Interrupt]) -> TurnView:
    cursor = Cursor()
    events = [event(item, cursor := cursor.behind(item)) for item in output.events]
    return {
        "conversation": chat.id,
        **outcome(turn, output, interrupts),
        "prompt": "" if turn.opened_by else turn.prompt,
        "at_s": turn.at,
        "changed_at_s": turn.at,
        "text": text_of(output.events),
        "events": events,
        "decisions": [msgspec.structs.asdict(decision) for decision in turn.decisions],
        "rating": turn.rating,
        "comment": turn.comment,
        "cursor": str(cursor),
    }


def event(logged: Event, cursor: Cursor) -> TurnEvent:
    if logged.kind == "text":
        return {"type": "text", "cursor": str(cursor), "text": logged.text}
    view: TurnEvent = {"type": logged.kind, "cursor": str(cursor), "id": logged.id, "name": logged.name}
    if logged.kind == "tool_call":
        return {**view, "arguments": msgspec.json.decode(logged.text)}
    if cited := citations(logged.name, logged.text):
        view["citations"] = cited
    if files := links_in(logged.text):
        view["files"] = [file.link for file in files[:FILES_MAX]]
    return {**view, "result": cut(logged.text, RESULT_CHARS_MAX)}


def error(record: ErrorRecord | None) -> dict[str, Any] | None:
    return None if record is None else msgspec.structs.asdict(record)


def interrupts(waiting: WaitingMessage, events: Sequence[Event]) -> list[Interrupt]:
    """Convert a waiting message's approval or questions to `Interrupt`s, the requests for input that chat clients show."""

    def interrupt(name: str, question: str, schema: dict[str, Any] | None) -> Interrupt:
        return {
            "id": f"{waiting['message']}/{name}",
            "question": question,
            "schema": schema,
            "kind": waiting["kind"],
            "agent": waiting["agent"],
            "capability": waiting["capability"],
            "arguments": waiting["arguments"],
            "approvers": waiting["approvers"],
            "mine": waiting["mine"],
            "tool_call": call_of(waiting["capability"], waiting["arguments"], events),
            "expires_at_s": waiting["expires_at"],
        }

    if waiting["kind"] == "question":
        asked = waiting["questions"]
        return [
            interrupt(item.get("id", ""), item.get("text", ""), item.get("schema") or {}) for item in asked
        ]
    question = waiting["question"]
    # An approval's question ends with the call and its arguments. Remove that part, since clients show it separately.
    if waiting["agent"]:
        call = f" {waiting['agent'].partition('/')[0]}.{waiting['capability']} with "
        question = question.partition(call)[0]
    return [interrupt(waiting["approval"], question, None)]


def _usage(usage: Mapping[str, int]) -> dict[str, int]:
    units = (*UNITS, ESTIMATED) if usage.get(ESTIMATED) else UNITS
    return {unit: usage.get(unit, 0) for unit in units}
