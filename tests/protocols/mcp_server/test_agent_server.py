"""AIP's agents as tools, resources and prompts of the SDK's own client, over real stdio, in both eras of the protocol."""

from __future__ import annotations

import asyncio
import base64
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import pairwise
from pathlib import Path
from typing import Any

import pytest
from forked import forked
from mcp import Client, StdioServerParameters
from mcp.server.subscriptions import ResourceUpdated
from mcp.shared.exceptions import MCPError

from aip.actors.registry.process import Updates
from aip.protocols.mcp.server import Changes

pytestmark = pytest.mark.usefixtures("fork_server")

PROGRAM, *WORDS = forked(Path(__file__).with_name("offered_agents.py"))
SERVER = StdioServerParameters(command=PROGRAM, args=WORDS)
ERAS = ("legacy", "2026-07-28")


@pytest.fixture(scope="module", params=ERAS)
def era(request: pytest.FixtureRequest) -> Any:
    return request.param


@asynccontextmanager
async def connected(era: Any, **options: Any) -> AsyncIterator[Client]:
    async with Client(SERVER, mode=era, **options) as client:
        yield client


async def test_a_client_calls_agents_as_tools(era: Any) -> None:
    async with connected(era) as client:
        listed = (await client.list_tools()).tools
        assert [tool.name for tool in listed] == sorted(tool.name for tool in listed)
        tools = {tool.name: tool for tool in listed}
        assert tools.keys() == {
            "count",
            "change_menu",
            "entertain",
            "fail",
            "greet",
            "hire",
            "mutter",
            "picture",
            "serve",
            "shout",
            "wait",
            "walk",
        }
        assert tools["greet"].description == "Say hello to somebody."
        assert tools["greet"].title == "greeter.greet"
        assert tools["greet"].input_schema["required"] == ["name"]

        greeted = await client.call_tool("greet", {"name": "Ada"})
        assert [block.model_dump(include={"type", "text"}) for block in greeted.content] == [
            {"type": "text", "text": "hello, Ada"}
        ]
        counted = await client.call_tool("count", {"names": ["Ada", "Alan"]})
        assert counted.structured_content == {"result": 2}
        (mark, picture) = (await client.call_tool("picture")).content
        assert mark.type == "text"
        assert picture.type == "image"
        assert base64.b64decode(picture.data).startswith(b"\x89PNG")


async def test_errors_of_agents_and_refusals_are_results_that_a_model_can_read(era: Any) -> None:
    async with connected(era) as client:
        await client.list_tools()
        texts = {}
        for tool, arguments in {"fail": {}, "shout": {"name": "Ada"}, "greet": {"whom": "Ada"}}.items():
            result = await client.call_tool(tool, arguments)
            assert result.is_error
            assert result.content[0].type == "text"
            texts[tool] = result.content[0].text
        assert "no voice today" in texts["fail"]
        assert (
            texts["shout"] == "refused: shouting is not allowed at night\nhint: ask the owner of the policy"
        )
        assert "name: " in texts["greet"]
        with pytest.raises(MCPError) as unknown:
            await client.call_tool("sing", {})
        assert unknown.value.code == -32602


async def test_progress_reaches_the_client_in_order_and_grows(era: Any) -> None:
    seen: list[tuple[float, str | None]] = []

    async def note(progress: float, total: float | None, message: str | None) -> None:
        seen.append((progress, message))

    async with connected(era) as client:
        assert not (await client.call_tool("walk", progress_callback=note)).is_error
    assert [message for _, message in seen] == ["at 0.0", "at 0.5", "at 0.5", "at 1.0", "there"]
    assert all(before < after for (before, _), (after, _) in pairwise(seen))


async def test_a_cancelled_request_cancels_the_agents_work(era: Any, tmp_path: Path) -> None:
    file = tmp_path / "wait"
    async with connected(era) as client:
        call = asyncio.ensure_future(client.call_tool("wait", {"file": str(file)}))
        while not file.exists() or file.read_text() != "began":
            await asyncio.sleep(0.01)
        call.cancel()
        while file.read_text() != "cancelled":
            await asyncio.sleep(0.01)
        assert not (await client.call_tool("greet", {"name": "Ada"})).is_error


async def test_a_client_reads_agents_as_resources(era: Any) -> None:
    async with connected(era) as client:
        listed = (await client.list_resources()).resources
        assert [one.uri for one in listed] == ["menu://today", "notes://all", "notes://cover", "notes://loud"]
        template, _ = (await client.list_resource_templates()).resource_templates
        assert (template.uri_template, template.name) == ("notes://{name}/{page}", "note")
        assert template.description == "A page of somebody's notes."

        read = {}
        for uri in ("notes://all", "notes://cover", "notes://Ada%20L/2"):
            (read[uri],) = (await client.read_resource(uri)).contents
            assert read[uri].uri == uri
        assert (read["notes://all"].mime_type, read["notes://all"].text) == ("text/plain", "all notes")
        assert read["notes://cover"].mime_type == "image/png"
        assert base64.b64decode(read["notes://cover"].blob).startswith(b"\x89PNG")
        assert read["notes://Ada%20L/2"].mime_type == "application/json"
        assert read["notes://Ada%20L/2"].text == '{"name":"Ada L","page":2}'


@pytest.mark.parametrize(
    ("uri", "code", "text"),
    [
        ("notes://none", -32602, "no agent has the resource"),
        ("notes://nobody/1", -32602, "nobody has written notes"),
        ("notes://Ada/first", -32602, "page: "),
        ("notes://loud", -32603, "shouting is not allowed at night (ask the owner of the policy)"),
    ],
)
async def test_unreadable_resource_error_includes_its_uri(era: Any, uri: str, code: int, text: str) -> None:
    async with connected(era) as client:
        with pytest.raises(MCPError) as refused:
            await client.read_resource(uri)
    assert refused.value.code == code
    assert text in refused.value.message
    assert refused.value.data["uri"] == uri


async def test_a_client_gets_prompts_of_agents(era: Any) -> None:
    async with connected(era) as client:
        prompts = {one.name: one for one in (await client.list_prompts()).prompts}
        assert list(prompts) == ["complain", "discuss", "summarise"]
        assert prompts["summarise"].description == "Sum up somebody's notes."
        assert [(one.name, one.required) for one in prompts["summarise"].arguments or ()] == [
            ("name", True),
            ("words", False),
        ]
        (said,) = (await client.get_prompt("summarise", {"name": "Ada", "words": "20"})).messages
        assert (said.role, said.content.text) == ("user", "Sum up the notes of Ada in 20 words.")
        talk = (await client.get_prompt("discuss")).messages
        assert [(one.role, one.content.type) for one in talk] == [
            ("user", "image"),
            ("user", "text"),
            ("assistant", "text"),
        ]
        for name in ("summarise", "greet"):
            with pytest.raises(MCPError) as refused:
                await client.get_prompt(name)
            assert refused.value.code == -32602


async def test_client_of_2026_is_notified_of_new_agents() -> None:
    async with (
        connected("2026-07-28") as client,
        client.listen(
            tools_list_changed=True, resources_list_changed=True, prompts_list_changed=True
        ) as changes,
    ):
        await client.list_tools()
        await client.call_tool("hire")
        heard = set()
        async for change in changes:
            heard.add(type(change).__name__)
            if len(heard) == 3:
                break
        names = {tool.name for tool in (await client.list_tools()).tools}
        assert "house://bell" in {one.uri for one in (await client.list_resources()).resources}
        prompts = {one.name for one in (await client.list_prompts()).prompts}
        assert prompts == {"butler_discuss", "complain", "librarian_discuss", "summarise"}
    assert {"greeter_greet", "butler_greet"} <= names
    assert "greet" not in names


async def test_legacy_client_is_notified_of_new_agents() -> None:
    changed, heard = asyncio.Event(), set()
    lists = ("tools", "resources", "prompts")

    async def note(message: Any) -> None:
        heard.add(getattr(message, "method", ""))
        if heard >= {f"notifications/{one}/list_changed" for one in lists}:
            changed.set()

    async with connected("legacy", message_handler=note) as client:
        for one in lists:
            assert getattr(client.server_capabilities, one).list_changed
        await client.list_tools()
        await client.call_tool("hire")
        await changed.wait()


class Growing:
    """A platform where everything changes between two looks."""

    looks = 0

    async def updated(self, after: int) -> Updates:
        self.looks += 1
        return Updates(self.looks, self.looks, [("acme", "notes://ada")])


async def test_registry_is_not_polled_without_subscribers() -> None:
    registry = Growing()
    changes, heard = Changes(registry.updated, every_s=0.0), asyncio.Event()
    await asyncio.sleep(0.01)
    assert registry.looks == 0
    unsubscribe = changes.subscribe("", lambda _: heard.set())
    await heard.wait()
    unsubscribe()
    looks_then = registry.looks
    await asyncio.sleep(0.01)
    assert registry.looks == looks_then


async def test_resource_update_is_sent_only_to_its_own_project() -> None:
    changes, heard = Changes(Growing().updated, every_s=0.0), asyncio.Event()
    told: dict[str, set[str]] = {"acme": set(), "north": set()}
    for project in told:
        changes.subscribe(project, lambda event, project=project: told[project].add(type(event).__name__))
    unsubscribe = changes.subscribe(
        "acme", lambda event: heard.set() if isinstance(event, ResourceUpdated) else None
    )
    await heard.wait()
    unsubscribe()
    assert "ResourceUpdated" in told["acme"]
    assert "ResourceUpdated" not in told["north"]
