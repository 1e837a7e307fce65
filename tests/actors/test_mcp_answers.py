"""How the gateway answers MCP: at once, as a stream, or late."""

import asyncio
import json
import re
from collections import Counter
from collections.abc import AsyncIterator, Coroutine, Mapping
from pathlib import Path
from typing import Any

import httpx2
import pytest
from processes_kit import Processes, Waiter, processes

import aip
from aip.gateway.transport import event_stream
from aip.governance.kill.lease import LeaseLapsed
from aip.runtime.guard.checks import Guard

CALLS = 20
HEADERS = {
    "Host": "localhost",
    "Accept": "application/json, text/event-stream",
    "MCP-Protocol-Version": "2026-07-28",
    "Mcp-Method": "tools/call",
}


@pytest.fixture
async def platform(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Processes]:
    async with processes(tmp_path, 1, monkeypatch) as made:
        yield made


def call(name: str, arguments: Mapping[str, Any], **meta: Any) -> dict[str, Any]:
    """The arguments of a POST that calls a tool."""
    said = {
        "io.modelcontextprotocol/protocolVersion": HEADERS["MCP-Protocol-Version"],
        "io.modelcontextprotocol/clientCapabilities": {},
        **meta,
    }
    params = {"name": name, "arguments": arguments, "_meta": said}
    body = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}
    return {"json": body, "headers": {**HEADERS, "Mcp-Name": name}}


def events(answer: httpx2.Response) -> list[dict[str, Any]]:
    lines = answer.text.splitlines()
    return [json.loads(line.removeprefix("data:")) for line in lines if line.startswith("data:")]


async def test_a_call_without_progress_starts_no_sdk_task(
    platform: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The SDK has two for each other request, which take a quarter of the gateway's time."""
    async with platform.gateway(monkeypatch) as http:
        await http.post("/mcp/echo", **call("echo", {"n": 0}))
        platform.costs.clear()
        loop, started = asyncio.get_running_loop(), Counter[str]()

        def start(loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, Any], **more: Any) -> Any:
            started[getattr(work, "__qualname__", "")] += 1
            return asyncio.Task(work, loop=loop, **more)

        loop.set_task_factory(start)
        for n in range(CALLS):
            answer = await http.post("/mcp/echo", **call("echo", {"n": n}))
            assert answer.json()["result"]["structuredContent"] == {"result": n}
        loop.set_task_factory(None)
        assert not [name for name in started if "handle_modern_request" in name], "none of the SDK's own"
        assert started["FrameSender._pump"] <= CALLS + 5
        assert platform.costs["deliver"] <= CALLS + 5


async def test_a_client_that_wants_progress_gets_it_before_the_answer(
    platform: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    async with platform.gateway(monkeypatch) as http:
        answer = await http.post("/mcp/waiter", **call("count", {"to": 3}, progressToken="mine"))
        *news, result = events(answer)
        assert [one["params"]["message"] for one in news] == ["0", "1", "2"]
        assert result["result"]["structuredContent"] == {"result": 3}


async def test_a_slow_response_keeps_its_connection_open_with_pings(
    platform: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(event_stream, "PING_EVERY_S", 0.01)
    sent, begin = bytearray(), event_stream.LateAnswer.__init__

    def overheard(answer: event_stream.LateAnswer, send: Any) -> None:
        async def noted(message: Any) -> None:
            await send(message)
            sent.extend(message.get("body", b""))

        begin(answer, noted)

    monkeypatch.setattr(event_stream.LateAnswer, "__init__", overheard)
    async with platform.gateway(monkeypatch) as http:
        arguments = {"to": "nobody", "letters": [], "until": "it is late"}
        waiting = asyncio.create_task(http.post("/mcp/asker", **call("post", arguments)))
        async with asyncio.timeout(60):
            while sent.count(b": ping") < 2:
                await asyncio.sleep(0.01)
        Waiter.begun.append("it is late")
        answer = await waiting
        assert answer.headers["content-type"] == "text/event-stream"
        assert answer.text.count(": ping") > 1
        (result,) = events(answer)
        assert (result["id"], result["result"].get("isError", False)) == (1, False)


paid: list[str] = []


class Teller(aip.Agent):
    @aip.capability(durable=True)
    async def transfer(self, ctx: aip.Context) -> str:
        await ctx.effect("debit", paid.append, "debit")
        await ctx.effect("credit", paid.append, "credit")
        return "paid"


async def test_a_refusal_after_an_effect_says_so_and_gives_the_key_that_continues_the_work(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("processes_kit.Echo", Teller)
    check_effect, has_lease = Guard.check_effect, False

    def lapses_after_the_debit(*args: Any) -> Any:
        return LeaseLapsed("no effect begins here") if paid and not has_lease else check_effect(*args)

    monkeypatch.setattr(Guard, "check_effect", lapses_after_the_debit)
    async with processes(tmp_path, 1, monkeypatch) as made, made.gateway(monkeypatch) as http:

        async def transfer(**arguments: str) -> str:
            answer = await http.post("/mcp/echo", **call("transfer", arguments))
            return str(answer.json()["result"]["content"][0]["text"])

        request = {"jsonrpc": "2.0", "id": 1, "method": "transfer"}
        error = (await http.post("/anp/echo", json=request, headers=HEADERS)).json()["error"]
        assert "may be partly done" in error["message"]
        assert (error["data"]["code"], error["data"]["retryable"]) == ("refused.lease", True)

        paid.clear()
        refusal = await transfer()
        assert "may be partly done" in refusal
        (key,) = re.findall(r'"wait_for_call": "([^"]+)"', refusal)
        assert "may be partly done" in await transfer(wait_for_call=key)
        has_lease = True
        assert await transfer(wait_for_call=key) == "paid"
        assert paid == ["debit", "credit"]

        assert [await transfer(wait_for_call="order-17") for _ in range(2)] == ["paid", "paid"]
        assert paid == ["debit", "credit"] * 2
