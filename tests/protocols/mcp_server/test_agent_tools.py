"""The names, pages and answers of tools, without a client."""

from __future__ import annotations

import base64
import re
from typing import Any

import pytest
from hypothesis import given, strategies as st

from aip.errors import Denied, InvalidPayload, NotFound, UnknownCapability
from aip.models.input.model_tools import NAME_CHARS_MAX, TOOLS_MAX
from aip.protocols.mcp.tools import AgentTools, Manifest, MappedCall, answer, content, failure

words = st.from_regex(r"[a-z]{1,8}", fullmatch=True)
capabilities = st.lists(words, min_size=1, max_size=3).map(".".join)
agents = st.dictionaries(words, st.lists(capabilities, unique=True, max_size=6), max_size=8)


def manifest(names: list[str], **said: Any) -> Manifest:
    return {"doc": "an agent", "capabilities": {name: {"doc": f"does {name}", **said} for name in names}}


def tools_of(found: dict[str, list[str]]) -> AgentTools:
    return AgentTools({name: manifest(does) for name, does in found.items()})


def meanings(tools: AgentTools) -> dict[str, tuple[str, str]]:
    calls = {tool.name: tools.understand(tool.name, {}) for tool in tools.tools}
    return {
        name: (call.agent, call.capability) for name, call in calls.items() if isinstance(call, MappedCall)
    }


@given(agents, st.randoms(use_true_random=False))
def test_every_capability_has_one_name_whatever_the_order(found: dict[str, list[str]], rng: Any) -> None:
    tools = tools_of(found)
    names = [tool.name for tool in tools.tools]
    assert names == sorted(set(names))
    assert all(re.fullmatch(rf"[A-Za-z0-9_-]{{1,{NAME_CHARS_MAX}}}", name) for name in names)
    assert sorted(meanings(tools).values()) == sorted(
        (f"{agent}/any", capability) for agent, does in found.items() for capability in does
    )
    shuffled = [(agent, rng.sample(does, len(does))) for agent, does in found.items()]
    rng.shuffle(shuffled)
    assert meanings(tools_of(dict(shuffled))) == meanings(tools)


def test_colliding_tool_names_both_get_an_agent_prefix() -> None:
    alone = tools_of({"greeter": ["greet", "sign"]})
    both = tools_of({"butler": ["greet"], "greeter": ["greet", "sign"]})
    assert [tool.name for tool in alone.tools] == ["greet", "sign"]
    assert [tool.name for tool in both.tools] == ["butler_greet", "greeter_greet", "sign"]
    with pytest.raises(UnknownCapability):
        both.understand("greet", {})


@given(agents, st.integers(1, 2_000))
def test_pages_have_every_tool_once_and_in_order(found: dict[str, list[str]], size_bytes_max: int) -> None:
    tools = tools_of(found)
    seen, cursor, pages = [], None, 0
    while pages == 0 or cursor is not None:
        page, cursor = tools.page(cursor, size_bytes_max)
        assert page or not found or not tools.tools
        seen += page
        pages += 1
    assert seen == list(tools.tools)


@given(st.text())
def test_any_text_is_a_cursor_or_an_error(cursor: str) -> None:
    tools = tools_of({"greeter": ["greet"]})
    try:
        page, following = tools.page(cursor)
    except InvalidPayload:
        return
    assert following is None
    assert len(page) <= 1


def test_a_list_that_changes_between_two_pages_repeats_nothing() -> None:
    page, cursor = tools_of({"a": ["one", "two", "zero"]}).page(None, 1)
    assert [tool.name for tool in page] == ["one"]
    rest, _ = tools_of({"a": ["new", "two", "zero"]}).page(cursor)
    assert [tool.name for tool in rest] == ["two", "zero"]


def test_too_many_capabilities_are_replaced_by_search_tools() -> None:
    tools = tools_of({f"agent{n}": ["work", "rest"] for n in range(TOOLS_MAX // 2 + 1)} | {"cook": ["fry"]})
    assert [tool.name for tool in tools.tools] == ["call_agent", "describe_agent", "find_agents"]
    assert tools.understand("find_agents", {"query": "fry eggs"}) == "cook: an agent [fry]"
    assert "and 46 more" in str(tools.understand("find_agents", {}))
    assert "does fry" in str(tools.understand("describe_agent", {"agent": "cook"}))
    given = {"agent": "cook/ada", "capability": "fry", "arguments": {"eggs": 2}}
    assert tools.understand("call_agent", given) == MappedCall("cook/ada", "fry", {"eggs": 2})
    with pytest.raises(NotFound):
        tools.understand("call_agent", {"agent": "nobody", "capability": "fry"})
    with pytest.raises(InvalidPayload):
        tools.understand("call_agent", {"agent": "cook"})
    with pytest.raises(InvalidPayload):
        tools.understand("call_agent", {"agent": "cook", "capability": "fry", "arguments": [2]})


REPORT = {"type": "object", "properties": {"pages": {"type": "integer"}}}


@pytest.mark.parametrize(
    ("output", "declared"),
    [
        ({}, None),
        ({"type": "string"}, None),
        ({"type": "object", "additionalProperties": True}, None),
        ({"type": "array", "items": {"type": "object", "additionalProperties": True}}, None),
        (REPORT, REPORT),
        (
            {"type": "integer"},
            {"type": "object", "properties": {"result": {"type": "integer"}}, "required": ["result"]},
        ),
        (
            {"$ref": "#/$defs/Tree", "$defs": {"Tree": REPORT}},
            {
                "type": "object",
                "properties": {"result": {"$ref": "#/$defs/Tree"}},
                "required": ["result"],
                "$defs": {"Tree": REPORT},
            },
        ),
    ],
)
def test_output_schema_is_declared_only_if_informative(output: Any, declared: Any) -> None:
    (tool,) = AgentTools({"a": manifest(["work"], output=output)}).tools
    assert tool.output_schema == declared


def test_the_schema_of_an_untrusted_agent_cannot_make_the_list_invalid() -> None:
    (tool,) = AgentTools({"a": manifest(["work"], input={"type": "string"})}).tools
    assert tool.input_schema["type"] == "object"


PARTS = [
    {"type": "text", "text": "a report"},
    {"type": "image", "mime": "image/png", "data": "AAAA"},
    {"type": "audio", "mime": "audio/wav", "data": b"\0\0\0"},
    {"type": "blob", "uri": "file:///a.pdf", "mime": "application/pdf", "data": "AAAA"},
    {"type": "resource", "uri": "file:///a.txt", "mime": None, "text": "a"},
    {"type": "link", "uri": "https://example.com", "name": "more", "mime": None},
]


def test_parts_become_blocks_of_their_kind() -> None:
    blocks = content(PARTS)
    assert [block.type for block in blocks] == [
        "text",
        "image",
        "audio",
        "resource",
        "resource",
        "resource_link",
    ]
    assert content(PARTS[1]) == blocks[1:2]


@pytest.mark.parametrize("value", [None, 3, [], {}, ["a"], [*PARTS, "a"], {"type": "image"}, {"type": "odd"}])
def test_any_other_value_is_a_text(value: Any) -> None:
    assert content(value)[0].type == "text"


def test_a_picture_within_an_answer_is_shown_beside_its_text() -> None:
    png = base64.b64encode(b"\x89PNG\r\n\x1a\n").decode()
    text, picture = content({"title": "chart", "chart": f"data:image/png;base64,{png}"})
    assert text.type == "text"
    assert "[picture " in text.text
    assert picture.type == "image"
    assert (picture.data, picture.mime_type) == (png, "image/png")


def test_structured_content_is_an_object_of_plain_values() -> None:
    assert answer([1, b"\0"], wraps=True).structured_content == {"result": [1, "AA=="]}
    assert answer({1: 2}, wraps=False).structured_content == {"1": 2}
    assert answer({"a": 1}).structured_content is None


def test_refusal_result_has_a_prefix_and_a_hint() -> None:
    refused = failure(Denied("not at night", hint="ask Ada"))
    assert refused.is_error
    assert refused.content[0].model_dump(include={"text"}) == {"text": "refused: not at night\nhint: ask Ada"}
