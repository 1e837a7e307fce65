"""The pure parts of the protocols for chat front ends. tests/ray/test_ray_front_ends.py has them on a platform."""

from __future__ import annotations

import copy
import json
from collections.abc import AsyncGenerator, Iterable
from contextlib import suppress
from typing import Any, cast

import pytest
from hypothesis import given, strategies as st

from aip.errors import UsageError
from aip.protocols.front_ends import ag_ui
from aip.protocols.front_ends.ag_ui_messages import Messages
from aip.protocols.front_ends.completion_turns import ANEW, Bookmark, Reply
from aip.protocols.front_ends.completions import read_request
from aip.protocols.front_ends.host import Host, Json

TURN = {"conversation": "c-1", "turn": "m-1"}
END = {"type": "end", "state": "done", "usage": {}, "interrupts": []}
USER = {"id": "u-1", "role": "user", "content": "Hi"}

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers() | st.sampled_from(["user", "text", "", "1.0"]),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.dictionaries(st.sampled_from(["id", "role", "content", "type", "text"]), inner, max_size=3)
    ),
    max_leaves=6,
)


@pytest.mark.parametrize(
    ("fields", "param"),
    [
        ({"n": 2}, "n"),
        ({"tool_choice": "required"}, "tool_choice"),
        ({"response_format": {"type": "json_object"}}, "response_format"),
        ({"model": 4}, "model"),
        ({"messages": []}, "messages"),
        ({"messages": [{"role": "robot", "content": "Hi"}]}, "messages.0.role"),
        ({"messages": [{"role": "system", "content": "Hi"}]}, "messages"),
        ({"messages": [USER, {"role": "assistant", "content": "Hel"}]}, "messages"),
        ({"messages": [{"role": "user", "content": " "}]}, "messages"),
    ],
)
def test_invalid_request_is_refused_naming_the_field(fields: Json, param: str) -> None:
    with pytest.raises(UsageError) as refused:
        read_request(json.dumps({"model": "a", "messages": [USER], **fields}).encode())
    assert refused.value.details["param"] == param


@given(st.dictionaries(st.sampled_from(["messages", "resume", "response_format", "protocolVersion"]), VALUES))
def test_any_body_is_read_or_refused(fields: Json) -> None:
    body = json.dumps({"model": "a", "threadId": "t", "runId": "r", "messages": [USER], **fields}).encode()
    with suppress(UsageError):
        assert read_request(body).messages
    with suppress(UsageError):
        assert ag_ui.read_input(body).thread_id == "t"


def test_a_newer_minor_version_of_ag_ui_is_served_and_a_newer_major_one_refused() -> None:
    def read(version: str) -> object:
        given = {"threadId": "t", "runId": "r", "messages": [], "protocolVersion": version, "new": 1}
        return ag_ui.read_input(json.dumps(given).encode()).protocol_version

    assert read("1.10") == "1.10"
    with pytest.raises(UsageError, match=r"2\.0"):
        read("2.0")


def test_a_bookmark_counts_only_as_the_last_line() -> None:
    mark = Bookmark("c-1", "m-1", 14, "0123abcd")
    assert Bookmark.ending(f"Which?\r\n\r\n{mark}\n") == mark
    assert Bookmark.ending(f"{mark}\nMore") is None


def text(words: str) -> Json:
    return {"type": "text", "text": words}


async def test_an_answer_that_begins_again_says_so_in_a_stream_and_is_given_once_as_a_whole() -> None:
    class Lost:
        async def events(self, conversation: str, turn: str) -> AsyncGenerator[Json]:
            for event in (text("Good mor"), {"type": "reset"}, text("Hello"), END):
                yield event

    reply = Reply(cast(Host, Lost()), [TURN])
    assert [piece async for piece in reply.pieces()] == ["Good mor", ANEW, "Hello"]
    assert await reply.whole() == "Hello"


@st.composite
def attempts(draw: st.DrawFn) -> list[Json]:
    """The events of one attempt at a turn."""
    events: list[Json] = []
    for step in range(draw(st.integers(0, 3))):
        events += map(text, draw(st.lists(st.text("ab", min_size=1, max_size=3), max_size=3)))
        ids = [f"{step}-{number}" for number in range(draw(st.integers(0, 2)))]
        for id in ids:
            events.append(
                {"type": "tool_call", "id": id, "name": "t", "arguments": {"n": draw(st.booleans())}}
            )
        events += [{"type": "tool_result", "id": id, "result": draw(st.sampled_from("xy"))} for id in ids]
    return events


def sent(held: list[Any], events: Iterable[Json]) -> list[Json]:
    messages = Messages(copy.deepcopy(held))
    messages.begin(TURN)
    return [copy.deepcopy(one) for event in events for one in messages.take(event)]


def applied(held: list[Any], events: Iterable[Json]) -> list[Any]:
    """A client's messages after these events."""
    messages, is_open = {one["id"]: one for one in copy.deepcopy(held)}, False
    for event in events:
        kind, id = event["type"], event.get("messageId") or event.get("parentMessageId")
        assert is_open == (kind in ("TEXT_MESSAGE_CONTENT", "TEXT_MESSAGE_END"))
        is_open = kind in ("TEXT_MESSAGE_START", "TEXT_MESSAGE_CONTENT")
        if kind == "MESSAGES_SNAPSHOT":
            messages = {one["id"]: one for one in event["messages"]}
        elif kind == "TEXT_MESSAGE_CONTENT":
            message = messages.setdefault(id, {"id": id, "role": "assistant"})
            message["content"] = message.get("content", "") + event["delta"]
        elif kind == "TOOL_CALL_START":
            call = {
                "id": event["toolCallId"],
                "type": "function",
                "function": {"name": event["toolCallName"]},
            }
            messages.setdefault(id, {"id": id, "role": "assistant"}).setdefault("toolCalls", []).append(call)
        elif kind == "TOOL_CALL_ARGS":
            call["function"]["arguments"] = event["delta"]
        elif kind == "TOOL_CALL_RESULT":
            messages[id] = {"id": id, **{name: event[name] for name in ("role", "toolCallId", "content")}}
    return list(messages.values())


@given(attempts(), st.integers(0, 20))
def test_second_run_sends_only_events_the_client_lacks(events: list[Json], cut: int) -> None:
    held = applied([USER], sent([USER], events[:cut]))
    more = sent(held, [*events, END])
    assert applied(held, more) == applied([USER], sent([USER], [*events, END]))
    assert "MESSAGES_SNAPSHOT" not in [one["type"] for one in more]


@given(attempts(), attempts())
def test_a_client_keeps_no_word_of_a_lost_attempt(lost: list[Json], events: list[Json]) -> None:
    def shown(messages: list[Any]) -> list[Any]:
        return [(one["id"], one.get("content") or "", one.get("toolCalls") or []) for one in messages]

    wanted = shown(applied([USER], sent([USER], [*events, END])))
    assert shown(applied([USER], sent([USER], [*lost, {"type": "reset"}, *events, END]))) == wanted
    held = applied([USER], sent([USER], lost))
    assert shown(applied(held, sent(held, [*events, END]))) == wanted
