"""Log lines, completions and updates of single resources for MCP clients, over real stdio, in both eras of the protocol."""

from __future__ import annotations

import asyncio
from typing import Any

import mcp_types as types
import pytest
from mcp.shared.exceptions import MCPError
from test_agent_server import ERAS, connected

from aip.actors.registry.process import KEPT_MAX, ResourceUpdates
from aip.protocols.mcp.server import VALUES_MAX, completion

pytestmark = pytest.mark.usefixtures("fork_server")


@pytest.fixture(scope="module", params=ERAS)
def era(request: pytest.FixtureRequest) -> Any:
    return request.param


async def test_a_client_reads_the_log_of_its_call_from_the_level_that_it_sets(era: Any) -> None:
    lines: list[types.LoggingMessageNotificationParams] = []

    async def read(params: types.LoggingMessageNotificationParams) -> None:
        lines.append(params)

    async with connected(era, logging_callback=read) as client:
        await client.call_tool("mutter")
        assert lines == []
        if era == "legacy":
            await client.session.send_request(
                types.SetLevelRequest(params=types.SetLevelRequestParams(level="info")), types.EmptyResult
            )
            await client.call_tool("mutter")
        else:
            await client.call_tool("mutter", meta={types.LOG_LEVEL_META_KEY: "info"})
    assert [(one.level, one.logger, one.data) for one in lines] == [
        ("warning", "greeter", "hm, hm"),
        ("error", "greeter", "oh"),
    ]


async def test_client_gets_completions_for_arguments_with_choices(era: Any) -> None:
    async with connected(era) as client:
        wines = types.ResourceTemplateReference(uri="wines://{colour}/{year}")
        found = await client.complete(wines, {"name": "colour", "value": "r"})
        assert (found.completion.values, found.completion.total) == (["red", "rosé"], 2)
        loud = await client.complete(types.PromptReference(name="complain"), {"name": "loud", "value": ""})
        assert loud.completion.values == ["true", "false"]
        with pytest.raises(MCPError) as unknown:
            await client.complete(types.PromptReference(name="sing"), {"name": "song", "value": ""})
        assert unknown.value.code == types.INVALID_PARAMS


def test_completions_of_recursive_types_end_and_have_the_protocol_s_limit() -> None:
    tree = {"anyOf": [{"$ref": "#/$defs/Tree"}, {"enum": list(range(150))}, {"type": "null"}]}
    takes = {"properties": {"tree": {"$ref": "#/$defs/Tree"}, "any": True}, "$defs": {"Tree": tree}}
    found = completion(takes, "tree", "1")
    assert len(found.values) == VALUES_MAX
    assert found.has_more
    assert completion(takes, "any", "").values == completion({}, "tree", "").values == []


async def test_legacy_client_is_notified_only_of_subscribed_resources() -> None:
    heard: asyncio.Queue[str] = asyncio.Queue()

    async def note(message: Any) -> None:
        if isinstance(message, types.ResourceUpdatedNotification):
            heard.put_nowait(message.params.uri)

    async with connected("legacy", message_handler=note) as client:
        assert client.server_capabilities.resources is not None
        assert client.server_capabilities.resources.subscribe
        for uri in ("menu://today", "menu://tomorrow"):
            subscription = types.SubscribeRequestParams(uri=uri)
            await client.session.send_request(types.SubscribeRequest(params=subscription), types.EmptyResult)
        ended = types.UnsubscribeRequestParams(uri="menu://tomorrow")
        await client.session.send_request(types.UnsubscribeRequest(params=ended), types.EmptyResult)
        while heard.empty():  # The first look at the platform may come after a change.
            await client.call_tool("change_menu")
            await asyncio.sleep(0.1)
        assert heard.get_nowait() == "menu://today"


async def test_client_of_2026_is_notified_only_of_subscribed_resources() -> None:
    async with (
        connected("2026-07-28") as client,
        client.listen(resource_subscriptions=["menu://today"]) as changes,
    ):

        async def change() -> None:
            while True:
                await client.call_tool("change_menu")
                await asyncio.sleep(0.1)

        changing = asyncio.create_task(change())
        async for event in changes:
            assert getattr(event, "uri", "") == "menu://today"
            break
        changing.cancel()


def test_the_newest_updates_are_kept_each_once() -> None:
    updates = ResourceUpdates()
    before = updates.after(-1, 7)
    assert before.changed == []
    for uri in ("a", "b", "a"):
        updates.add("acme", uri)
    assert updates.after(before.last, 7).changed == [("acme", "b"), ("acme", "a")]
    assert updates.after(updates.after(-1, 7).last, 7).changed == []
    for number in range(KEPT_MAX + 1):
        updates.add("acme", str(number))
    assert len(updates.after(0, 7).changed) == KEPT_MAX
