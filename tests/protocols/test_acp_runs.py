"""ACP's objects: ids of runs and parts of messages."""

from __future__ import annotations

import contextlib
import random
import uuid
from typing import Any

import pytest
from hypothesis import given, strategies as st

from aip.base.ids import new_id
from aip.errors import InvalidPayload, NotFound
from aip.protocols.acp.runs import message_id, output_of, read_input, read_part, run_id, write_part


@given(st.floats(0, 10**11), st.randoms(use_true_random=False))
def test_a_run_has_the_id_of_its_message_as_a_uuid(now: float, rng: random.Random) -> None:
    id = new_id("m", now, rng)
    run = uuid.UUID(run_id(id))
    assert (run.version, run.variant, run.int >> 80) == (7, uuid.RFC_4122, int(now * 1_000))
    assert message_id(str(run)) == id


@pytest.mark.parametrize(
    "name", ["", "m-1", "../x", str(uuid.UUID(int=0)), "019b4277-7000-7fff-8000-00ffffffffff"]
)
def test_invalid_run_id_is_not_found(name: str) -> None:
    with pytest.raises(NotFound):
        message_id(name)


@given(st.uuids())
def test_any_uuid_is_read_or_refused(name: uuid.UUID) -> None:
    with contextlib.suppress(NotFound):
        assert run_id(message_id(str(name))) == str(name)


PARTS: list[tuple[dict[str, Any], dict[str, Any]]] = [
    ({"content_type": "text/plain", "content": "hi"}, {"type": "text", "text": "hi"}),
    ({"content_type": "application/json", "content": '{"n": 1}'}, {"type": "data", "data": {"n": 1}}),
    (
        {"content_type": "image/png", "content": "aGk=", "content_encoding": "base64"},
        {"type": "image", "mime": "image/png", "data": "aGk="},
    ),
    (
        {"name": "a.bin", "content_type": "text/x", "content": "aGk=", "content_encoding": "base64"},
        {"type": "blob", "uri": "a.bin", "mime": "text/x", "data": "aGk="},
    ),
    (
        {"name": "a.md", "content_type": "text/markdown", "content": "# A"},
        {"type": "resource", "uri": "a.md", "mime": "text/markdown", "text": "# A"},
    ),
    (
        {"name": "a", "content_type": "text/html", "content_url": "https://a.example/"},
        {"type": "link", "uri": "https://a.example/", "name": "a", "mime": "text/html"},
    ),
]


@pytest.mark.parametrize(("acp", "own"), PARTS)
def test_parts_are_read_and_written(acp: dict[str, Any], own: dict[str, Any]) -> None:
    assert read_part(acp) == own
    assert write_part(own) == acp


def test_other_answers_become_parts() -> None:
    assert output_of(None, "a") == []
    (said,) = output_of({"n": 1}, "a.b")
    assert said == {"role": "agent", "parts": [{"content_type": "application/json", "content": '{"n": 1}'}]}
    ((binary,), (two, _)) = (
        one[0]["parts"] for one in (output_of(b"hi", "a"), output_of([PARTS[0][1]] * 2, "a"))
    )
    assert (binary["content"], two) == ("aGk=", PARTS[0][0])


def test_pieces_of_a_text_are_joined_and_empty_input_is_refused() -> None:
    pieces = [{"content": "a"}, {"content": "b", "content_type": "text/plain"}, PARTS[1][0], {"content": "c"}]
    read = read_input([{"parts": pieces}], "s")
    assert [part.get("text") for part in read["parts"]] == ["ab", None, "c"]
    with pytest.raises(InvalidPayload):
        read_input([{"parts": []}], "s")


@pytest.mark.parametrize(
    "part",
    [
        {"content": "{", "content_type": "application/json"},
        {"content": "[" * 100_000, "content_type": "application/json"},
        {"content": "?", "content_encoding": "base64"},
    ],
)
def test_broken_content_is_refused(part: dict[str, Any]) -> None:
    with pytest.raises(InvalidPayload):
        read_part(part)
