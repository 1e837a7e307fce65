"""Deviations of real MCP servers: text between messages, and listings with malformed tools."""

from __future__ import annotations

import json
from typing import Any

import mcp_types as types
import pytest
from hypothesis import given, strategies as st
from mcp_types.methods import validate_server_result

from aip.protocols.mcp.transport import messages_in
from aip.protocols.mcp.untrusted import Listings

ANSWER = {"jsonrpc": "2.0", "id": 7, "result": {"text": 'a {"id": 3} b'}}
NEWS = {"jsonrpc": "2.0", "method": "notifications/tools/list_changed"}
REQUEST = {"jsonrpc": "2.0", "id": 8, "method": "tools/call", "params": {}}
OBJECT = {"type": "object"}
JSON = st.recursive(
    st.none()
    | st.booleans()
    | st.integers(-9, 9)
    | st.text(max_size=5)
    | st.sampled_from(["object", "array"]),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(["type", "properties", "required", "a", "$ref"]), inner, max_size=3)
    ),
    max_leaves=8,
)


def plain(line: str) -> list[Any]:
    found = messages_in(line.encode(errors="surrogatepass"))
    return [message.model_dump(by_alias=True, exclude_none=True) for message in found]


@pytest.mark.parametrize(
    "before",
    [
        "\ufeff",  # .NET's console streams in UTF-8.
        "\x1b[?25h",  # A spinner that shows the cursor again.
        "\x1b[33m[2026-03-18] [INFO] - connected\x1b[0m",
        "10%\r50%\r100%\r",
        "◇ injected env (0) from .env // tip: {quiet: true} ",  # dotenv 17.
        'STDIO MCP Server started {"port": 0}',
    ],
)
def test_a_message_is_found_behind_what_real_servers_print(before: str) -> None:
    assert plain(before + json.dumps(ANSWER) + "\n") == [ANSWER]


@given(st.text(), st.text(), st.permutations([ANSWER, NEWS]))
def test_messages_are_found_among_other_text_on_a_line(
    before: str, after: str, messages: list[dict[str, Any]]
) -> None:
    line = before.replace("{", "") + "".join(map(json.dumps, messages)) + after.replace("{", "")
    assert plain(line) == messages


def test_a_request_in_a_log_is_not_taken_for_one_of_the_servers() -> None:
    assert plain(json.dumps(REQUEST)) == [REQUEST]
    assert plain("received " + json.dumps(REQUEST)) == []


@given(
    st.binary(max_size=200)
    | st.lists(st.sampled_from([b'{"id":', b"[", b'"', b"}", b"\xff", b"1"])).map(b"".join)
)
def test_any_line_is_read_without_raising(line: bytes) -> None:
    assert all(
        isinstance(message, types.JSONRPCNotification | types.JSONRPCResponse | types.JSONRPCError)
        for message in messages_in(b"x" + line)
    )


def listed(tools: list[Any], version: str = "2025-11-25") -> tuple[dict[str, Any], dict[str, str]]:
    """The listing as the SDK gets it, and what was left out."""
    listings = Listings()
    meta = {"_meta": {types.PROTOCOL_VERSION_META_KEY: version}}
    listings.sent(types.JSONRPCRequest(jsonrpc="2.0", id=1, method="tools/list", params=meta))
    result = {"tools": tools, "resultType": "complete", "ttlMs": 0, "cacheScope": "public"}
    message = listings.mended(types.JSONRPCResponse(jsonrpc="2.0", id=1, result=result))
    assert isinstance(message, types.JSONRPCResponse)
    return message.result, listings.unusable


@pytest.mark.parametrize(
    ("given", "fitted"),
    [
        ({}, OBJECT),
        ({"inputSchema": None}, OBJECT),
        ({"inputSchema": []}, OBJECT),  # PHP's empty array.
        ({"inputSchema": {"properties": []}}, OBJECT | {"properties": {}}),
        ({"inputSchema": {"properties": None, "required": None}}, OBJECT),  # Go's nil.
        (
            {"inputSchema": {"properties": {"a": {}}, "required": ["a"]}},
            OBJECT | {"properties": {"a": {}}, "required": ["a"]},
        ),
    ],
)
def test_a_schema_for_no_arguments_is_understood_however_it_is_written(
    given: dict[str, Any], fitted: Any
) -> None:
    result, unusable = listed([{"name": "refresh"} | given])
    assert [tool["inputSchema"] for tool in result["tools"]] == [fitted]
    assert unusable == {}


def test_tool_with_an_invalid_header_annotation_is_reported_unusable() -> None:
    """2026-07-28, "Streamable HTTP": a tool with an invalid `x-mcp-header` must be left out; the SDK does so without a word."""
    schema = OBJECT | {"properties": {"a": OBJECT | {"x-mcp-header": "A"}}}
    assert "x-mcp-header" in listed([{"name": "t", "inputSchema": schema}], "2026-07-28")[1]["t"]
    assert listed([{"name": "t", "inputSchema": schema}])[1] == {}


@given(
    st.lists(
        JSON
        | st.fixed_dictionaries(
            {"name": st.sampled_from(["a", "b", 3])},
            optional=dict.fromkeys(
                ("inputSchema", "outputSchema", "annotations", "icons", "title", "_meta"), JSON
            ),
        ),
        max_size=4,
    ),
    st.sampled_from(["2025-11-25", "2026-07-28"]),
)
def test_a_listing_of_any_tools_is_one_that_the_sdk_takes(tools: list[Any], version: str) -> None:
    result, unusable = listed([{"name": "good", "inputSchema": OBJECT}, *tools], version)
    validate_server_result("tools/list", version, result)
    types.ListToolsResult.model_validate(result, by_name=False)
    assert result["tools"][0]["name"] == "good"
    assert len(result["tools"]) + len(unusable) <= len(tools) + 1
