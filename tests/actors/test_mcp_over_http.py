"""MCP over HTTP by the SDK's own client and by hand, with two replicas and the platform's real processes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import httpx2
import pytest
from mcp import Client, MCPError
from mcp.client.streamable_http import streamable_http_client
from processes_kit import Processes, Waiter, processes

from aip.actors.launch.ray_head import free_port
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint

ACCEPT = {"Accept": "application/json, text/event-stream", "MCP-Protocol-Version": "2025-11-25"}
INITIALIZE = {
    "protocolVersion": "2025-11-25",
    "capabilities": {},
    "clientInfo": {"name": "test", "version": "1"},
}


@asynccontextmanager
async def two_replicas(
    folder: Path, patch: pytest.MonkeyPatch, settings: str = ""
) -> AsyncIterator[tuple[Processes, list[str], dict[str, str]]]:
    """The URLs of two replicas, and headers with a key. Not a fixture: the SDK's task groups end in the task that began them."""
    async with processes(folder, 1, patch) as made:
        (made.site.home.root / "gateway.yaml").write_text(settings)
        ports = [free_port(), free_port()]
        async with made.gateway_app(patch, ports[0]) as (_, headers), made.gateway_app(patch, ports[1]):
            yield made, [f"http://127.0.0.1:{port}/mcp" for port in ports], headers


@asynccontextmanager
async def client(url: str, headers: dict[str, str], mode: str) -> AsyncIterator[Client]:
    async with (
        httpx2.AsyncClient(headers=headers, timeout=30) as http,
        Client(streamable_http_client(url, http_client=http), mode=mode) as made,
    ):
        yield made


def key(made: Processes, **more: Any) -> dict[str, str]:
    record, shown = mint(DEFAULT, Role.OPERATOR, "user:eve", time.time(), **more)
    with ProjectStore(made.site.home).changed(lambda changes: None) as page:
        page.add_key(record)
    return {"Authorization": f"Bearer {shown}"}


@pytest.mark.parametrize("mode", ["2026-07-28", "legacy"])
async def test_agents_are_tools_for_clients_of_each_version(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: str
) -> None:
    async with two_replicas(tmp_path, monkeypatch) as (made, (url, _), headers):
        heard: list[float] = []

        async def hear(progress: float, total: float | None, message: str | None) -> None:
            heard.append(progress)

        async def tools(one: Client) -> set[str]:
            return {tool.name for tool in (await one.list_tools()).tools}

        async with client(url, headers, mode) as one:
            assert await tools(one) > {"echo", "wait"}
            assert (await one.call_tool("echo", {"n": 7})).structured_content == {"result": 7}
            await one.call_tool("count", {"to": 4}, progress_callback=hear)
            assert heard == [0, 0.25, 0.5, 0.75]
        async with client(f"{url}/echo", headers, mode) as one:
            assert await tools(one) == {"echo"}
        async with client(url, key(made, may=("waiter.wait", "echo.*")), mode) as one:
            assert await tools(one) == {"echo", "wait"}
        async with client(f"{url}/nobody", headers, mode) as one:
            with pytest.raises(MCPError, match="nobody"):
                await one.list_tools()


async def test_a_session_of_an_older_client_goes_on_at_any_replica(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        two_replicas(tmp_path, monkeypatch) as (made, (first, second), headers),
        httpx2.AsyncClient(headers={**ACCEPT, **headers}, timeout=30) as http,
    ):

        async def send(url: str, method: str, number: int | None, **more: Any) -> httpx2.Response:
            message = {"jsonrpc": "2.0", "method": method, "params": more.pop("params", {})}
            if number is not None:
                message["id"] = number
            return await http.post(url, json=message, **more)

        begun = await send(first, "initialize", 1, params=INITIALIZE)
        session = {"Mcp-Session-Id": begun.headers["mcp-session-id"]}
        for url in (first, second):
            assert (await send(url, "notifications/initialized", None, headers=session)).status_code == 202
            listed = await send(url, "tools/list", 2, headers=session)
            assert (listed.status_code, "echo" in listed.text) == (200, True)
            assert listed.headers["mcp-session-id"] == session["Mcp-Session-Id"]
            foreign = await send(url, "tools/list", 3, headers={**session, **key(made)})
            assert foreign.status_code == 404, "a session is its caller's own"
        assert (await http.delete(second, headers=session)).status_code == 200
        for gone in (session["Mcp-Session-Id"], "0123456789ab.x", "../../etc.x", "x"):
            for url in (first, second):
                answer = await send(url, "tools/list", 4, headers={"Mcp-Session-Id": gone})
                assert (answer.status_code, answer.json()["jsonrpc"]) == (404, "2.0")


async def test_request_errors_are_returned_as_json_rpc(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with two_replicas(tmp_path, monkeypatch) as (_, (url, _), key), httpx2.AsyncClient() as http:
        for version in ("2025-11-25", "2026-07-28"):
            headers = {**ACCEPT, **key, "MCP-Protocol-Version": version, "Content-Type": "application/json"}
            for wrong, content, status in (
                ({}, b"{", 400),
                ({}, b"[]", 400),
                ({}, b"\xff", 400),
                ({}, b"[" * 65, 400),
                ({}, b'"' + b"x" * 8 * 2**20 + b'"', 413),
                ({"Content-Type": "text/plain"}, b"{}", 400),
                ({"Accept": "text/html"}, b"{}", 406),
                ({"Origin": "http://evil.example"}, b"{}", 403),
                ({"Host": "evil.example"}, b"{}", 403),
            ):
                answer = await http.post(url, headers={**headers, **wrong}, content=content)
                assert (answer.status_code, answer.json()["jsonrpc"]) == (status, "2.0"), (
                    version,
                    wrong,
                    content[:9],
                )
                assert answer.json()["error"]["message"]
            answer = await http.put(url, headers=headers)
            assert (answer.status_code, answer.json()["jsonrpc"]) == (405, "2.0")
            assert "POST" in answer.headers["allow"]


async def test_a_client_that_hangs_up_cancels_its_call(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with (
        two_replicas(tmp_path, monkeypatch) as (_, (url, _), headers),
        client(url, headers, "2026-07-28") as one,
    ):
        call = asyncio.ensure_future(one.call_tool("wait", {"name": "hung up"}))
        async with asyncio.timeout(60):
            while "hung up" not in Waiter.begun:
                await asyncio.sleep(0.01)
            call.cancel()
            while "hung up" not in Waiter.stopped:
                await asyncio.sleep(0.01)


async def test_a_client_without_a_key_is_told_where_to_log_in(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    issuer = "issuers: [{issuer: https://id.example.com, audience: aip, scopes: [api://aip/use, email], jwks_url: https://id.example.com/jwks}]"
    for settings, count in (("", 0), (issuer, 1)):
        async with (
            two_replicas(tmp_path / str(count), monkeypatch, settings) as (made, (url, _), _headers),
            httpx2.AsyncClient(headers=ACCEPT) as http,
        ):
            refused = await http.post(url, json={})
            assert refused.status_code == 401
            assert refused.json()["error"]["data"]["code"] == "refused.key"
            scheme, _, told = refused.headers["www-authenticate"].partition(" resource_metadata=")
            assert (scheme, bool(told)) == ("Bearer", bool(count))
            if told:
                place, _, scope = told.partition(", scope=")
                document = (await http.get(place.strip('"'))).json()
                assert (scope, document["scopes_supported"]) == (
                    '"api://aip/use email"',
                    ["api://aip/use", "email"],
                )
                assert document["resource"] == url
                assert document["authorization_servers"] == ["https://id.example.com"]
            limited = await http.post(url, json={}, headers=key(made, scopes=("runs",)))
            assert (limited.status_code, limited.json()["error"]["data"]["code"]) == (403, "refused.role")


async def test_a_new_session_ends_the_longest_idle_one_of_the_caller_with_the_most(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("aip.gateway.mounts.mcp.SESSIONS_MAX", 3)
    async with (
        two_replicas(tmp_path, monkeypatch) as (made, (url, _), ada),
        httpx2.AsyncClient(headers=ACCEPT, timeout=30) as http,
    ):

        async def begin(headers: dict[str, str]) -> dict[str, str]:
            body = {"jsonrpc": "2.0", "id": 1, "method": "initialize", "params": INITIALIZE}
            begun = await http.post(url, json=body, headers=headers)
            return {**headers, "Mcp-Session-Id": begun.headers["mcp-session-id"]}

        async def ping(session: dict[str, str]) -> int:
            body = {"jsonrpc": "2.0", "id": 2, "method": "ping"}
            return (await http.post(url, json=body, headers=session)).status_code

        eves, used, idle = await begin(key(made)), await begin(ada), await begin(ada)
        assert await ping(used) == 200
        new = await begin(ada)
        assert [await ping(one) for one in (new, eves, used, idle)] == [200, 200, 200, 404]
