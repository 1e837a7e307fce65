"""Agents of all frameworks go on when a model or a tool server is down."""

from typing import Any

import pytest
from adapter_kit import FRAMEWORKS, Library, find
from model_kit import model
from scripted_server import Say, Status, scripted

import aip
from aip.protocols.mcp.connection import ToolServerLost
from aip.testing import configured, platform

each_framework = pytest.mark.parametrize("framework", FRAMEWORKS, ids=str)


@each_framework
@pytest.mark.parametrize("capability", ["ask", "ask_stream"])
async def test_the_fallback_answers_and_its_answers_are_recorded(framework: Any, capability: str) -> None:
    with scripted(Status(503)) as first, scripted(Say(calls=(find("Omoo"),)), Say("1847")) as second:
        models = model(first, fallback=["second"]), model(second, "models.second")
        async with platform(framework.kind(), Library, *models) as p:
            for _ in range(2):
                answer = await p.call("reader/a", capability, prompt="When?", fields={"idempotency_key": "k"})
                assert (answer if capability == "ask" else answer[-1]["answer"]) == "1847"
    assert len(first.requests) == len(second.requests) == 2


@each_framework
async def test_the_tools_of_a_server_that_is_down_come_back_with_it(framework: Any) -> None:
    failures = [ToolServerLost("no connection")]

    class Clock(aip.Agent):
        async def on_start(self, ctx: aip.Context) -> None:
            if failures:
                raise failures.pop()

        @aip.capability
        async def now(self) -> str:
            return "noon"

    kind = framework.kind(tools=("tools.clock", "library.book.find"))
    with scripted(Say("Hello")) as server:
        async with platform(kind, Library, configured(Clock, "tools.clock"), model(server)) as p:
            for _ in range(2):
                await p.call("reader/a", "ask", prompt="Hi")
    offered = [[tool["function"]["name"] for tool in request["tools"]] for request in server.requests]
    assert offered == [["book_find"], ["now", "book_find"]]
