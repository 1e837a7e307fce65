"""The marks of capabilities, URIs and their templates, and answers as contents and messages, without a client."""

from typing import Any
from urllib.parse import quote

import pytest
from hypothesis import given, strategies as st

import aip
from aip.agent import capability, manifest
from aip.base.formats.uri_template import URI_CHARS_MAX, UriTemplate
from aip.errors import AgentFailed, NotFound, UsageError
from aip.protocols.mcp.prompts import messages
from aip.protocols.mcp.resources import AgentResources, contents
from aip.protocols.mcp.tools import AgentTools

names = st.from_regex(r"[a-z]{1,8}", fullmatch=True)
literals = st.from_regex(r"[a-z0-9.~-]{0,4}[/?&=:][a-z0-9.~-]{0,4}", fullmatch=True)
values = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=20)


@given(st.data())
def test_a_uri_made_from_a_template_gives_back_its_values(data: st.DataObject) -> None:
    wanted = data.draw(st.dictionaries(names, values, max_size=4))
    template, uri = "notes:", "notes:"
    for name, value in wanted.items():
        literal = data.draw(literals)
        template += f"{literal}{{{name}}}"
        uri += literal + quote(value, safe="")  # RFC 6570, section 3.2.2.
    end = data.draw(literals)
    assert UriTemplate.parse(template + end).match(uri + end) == wanted
    assert UriTemplate.parse(template + end).match(uri + end + "/more") is None


def test_long_uri_is_matched_quickly() -> None:
    template = UriTemplate.parse("a:" + "/".join(f"-{{v{n}}}-" for n in range(100)) + "!")
    assert template.match("a:" + "-" * (URI_CHARS_MAX - 2)) is None
    assert template.match("a:" + "/".join(["---------"] * 100)) is None
    assert UriTemplate.parse("a:{v}").match("a:" + "b" * URI_CHARS_MAX) is None


@pytest.mark.parametrize(
    "uri", ["notes://", "notes://a/b", "notes://%", "notes://%ff", "notes://a\n", "Notes"]
)
def test_uri_with_an_invalid_value_does_not_match(uri: str) -> None:
    assert UriTemplate.parse("notes://{name}").match(uri) is None


async def read(self: Any, name: str, ctx: aip.Context, page: int = 1) -> str:
    return name


async def parts(self: Any) -> Any:
    yield 1


@pytest.mark.parametrize(
    ("function", "marks", "cause", "cure"),
    [
        (read, {"resource": "notes/{name}"}, "is not a URI", "scheme"),
        (read, {"resource": "{name}://notes"}, "is not a URI", "scheme"),
        (read, {"resource": "notes://{+name}"}, "'{+name}' is not allowed", "variables as {name}"),
        (read, {"resource": "notes://my notes/{name}"}, "' notes/' is not allowed", "percent-encode"),
        (read, {"resource": "notes://{name}/{name}"}, "a variable twice", "name of its own"),
        (read, {"resource": "notes://{name}-{page}"}, "where one variable ends", "put a /"),
        (read, {"resource": "notes://{who}"}, "the variable 'who'", "its arguments: name, page"),
        (read, {"resource": "notes://all"}, "does not have the argument 'name'", "write {name} into"),
        (read, {"resource": "notes://{name}", "prompt": True}, "and as a prompt", "a method for each"),
        (parts, {"resource": "notes://all"}, "a resource cannot stream its answer", "return it whole"),
        (parts, {"prompt": True}, "a prompt cannot stream its answer", "return it whole"),
    ],
)
def test_a_wrong_mark_is_refused_where_the_class_is_defined(
    function: Any, marks: dict[str, Any], cause: str, cure: str
) -> None:
    with pytest.raises(UsageError) as refused:
        type("Notes", (aip.Agent,), {"read": capability(**marks)(function)})
    assert refused.value.message.startswith("Notes.read")
    assert cause in refused.value.message
    assert cure in refused.value.hint


def test_only_marked_capabilities_have_more_in_their_manifest() -> None:
    class Notes(aip.Agent):
        @aip.capability
        async def plain(self) -> str:
            return ""

        @aip.capability(resource="notes://{name}")
        async def read(self, name: str) -> str:
            return name

        @aip.capability(prompt=True)
        async def ask(self) -> str:
            return ""

    said = manifest(Notes)["capabilities"]
    usual = {"doc", "kind", "cost", "timeout_s", "input", "output"}
    assert said["plain"].keys() == usual
    assert {key: said["read"][key] for key in said["read"].keys() - usual} == {"resource": "notes://{name}"}
    assert {key: said["ask"][key] for key in said["ask"].keys() - usual} == {"prompt": True}
    assert [tool.name for tool in AgentTools({"notes": manifest(Notes)}).tools] == ["plain"]


def resources(**agents: list[str]) -> AgentResources:
    return AgentResources(
        {
            agent: {"capabilities": {f"c{n}": {"resource": uri} for n, uri in enumerate(uris)}}
            for agent, uris in agents.items()
        }
    )


def test_most_specific_resource_template_wins() -> None:
    found = resources(
        b=["notes://{name}", "notes://{name}/first"],
        a=["notes://{id}", "notes://{a}/{b}"],
        z=["notes://today"],
    )
    assert [one.uri for one in found.resources] == ["notes://today"]
    assert [one.uri_template for one in found.templates] == [
        "notes://{a}/{b}",
        "notes://{id}",
        "notes://{name}/first",
    ]
    uris = ("notes://today", "notes://ada", "notes://ada/first", "notes://ada/second")
    assert [found.understand(uri).agent for uri in uris] == ["z/any", "a/any", "b/any", "a/any"]
    with pytest.raises(NotFound):
        found.understand("notes://")


def test_pages_have_every_resource_once() -> None:
    found = resources(a=[f"notes://{n}" for n in range(10)])
    seen, cursor = found.page(None, 200)
    while cursor is not None:
        page, cursor = found.page(cursor, 200)
        seen += page
    assert seen == found.resources
    assert len(seen) == 10


URI = "notes://a"


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        ("a" * 30_000, [(URI, "text/plain", "a" * 30_000)]),
        (b"\0\0\0", [(URI, "application/octet-stream", "AAAA")]),
        (None, [(URI, "application/json", "null")]),
        (["a", b"\0\0\0"], [(URI, "application/json", '["a","AAAA"]')]),
        ([], [(URI, "application/json", "[]")]),
        ({"type": "image", "mime": "image/png", "data": "AAAA"}, [(URI, "image/png", "AAAA")]),
        (
            [
                {"type": "text", "text": "# a", "mime": "text/markdown"},
                {"type": "resource", "uri": "notes://b", "mime": None, "text": "b"},
                {"type": "blob", "uri": "notes://c", "mime": "application/pdf", "data": b"\0\0\0"},
            ],
            [
                (URI, "text/markdown", "# a"),
                ("notes://b", None, "b"),
                ("notes://c", "application/pdf", "AAAA"),
            ],
        ),
    ],
)
def test_answers_become_contents(result: Any, expected: list[Any]) -> None:
    found = [one.model_dump() for one in contents(URI, result)]
    assert [(one["uri"], one["mime_type"], one.get("text", one.get("blob"))) for one in found] == expected


@pytest.mark.parametrize(
    ("result", "expected"),
    [
        ("a" * 30_000, ["a" * 30_000]),
        ({"pages": 3}, ['{"pages":3}']),
        ([1, 2], ["[1,2]"]),
        ([], ["[]"]),
        ([{"role": "assistant", "content": [{"type": "text", "text": "a"}, "b"]}], ["a", "b"]),
    ],
)
def test_answers_become_messages(result: Any, expected: list[str]) -> None:
    assert [one.content.model_dump()["text"] for one in messages(result)] == expected


def test_a_prompt_has_no_message_of_the_system() -> None:
    with pytest.raises(AgentFailed, match="role 'system'"):
        messages([{"role": "system", "content": "be good"}])
