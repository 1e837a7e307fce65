"""A conversation's log as the `history` of one of its turns (`aip/models/input/chat_history.py`). Pure.

A turn's history is a part of the identity of its durable work, and its transcript refers to it. So no later version may give a
stored turn another one: a new form needs a new field of `Turn`, as `is_detailed` is.
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator, Sequence
from typing import Any

import msgspec

from ..models.input.chat_history import History
from ..models.input.model_tools import cut
from ..runtime import codec
from .chat_log import CANCELLED, DONE, Chat, Turn

HISTORY_BYTES_MAX = 512 * 2**10  # Of the turns that an agent gets with each new one.
PART_BYTES_MAX = 120 * 2**10  # Of a turn's answer, and of its calls: with the longest prompt they fit.
RESULTS_BYTES_MAX = 3 * 2**20  # Beside that, the latest results are whole.
RESULT_CHARS = 300  # Of the other ones.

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


def history(chat: Chat, place: int) -> History:
    """The turns before the one at this place."""
    turn, branch = chat.turns[place], chat.branch(place)[:-1]
    branch = branch[-turn.reach :]
    if not turn.is_detailed:
        plain = [_plain(one) for at in branch if _has_spoken(one := chat.turns[at])]
        return [one for pair in _latest(plain) for one in pair if one["content"]]
    own, sized = set(branch), []
    for at in range(branch[0] if turn.reach else 0, place):
        earlier = chat.turns[at]
        has_calls = any(one.kind == "tool_call" for one in earlier.output.events)
        if has_calls or (at in own and _has_spoken(earlier)):
            sized.append(_detailed(earlier, at + 1 if at in own else 0))
    found = [one for pair in _latest(sized) for one in pair]
    _bound_results(found)
    if state := chat.agent_state(place):
        found = found or [{"role": "assistant", "content": "", "turn": {}}]
        found[-1]["turn"]["state"] = codec.decode(state)
    return found


def _has_spoken(turn: Turn) -> bool:
    """A prompt that has failed without a call is left out: it may be the cause, and would fail every later turn."""
    return turn.state == DONE or (turn.state == CANCELLED and bool(turn.output.events))


def _pair(prompt: str, answer: str, extra: bytes, **more: Any) -> History:
    more |= {"extra": codec.decode(extra)} if extra else {}
    return [{"role": "user", "content": prompt}, {"role": "assistant", "content": answer, **more}]


def _plain(turn: Turn) -> tuple[int, History]:
    said, extra = turn.said, turn.output.extra
    return len(turn.prompt.encode()) + len(said.encode()) + len(extra), _pair(turn.prompt, said, extra)


def _detailed(turn: Turn, number: int) -> tuple[int, History]:
    rounds, rest = _rounds(turn)
    prompt, said, extra = turn.prompt, turn.said, turn.output.extra
    if not number:
        prompt, said, extra = REPLACED, STANDS, b""
    elif turn.state != DONE and rounds:
        said, extra = f"{rest}\n\n{STOPPED if turn.state == CANCELLED else FAILED}".lstrip(), b""
    elif not said.strip() and not turn.is_given:
        said = "[No text.]"  # Else the prompt would count as unanswered, and join the next one.
    said = cut(said, len(said.encode()[:PART_BYTES_MAX].decode(errors="ignore")))
    extra = extra if len(extra) + len(said.encode()) <= PART_BYTES_MAX else b""
    work, size_bytes = History(), 0
    while rounds and size_bytes + (more := _round_bytes(rounds[-1])) <= PART_BYTES_MAX:
        work[:0], size_bytes = rounds.pop(), size_bytes + more
    if rounds:
        names = sorted({call["function"]["name"] for one in rounds for call in one[0]["tool_calls"]})
        said += f"\n\n[{len(rounds)} earlier steps of this turn are not shown. They called {', '.join(names[:50])}.]"
    details = {"number": number, "at_s": turn.at, "work": work}
    return size_bytes + len(f"{prompt}{said}".encode()) + len(extra), _pair(prompt, said, extra, turn=details)


def _rounds(turn: Turn) -> tuple[list[History], str]:
    """The answers that called tools, each with a result for every call; and the text after them."""
    results = {one.tool_call: WITHDRAWN for one in turn.decisions if one.decision == "withdrawn"}
    results |= {one.id: one.text for one in turn.output.events if one.kind == "tool_result"}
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
            rounds[-1].append({"role": "tool", "tool_call_id": id, "content": results.get(event.id, CUT_OFF)})
        last = event.kind
    return rounds, text


def _unique(turn: Turn, id: str) -> str:
    """Some endpoints count ids from nought in each answer. Mistral takes only nine letters and digits."""
    return id if len(id) >= 16 else hashlib.sha256(f"{turn.id} {id}".encode()).hexdigest()[:9]


def _round_bytes(messages: History) -> int:
    results = sum(len(one["content"][:RESULT_CHARS].encode()) for one in messages[1:])
    return len(msgspec.msgpack.encode(messages[0])) + results


def _latest(sized: Sequence[tuple[int, History]]) -> Iterator[History]:
    """Beyond the limit the older half is left out at once, so that the next turns begin alike, for a model's prompt cache."""
    size_bytes = first = 0
    for count, (size, _) in enumerate(sized, 1):
        size_bytes += size
        if size_bytes > HISTORY_BYTES_MAX:
            while size_bytes > HISTORY_BYTES_MAX // 2 and first < count - (size <= HISTORY_BYTES_MAX):
                size_bytes, first = size_bytes - sized[first][0], first + 1
    return (pair for _, pair in sized[first:])


def _bound_results(messages: History) -> None:
    room_bytes = RESULTS_BYTES_MAX
    for one in reversed([one for answer in messages[1::2] for one in answer["turn"]["work"]]):
        if one["role"] == "tool" and (room_bytes := room_bytes - len(one["content"].encode())) < 0:
            one["content"] = cut(one["content"], RESULT_CHARS)
