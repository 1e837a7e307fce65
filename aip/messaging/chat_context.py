"""Builds the `history` argument of a turn from its conversation's log (`aip/models/input/chat_history.py`).

The history is part of the identity of a turn's durable work, and the turn's transcript refers to it. Later versions must
therefore build the same history for a stored turn: a new format needs a new field of `Turn`, like `is_detailed`.
"""

from __future__ import annotations

import hashlib
from bisect import bisect_right
from collections.abc import Iterator, Sequence
from typing import Any, NamedTuple

import msgspec

from ..models.input.chat_history import History
from ..models.input.model_tools import cut
from ..runtime import codec
from .chat_log import CANCELLED, DONE, HELD, Chat, Output, Position, Turn
from .chat_order import agent_state, seen_from
from .turn_log import Event

HISTORY_BYTES_MAX = 512 * 2**10  # The maximum size of the history that an agent receives with each new turn.
# In a history, a turn's answer is limited to this size, and so are its tool calls. Even a turn with the longest prompt then
# fits within `HISTORY_BYTES_MAX`.
PART_BYTES_MAX = 120 * 2**10
RESULTS_BYTES_MAX = 3 * 2**20  # The latest tool results are included in full, up to this additional size.
RESULT_CHARS = 300  # Older tool results are cut to this length.

STOPPED = (
    "[The user stopped this turn here. Its tool calls that have a result were made, and are not undone.]"
)
FAILED = (
    "[This turn ended in an error here. Its tool calls that have a result were made, and are not undone.]"
)
REPLACED = "[A message that the user has since edited, removed or had answered again.]"
STANDS = "[These tool calls were made for a replaced message, and are not undone. Do not repeat what they have done.]"
WITHDRAWN = "not approved: the request for approval was withdrawn when the turn ended"
CUT_OFF = "no result: the turn ended during this call. It may have taken effect: check before you repeat it"
NO_RESULT_YET = (
    "no result yet: this call waits for a person's approval, and then goes on by itself. Do not call it again"
)
WAITS = "[This request waits for a person's approval, and goes on by itself. Do not make it again or say that it is done.]"
ANSWERED_LATER = (
    "[This request had to wait for a person's approval. Its outcome follows later in this conversation.]"
)
RESUMED = "[This is no new request. The next answer belongs to this earlier message, which had to wait for an approval:]"
QUOTED_CHARS = 300  # The length of the prompt that is quoted before a late answer.
# Agents sort turns by time. An answer that arrived after later turns is dated this long after the last of those turns.
RANK_S = 1e-6


class _Entry(NamedTuple):
    """A prompt and its answer in a conversation's history.

    `number` is the turn's index plus 1. It is 0 for a turn that a regenerated or edited turn has replaced.
    """

    position: Position
    turn: Turn
    number: int


def history(chat: Chat, place: int) -> History:
    """Return the history that the agent receives for the turn at index `place`."""
    messages = [message for pair in _latest(_sized(chat, place)) for message in pair]
    if not chat.turns[place].is_detailed:
        return [message for message in messages if message["content"]]
    _bound_results(messages)
    if state := agent_state(chat, place):
        messages = messages or [{"role": "assistant", "content": "", "turn": {}}]
        messages[-1]["turn"]["state"] = codec.decode(state)
    return messages


def is_shortened(chat: Chat, place: int) -> bool:
    """Return whether the oldest turns are dropped from this turn's history."""
    # Skip the exact count for small conversations: a history is always less than four times the size of the stored turns.
    may_be = chat.size_bytes > HISTORY_BYTES_MAX // 4
    return may_be and sum(size_bytes for size_bytes, _ in _sized(chat, place)) > HISTORY_BYTES_MAX


def _sized(chat: Chat, place: int) -> list[tuple[int, History]]:
    entries = sorted(_entries(chat, place), key=lambda entry: entry.position)
    if not chat.turns[place].is_detailed:
        return [_plain(turn) for _, turn, number in entries if number and _has_spoken(turn)]
    return [
        _detailed(turn, number)
        for _, turn, number in entries
        if any(event.kind == "tool_call" for event in turn.output.events) or (number and _has_spoken(turn))
    ]


def _entries(chat: Chat, reader: int) -> Iterator[_Entry]:
    """Yield the entries of the conversation history for the turn `chat.turns[reader]`.

    A turn may get its answer only after later turns have run. Such a turn yields two entries: its prompt, and its late answer.
    The tool calls are all in the second entry, so that each call is next to its result.
    """
    reach, branch = chat.turns[reader].reach, chat.branch(reader)[:-1]
    own, first = set(branch), branch[-reach:][0] if reach and branch else 0
    for place in range(reader):
        position, turn = seen_from(chat, place, reader)
        if position.place < first and turn.state != HELD:
            continue
        if position.rank:
            if place in own and place >= first:
                pointer = Turn(turn.id, turn.prompt, turn.at, DONE, Output((Event("text", ANSWERED_LATER),)))
                yield _Entry(Position(place, 0), pointer, place + 1)
            prompt = f"{RESUMED}\n{cut(turn.prompt, QUOTED_CHARS)}"
            at = chat.turns[position.place].at + position.rank * RANK_S
            turn = msgspec.structs.replace(turn, prompt=prompt, at=at)
        # A late answer is placed after a later turn, and takes that later turn's number. A saved summary of the history records
        # the last number that it covers. So a summary with this answer is reused only for histories that also contain the later
        # turn.
        yield _Entry(
            position, turn, branch[bisect_right(branch, position.place) - 1] + 1 if place in own else 0
        )


def _has_spoken(turn: Turn) -> bool:
    """Return whether a turn belongs in the history. A failed prompt is omitted, since it could fail every later turn too."""
    return turn.state == DONE or bool(turn.pauses) or (turn.state == CANCELLED and bool(turn.output.events))


def _pair(prompt: str, answer: str, extra: bytes, **more: Any) -> History:
    more |= {"extra": codec.decode(extra)} if extra else {}
    return [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer, **more}]


def _with_state(text: str, turn: Turn) -> str:
    """Return `text` followed by a notice that `turn` is waiting, was stopped or has failed."""
    note = {HELD: WAITS, CANCELLED: STOPPED}.get(turn.state, FAILED)
    return f"{text}\n\n{note}".lstrip()


def _plain(turn: Turn) -> tuple[int, History]:
    answer, extra = turn.said, turn.output.extra
    if turn.state != DONE and turn.pauses:
        answer, extra = _with_state(answer, turn), b""
    return len(turn.prompt.encode()) + len(answer.encode()) + len(extra), _pair(turn.prompt, answer, extra)


def _detailed(turn: Turn, number: int) -> tuple[int, History]:
    rounds, rest = _rounds(turn)
    prompt, answer, extra = turn.prompt, turn.said, turn.output.extra
    if not number:
        prompt, answer, extra = REPLACED, STANDS, b""
    elif turn.state != DONE and (rounds or turn.pauses):
        answer, extra = _with_state(rest, turn), b""
    elif not answer.strip() and not turn.is_given:
        # With an empty answer, the prompt would count as unanswered, and would be merged with the next prompt.
        answer = "[No text.]"
    answer = cut(answer, len(answer.encode()[:PART_BYTES_MAX].decode(errors="ignore")))
    extra = extra if len(extra) + len(answer.encode()) <= PART_BYTES_MAX else b""
    work, size_bytes = History(), 0
    while rounds and size_bytes + (more := _round_bytes(rounds[-1])) <= PART_BYTES_MAX:
        work[:0], size_bytes = rounds.pop(), size_bytes + more
    if rounds:
        names = sorted({call["function"]["name"] for step in rounds for call in step[0]["tool_calls"]})
        answer += f"\n\n[{len(rounds)} earlier steps of this turn are not shown. They called {', '.join(names[:50])}.]"
    details = {"number": number, "at_s": turn.at, "work": work}
    return size_bytes + len(f"{prompt}{answer}".encode()) + len(extra), _pair(
        prompt, answer, extra, turn=details
    )


def _rounds(turn: Turn) -> tuple[list[History], str]:
    """Return the model's tool-calling rounds, with a result for every call, and the text after the last round."""
    results = {verdict.tool_call: WITHDRAWN for verdict in turn.decisions if verdict.decision == "withdrawn"}
    results |= {event.id: event.text for event in turn.output.events if event.kind == "tool_result"}
    no_result = NO_RESULT_YET if turn.state == HELD else CUT_OFF
    rounds, text, last = list[History](), "", ""
    for event in turn.output.events:
        if event.kind == "text":
            text += event.text
        elif event.kind == "tool_call":
            extra = codec.decode(event.extra) if event.extra else {"message": {}, "call": {}}
            if last != "tool_call":
                rounds.append(
                    [{**extra["message"], "role": "assistant", "content": text or None, "tool_calls": []}]
                )
            id, text = _unique(turn, event.id), ""
            function = {"name": event.name, "arguments": event.text, **extra["call"].get("function", {})}
            rounds[-1][0]["tool_calls"].append(
                {**extra["call"], "id": id, "type": "function", "function": function}
            )
            rounds[-1].append(
                {"role": "tool", "tool_call_id": id, "content": results.get(event.id, no_result)}
            )
        last = event.kind
    return rounds, text


def _unique(turn: Turn, id: str) -> str:
    """Return a unique tool call id. Some endpoints restart ids in each answer, and Mistral accepts only nine alphanumerics."""
    # While a turn awaits approval, its tool calls get temporary ids. Some agents store the messages that they receive. Such an
    # agent later receives the same call again with its result, and the two ids must differ.
    if turn.state == HELD:
        return hashlib.sha256(f"{turn.id} {id} {turn.at}".encode()).hexdigest()[:9]
    return id if len(id) >= 16 else hashlib.sha256(f"{turn.id} {id}".encode()).hexdigest()[:9]


def _round_bytes(messages: History) -> int:
    results = sum(len(message["content"][:RESULT_CHARS].encode()) for message in messages[1:])
    return len(msgspec.msgpack.encode(messages[0])) + results


def _latest(sized: Sequence[tuple[int, History]]) -> Iterator[History]:
    """Yield the messages of the latest turns, within `HISTORY_BYTES_MAX`. `sized` has a (size, messages) pair per turn.

    Whenever the history exceeds the limit, its older half is dropped at once. So the start of the history rarely changes, and
    the model's prompt cache stays valid.
    """
    size_bytes = first = 0
    for count, (size, _) in enumerate(sized, 1):
        size_bytes += size
        if size_bytes > HISTORY_BYTES_MAX:
            while size_bytes > HISTORY_BYTES_MAX // 2 and first < count - (size <= HISTORY_BYTES_MAX):
                size_bytes, first = size_bytes - sized[first][0], first + 1
    return (pair for _, pair in sized[first:])


def _bound_results(messages: History) -> None:
    room_bytes = RESULTS_BYTES_MAX
    for message in reversed([step for answer in messages[1::2] for step in answer["turn"]["work"]]):
        if message["role"] == "tool" and (room_bytes := room_bytes - len(message["content"].encode())) < 0:
            message["content"] = cut(message["content"], RESULT_CHARS)
