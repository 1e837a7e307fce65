"""The bytes of an endpoint's answers: valid ones are read, others refused, in pieces of any size."""

from __future__ import annotations

import json
from typing import Any

import pytest
from hypothesis import given, settings, strategies as st

from aip.errors import InvalidPayload
from aip.models.chat import (
    EXTRA_BYTES_MAX,
    LINE_BYTES_MAX,
    Answer,
    StreamedAnswer,
    ToolCall,
    checked_request,
    read_answer,
)
from aip.models.errors import CutOff, Garbage, Unreachable

KEYS = st.sampled_from(["message", "content", "tool_calls", "function", "index", "arguments", "usage", "x"])
JSON = st.recursive(
    st.none() | st.integers() | st.text(max_size=3),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=4),
    max_leaves=8,
)


def completion(message: Any, **more: Any) -> bytes:
    return json.dumps({"choices": [{"message": message, "finish_reason": "stop"}], **more}).encode()


def events(*documents: Any, done: bool = True) -> bytes:
    lines = [f"data: {json.dumps(document)}\n\n" for document in documents]
    return "".join([*lines, "data: [DONE]\n\n" if done else ""]).encode()


def chunk(finish: str | None = None, **delta: Any) -> dict[str, Any]:
    return {"choices": [{"delta": delta, "finish_reason": finish}]}


STREAM = events(
    chunk(role="assistant", content=""),
    chunk(content="Grüße "),
    chunk(content="an alle"),
    chunk(tool_calls=[{"index": 0, "id": "c1", "function": {"name": "look", "arguments": ""}}]),
    chunk(tool_calls=[{"index": 0, "function": {"arguments": '{"at":'}}]),
    chunk(tool_calls=[{"index": 0, "function": {"arguments": " 1}"}}]),
    chunk("tool_calls"),
    {"choices": [], "usage": {"prompt_tokens": 3, "completion_tokens": 4}},
)
WHOLE = Answer(
    "Grüße an alle",
    (ToolCall("c1", "look", '{"at": 1}'),),
    "tool_calls",
    {"prompt_tokens": 3, "completion_tokens": 4},
)


@settings(deadline=None, max_examples=60)
@given(st.lists(st.integers(0, len(STREAM)), max_size=20))
def test_a_stream_is_the_same_answer_wherever_the_network_cuts_it(cuts: list[int]) -> None:
    answered, texts, start = StreamedAnswer(), [], 0
    for end in [*sorted(cuts), len(STREAM)]:
        texts += answered.feed(STREAM[start:end])
        start = end
    assert answered.done
    assert answered.whole() == WHOLE
    assert "".join(texts) == WHOLE.text


@pytest.mark.parametrize(
    "body",
    [
        b"",
        b"<html>502</html>",
        b"[]",
        b"\xff\xfe",
        b"[" * 5_000,
        b'{"choices": []}',
        b'{"choices": [{}]}',
        b'{"choices": [null]}',
        b'{"choices": {"0": {}}}',
    ],
)
def test_malformed_answer_raises_garbage(body: bytes) -> None:
    with pytest.raises(Garbage):
        read_answer(body)


@settings(deadline=None, max_examples=60)
@given(JSON)
def test_any_json_is_an_answer_or_garbage_and_never_a_crash(value: Any) -> None:
    for document in (
        value,
        {"choices": value},
        {"choices": [{"message": value}]},
        {"choices": [{"delta": value}]},
    ):
        body = json.dumps(document).encode()
        for read in (read_answer, lambda b: list(StreamedAnswer().feed(b"data: " + b + b"\n"))):
            try:
                read(body)
            except Garbage:
                continue


def test_a_stream_that_ends_before_its_answer_was_cut_off() -> None:
    answered = StreamedAnswer()
    assert list(answered.feed(events(chunk(content="half"), done=False))) == ["half"]
    with pytest.raises(CutOff):
        answered.whole()


def test_error_inside_a_stream_is_raised_with_unknown_cost() -> None:
    with pytest.raises(Unreachable, match="overloaded") as caught:
        list(StreamedAnswer().feed(events({"error": {"message": "overloaded"}})))
    assert caught.value.cost_unknown


def test_an_event_without_end_is_garbage_before_it_fills_the_memory() -> None:
    with pytest.raises(Garbage, match="longer than"):
        list(StreamedAnswer().feed(b"data: " + b"x" * (LINE_BYTES_MAX + 1)))


def test_tool_call_with_a_huge_index_is_garbage() -> None:
    with pytest.raises(Garbage, match="index"):
        list(StreamedAnswer().feed(events(chunk(tool_calls=[{"index": 10**9}]))))


def streamed(*pieces: dict[str, Any]) -> Answer:
    answered = StreamedAnswer()
    list(answered.feed(events(*(chunk(tool_calls=[piece]) for piece in pieces), chunk("tool_calls"))))
    return answered.whole()


def piece(text: Any = "", name: str = "", identity: str = "", **more: Any) -> dict[str, Any]:
    function = {"arguments": text, **({"name": name} if name else {})}
    return {"function": function, **({"id": identity} if identity else {}), **more}


BOTH = [("look", '{"at": 1}'), ("look", '{"at": 2}')]


@pytest.mark.parametrize(
    "pieces",
    [
        # An index for each, none, null, 0 for each: OpenAI; Gemini; as some proxies pass them on; Ollama of old.
        *(
            [
                piece('{"at"', "look", "p1", **first),
                piece(": 1}", **first),
                piece('{"at"', "look", "p2", **second),
                piece(": 2}", **second),
            ]
            for first, second in (({"index": 0}, {"index": 1}), ({}, {}), ({"index": None}, {"index": None}))
        ),
        [piece('{"at": 1}', "look", "p1", index=0), piece('{"at": 2}', "look", "p2", index=0)],
        [
            piece('{"at": 1}', "look", "p1", index=0),
            piece('{"at"', "look", "p2", index=0),
            piece(": 2}", index=0),
        ],
        # The id in every piece, in turns.
        [
            piece('{"at"', "look", "p1"),
            piece('{"at"', "look", "p2"),
            piece(": 1}", identity="p1"),
            piece(": 2}", identity="p2"),
        ],
        # No ids at all.
        [piece('{"at": 1}', "look"), piece('{"at": 2}', "look")],
        [piece('{"at": 1}', "look", index=0), piece('{"at": 2}', "look", index=0)],
        # The name in every piece.
        [
            piece('{"at"', "look", index=0),
            piece(": 1}", "look", index=0),
            piece('{"at": 2}', "look", index=1),
        ],
    ],
)
def test_two_streamed_calls_stay_two_however_they_are_told_apart(pieces: list[dict[str, Any]]) -> None:
    answer = streamed(*pieces)
    assert [(call.name, call.arguments) for call in answer.tool_calls] == BOTH
    assert len({call.id for call in answer.tool_calls}) == 2


def test_calls_without_arguments_and_ids_are_told_apart_by_their_names() -> None:
    answer = streamed(piece(None, "look"), piece("", "listen"), piece({"at": 1}, "go"))
    assert [(call.name, call.arguments) for call in answer.tool_calls] == [
        ("look", ""),
        ("listen", ""),
        ("go", '{"at":1}'),
    ]


@pytest.mark.parametrize(
    ("stream", "text", "finish"),
    [
        # DeepSeek and OpenRouter keep a connection alive with comments, others with empty events.
        (b": keep-alive\n\ndata:\n\n" + events(chunk(content="hi"), chunk("stop")), "hi", "stop"),
        # No finish_reason, but an end.
        (events(chunk(role="assistant", content="h"), chunk(role="assistant", content="i")), "hi", "stop"),
        (events({"choices": None}, {"id": "x"}, chunk(content="hi"), chunk("eos")), "hi", "stop"),
        # An endpoint that does not stream.
        (b"\n" + completion({"content": "hi"}, usage=None), "hi", "stop"),
        (
            events(chunk(content=[{"type": "text", "text": "h"}, {"text": "i"}]), chunk("MAX_TOKENS")),
            "hi",
            "length",
        ),
    ],
)
def test_a_stream_is_read_with_its_vendors_habits(stream: bytes, text: str, finish: str) -> None:
    answered = StreamedAnswer()
    list(answered.feed(stream))
    answer = answered.whole()
    assert (answer.text, answer.finish, answer.usage) == (text, finish, None)


def test_oversized_vendor_fields_are_garbage() -> None:
    with pytest.raises(Garbage, match="extra fields"):
        read_answer(completion({"content": "hi", "x": "y" * (EXTRA_BYTES_MAX + 1)}))


own_values = st.recursive(
    st.text(max_size=5) | st.integers(), lambda one: st.dictionaries(KEYS, one, max_size=3), max_leaves=5
)


@given(st.dictionaries(st.sampled_from(["reasoning", "x"]), own_values, min_size=1), st.integers(0, 5))
def test_an_endpoints_own_fields_come_back_as_they_came(own: dict[str, Any], cut: int) -> None:
    assert read_answer(completion({"content": "hi", **own})).as_message() == {
        "role": "assistant",
        "content": "hi",
        **own,
    }
    pieces = [
        {name: value[:cut] if isinstance(value, str) else value for name, value in own.items()},
        {name: value[cut:] for name, value in own.items() if isinstance(value, str)},
    ]
    answered = StreamedAnswer()
    list(answered.feed(events(*(chunk(**one) for one in pieces), chunk("stop", content="hi"))))
    assert answered.whole().extra == own


def test_arguments_that_came_as_an_object_are_taken_as_text() -> None:
    calls = [{"function": {"name": "look", "arguments": {"at": 1}}}]
    assert read_answer(completion({"content": None, "tool_calls": calls})).tool_calls == (
        ToolCall("call_0", "look", '{"at":1}'),
    )


LOOK = {"type": "function", "function": {"name": "look"}}


@pytest.mark.parametrize(
    ("wrong", "says"),
    [
        ({"messages": []}, "messages: invalid number"),
        ({"messages": [{"role": "robot"}]}, r"messages\[0\].role is 'robot'"),
        ({"max_output_tokens": 0}, "max_output_tokens is 0"),
        ({"temperature": 3.0}, "temperature is 3.0"),
        ({"tool_choice": "always"}, "tool_choice: 'always'"),
        ({"tool_choice": "required"}, "there are no tools"),
        ({"tool_choice": {"type": "function"}}, "tool_choice: write"),
        ({"tool_choice": LOOK, "tools": []}, "no tool 'look'"),
        (
            {"tool_choice": LOOK, "tools": [{"type": "function", "function": {"name": "hear"}}]},
            "no tool 'look'",
        ),
    ],
)
def test_a_wrong_request_names_its_field(wrong: dict[str, Any], says: str) -> None:
    with pytest.raises(InvalidPayload, match=says):
        checked_request(**{"messages": [{"role": "user", "content": "x"}], **wrong})


@pytest.mark.parametrize("message", [{}, {"message": None}])
@pytest.mark.parametrize(
    ("word", "finish"),
    [("content_filter", "content_filter"), ("SAFETY", "content_filter"), ("length", "length")],
)
def test_a_choice_without_a_message_still_says_why_it_has_none(word: str, finish: str, message: Any) -> None:
    assert (
        read_answer(json.dumps({"choices": [{"finish_reason": word, **message}]}).encode()).finish == finish
    )
    with pytest.raises(Garbage):
        read_answer(json.dumps({"choices": [{"finish_reason": "stop", **message}]}).encode())
