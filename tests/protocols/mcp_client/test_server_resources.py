"""Resources and prompts of outside servers: read by agents, with the governance of a tool's call."""

from contextlib import AbstractAsyncContextManager
from pathlib import Path
from typing import Any

import pytest
from forked import forked
from served import Served, hostile, served

import aip
import aip.testing
from aip.errors import BudgetExceeded, InvalidPayload, UnknownCapability
from aip.models.input.model_tools import Reference, chosen, offered
from aip.protocols.mcp import server_resources
from aip.protocols.mcp.tool_server import ToolServer
from aip.protocols.mcp.untrusted import ToolServerUnusable

pytestmark = pytest.mark.usefixtures("fork_server")

COMMAND = forked(Path(__file__).with_name("notes.py"))
PICTURE = {"type": "image", "mime": "image/png", "data": "iVBORw0KGgowMDAw"}


def notes(**config: Any) -> AbstractAsyncContextManager[Served]:
    return served(command=COMMAND, **config)


@pytest.mark.parametrize("protocol", ["auto", "2025-11-25", "2026-07-28"])
async def test_resources_are_listed_whole_and_read_by_uri(protocol: str) -> None:
    async with notes(protocol=protocol) as x:
        listed = await x.call("resources.list")
        assert [one["uri"] for one in listed] == [f"notes://n{n:02}" for n in range(25)]
        assert listed[0] == {"uri": "notes://n00", "name": "n00", "description": "A[2J note"}
        assert await x.call("resources.templates.list") == [
            {"uri_template": "notes://{name}", "name": "note", "mime": "text/plain"}
        ]
        assert await x.call("resources.read", uri="notes://n07") == "the note at notes://n07"
        assert await x.call("resources.read", uri="notes://album") == [
            {"type": "resource", "uri": "notes://album", "mime": None, "text": "the note at notes://album"},
            {"type": "blob", "uri": "notes://album", "mime": "image/png", "data": PICTURE["data"]},
        ]


async def test_a_prompt_is_messages_for_a_model() -> None:
    async with notes() as x:
        assert await x.call("prompts.list") == [
            {
                "name": "Sum Up!",
                "description": "Sum up",
                "arguments": [{"name": "words", "description": "How many", "required": True}],
            }
        ]
        got = await x.platform.call("tools.x/any", "prompts.get", name="Sum Up!", arguments={"words": 5})
        assert got == [
            {"role": "user", "content": "{'words': '5'}"},
            {"role": "assistant", "content": PICTURE},
        ]


async def test_an_agent_reads_by_the_names_of_the_protocol() -> None:
    class Reader(aip.Agent):
        @aip.capability
        async def first(self, ctx: aip.Context) -> str:
            found = await ctx.agent_at("tools.x/any").resources.list()
            text: str = await ctx.agent_at("tools.x/any").resources.read(uri=found[0]["uri"])
            return text

    server = aip.testing.configured(ToolServer, name="tools.x", config={"name": "x", "command": COMMAND})
    async with aip.testing.platform(server, Reader) as platform:
        assert await platform.call("reader/a", "first") == "the note at notes://n00"


async def test_reading_costs_budget_and_is_checked_before() -> None:
    async with notes(budget={"tool_calls": 1}, effects=["*"]) as x:
        with pytest.raises(InvalidPayload, match=r"\$\.uri: is missing"):
            await x.call("resources.read")
        assert await x.call("resources.read", uri="notes://n01")
        assert not x.platform.audit.of("effect.done"), "reading changes nothing outside"
        with pytest.raises(BudgetExceeded):
            await x.call("resources.read", uri="notes://n01")


async def test_a_resource_that_does_not_exist_or_is_too_large_is_not_worth_a_retry() -> None:
    async with notes() as x:
        with pytest.raises(InvalidPayload, match="there is no notes://none"):
            await x.call("resources.read", uri="notes://none")
        with pytest.raises(InvalidPayload, match="the limit is 1048576"):
            await x.call("resources.read", uri="notes://long")


async def test_a_listing_without_an_end_is_an_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("aip.protocols.mcp.connection.LISTED_MAX", 12)
    async with notes() as x:
        with pytest.raises(InvalidPayload, match=r"x\.resources\.list lists more than 12"):
            await x.call("resources.list")


async def test_allow_list_covers_resource_requests() -> None:
    async with notes(allow=["search", "resources.read"]) as x:
        assert sorted((await x.describe())["capabilities"]) == ["resources.read", "search"]
        assert await x.call("resources.read", uri="notes://n01")
        with pytest.raises(UnknownCapability, match=r"'prompts\.get' of x is not allowed"):
            await x.call("prompts.get", name="p")
    async with hostile("none", allow=["resources.read"]) as x:
        with pytest.raises(ToolServerUnusable, match=r"no tool resources\.read"):
            await x.call("resources.read", uri="notes://n01")


async def test_a_tool_cannot_take_the_name_of_a_request() -> None:
    async with notes() as x:
        assert "of a request" in (await x.describe())["unusable"]["resources.read (a tool)"]
        assert await x.call("search") == "the tool search"


async def test_model_is_offered_resources_and_prompts_only_if_configured() -> None:
    async with notes() as x:
        described = await x.describe()
    tools = {
        text: sorted(offered(chosen(Reference.parse(text), described)))
        for text in ("tools.x", "tools.x.resources", "tools.x.prompts.get")
    }
    assert tools == {
        "tools.x": ["search"],
        "tools.x.resources": ["resources_list", "resources_read", "resources_templates_list"],
        "tools.x.prompts.get": ["prompts_get"],
    }


def test_unknown_server_capabilities_allow_all_read_requests() -> None:
    assert len(server_resources.readings(None)) == 5
