"""Parts of A2A as agents get them, and answers of agents as parts."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

import pytest
from a2a.types import Artifact, Part, StreamResponse, Task
from google.protobuf.json_format import MessageToDict, Parse
from hypothesis import given, strategies as st

from aip.protocols.a2a.integers import TAG, protected_body, restored_body
from aip.protocols.a2a.parts import LEVELS_MAX, parts_of, read_artifacts, read_part
from aip.protocols.a2a.tasks import artifact_of
from aip.protocols.acp import runs

json_values = st.recursive(
    st.none() | st.booleans() | st.floats(allow_nan=False, allow_infinity=False) | st.text(),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(), inner, max_size=3),
    max_leaves=10,
)
texts = st.text(max_size=20)
integers = st.integers(-(2**63), 2**64 - 1) | st.sampled_from([2**53 - 1, 2**53, 2**53 + 1, -(2**53) - 1])
described: dict[str, st.SearchStrategy[Any]] = {
    "name": st.text(min_size=1, max_size=9),
    "mime": st.just("text/csv"),
    "metadata": st.fixed_dictionaries({"page": integers}),
}
aip_parts = st.one_of(
    st.fixed_dictionaries({"type": st.just("text"), "text": texts}, optional=described),
    st.fixed_dictionaries({"type": st.just("data"), "data": json_values}, optional=described),
    st.fixed_dictionaries(
        {"type": st.just("link"), "uri": st.text(min_size=1), "name": texts, "mime": texts}
    ),
)


@given(st.lists(aip_parts, min_size=1, max_size=4))
def test_parts_round_trip(parts: list[dict[str, Any]]) -> None:
    assert [read_part(part) for part in parts_of(parts)] == parts


@given(json_values | st.binary(max_size=20))
def test_any_answer_has_parts_with_content(answer: Any) -> None:
    parts = parts_of(answer)
    assert bool(parts) == (answer is not None)
    assert all(part.WhichOneof("content") for part in parts)


@pytest.mark.parametrize(
    ("answer", "parts"),
    [
        ("hello", [{"text": "hello"}]),
        (7, [{"data": 7.0}]),
        ({"type": "text"}, [{"data": {"type": "text"}}]),
        (b"x", [{"raw": "eA==", "mediaType": "application/octet-stream"}]),
        (
            {"type": "image", "mime": "image/png", "data": "eA=="},
            [{"raw": "eA==", "mediaType": "image/png"}],
        ),
        (
            {"type": "blob", "uri": "file:///tmp/a.pdf", "mime": "application/pdf", "data": b"x"},
            [{"raw": "eA==", "filename": "a.pdf", "mediaType": "application/pdf"}],
        ),
        ({"type": "blob", "data": "no base64!"}, [{"data": {"type": "blob", "data": "no base64!"}}]),
        ({"type": "message", "parts": [{"type": "text", "text": "hi"}]}, [{"text": "hi"}]),
        ({"type": "text", "text": "a", "score": 3}, [{"text": "a", "metadata": {"score": 3}}]),
        (["a", "b"], [{"data": ["a", "b"]}]),
        ([], [{"data": []}]),
    ],
)
def test_answer_becomes_parts_of_the_matching_kind(answer: Any, parts: list[dict[str, Any]]) -> None:
    assert [MessageToDict(part) for part in parts_of(answer)] == parts


@given(integers)
def test_a_whole_number_keeps_its_type_and_its_digits(number: int) -> None:
    value = {"id": number, "more": [number, 0.5, True, str(number), "1.0,"]}
    (part,) = parts_of(value)
    wire = restored_body(json.dumps(MessageToDict(part)).encode())
    again = Parse(protected_body(wire), Part())
    for found in (json.loads(wire)["data"], read_part(part)["data"], read_part(again)["data"]):
        assert json.dumps(found, sort_keys=True) == json.dumps(value)


@given(st.binary(max_size=20))
def test_a_body_that_is_no_json_stays_as_it_is(rest: bytes) -> None:
    body = b"][1.0, 12345678901234567" + rest
    assert protected_body(body) == restored_body(body) == body


@pytest.mark.parametrize("value", [{TAG: "12"}, {TAG: "x" * 17}, {TAG: "9" * 20}, 1e300])
def test_values_that_only_look_like_long_integers_stay(value: Any) -> None:
    assert repr(read_part(parts_of(value)[0])["data"]) == repr(value)


def text(said: str, name: str = "", **more: Any) -> dict[str, Any]:
    return {"type": "text", "text": said, **({"name": name} if name else {}), **more}


@pytest.mark.parametrize(
    ("artifacts", "value"),
    [
        ([[text("a", "a.txt")]], "a"),
        ([[text("")]], ""),
        ([[text("a", "a.txt"), text("b", "a.txt"), text("")]], "ab"),
        ([[text("a", mime="text/plain"), text("b")]], "ab"),
        ([[{"type": "data", "data": 1}, text("")]], 1),
        ([[text("1"), text("2")], [text("3")]], [text("12"), text("3")]),
        ([[text("1", "a.csv"), text("2", "b.csv")]], [text("1", "a.csv"), text("2", "b.csv")]),
        ([[text("1", mime="text/csv"), text("2")]], [text("1", mime="text/csv"), text("2")]),
    ],
)
def test_only_the_chunks_of_one_text_are_joined(artifacts: list[list[Any]], value: Any) -> None:
    assert read_artifacts([Artifact(parts=parts_of(parts)) for parts in artifacts]) == value


@given(st.lists(aip_parts, min_size=2, max_size=4).filter(lambda parts: all(p.get("text", 1) for p in parts)))
def test_the_parts_of_an_answer_reach_another_platform_as_they_are(parts: list[dict[str, Any]]) -> None:
    made = artifact_of({"state": "done", "answer": parts})
    assert made is not None
    assert read_artifacts([made]) == parts


def test_acp_part_names_and_media_types_round_trip() -> None:
    parts = [
        {"content_type": "text/csv", "content": "tea,12"},
        {"content_type": "text/plain", "content": "3 suppliers"},
        {"name": "/sources/1.md", "content_type": "text/markdown", "content": "# Tea"},
        {
            "name": "a/b.pdf",
            "content_type": "application/pdf",
            "content": "eA==",
            "content_encoding": "base64",
        },
        {"content_type": "application/json", "content": '{"id": 9007199254740993, "price": 2.0}'},
    ]
    assert runs.output_of(runs.read_input([{"parts": parts}], ""), "clerk")[0]["parts"] == parts
    assert runs.write_part(text("1", "a.csv"))["name"] == "a.csv"


def test_a_picture_and_a_file_are_told_apart() -> None:
    assert read_part(Part(raw=b"x", media_type="image/png"))["type"] == "image"
    file = read_part(Part(raw=b"x", media_type="image/png", filename="a.png"))
    assert (file["type"], file["uri"], file["data"]) == ("blob", "a.png", "eA==")


@pytest.mark.parametrize("nest", [lambda inner: [inner], lambda inner: {"a": inner}])
def test_data_of_any_depth_fits_into_a_task(nest: Callable[[Any], Any]) -> None:
    deep: Any = 1
    for levels in range(1, 65):
        deep = nest(deep)
        task = Task(artifacts=[Artifact(parts=parts_of({"type": "data", "data": deep}))])
        shown = MessageToDict(StreamResponse(task=task))["task"]["artifacts"][0]["parts"][0]
        assert (shown.get("data") or json.loads(shown["text"])) == deep
        assert ("data" in shown) == (levels <= LEVELS_MAX)
