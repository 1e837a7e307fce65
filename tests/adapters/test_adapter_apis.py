"""Every framework works through Responses and Messages, and their reasoning goes back unchanged."""

import json
from typing import Any

import pytest
from adapter_kit import FRAMEWORKS, LangGraph
from api_fakes import FAKES, SUMS
from model_kit import model
from scripted_server import scripted

import aip
from aip.testing import platform

each_api = pytest.mark.parametrize("api", FAKES)


class Adder(aip.Agent):
    @aip.capability
    async def add(self, a: int, b: int) -> int:
        return a + b


@each_api
@pytest.mark.parametrize("framework", FRAMEWORKS, ids=str)
async def test_a_framework_sends_reasoning_back_unchanged(framework: Any, api: str) -> None:
    fake = FAKES[api](*SUMS)
    with scripted(fake) as server:
        async with platform(framework.kind(tools=["adder.add"]), Adder, model(server, api=api)) as p:
            assert await p.call("reader/a", "ask", prompt="add them") == "3 and 30"
            parts = [part async for part in p.stream("reader/b", "ask_stream", prompt="add them")]
            assert parts[-1]["answer"] == "3 and 30"
    assert (fake.refused, len(server.requests)) == ([], 4)


@each_api
async def test_a_thread_keeps_reasoning_across_a_cell_crash(api: str) -> None:
    asked = {"input": {"messages": [{"role": "user", "content": "add them"}]}, "thread": "sums"}
    fake = FAKES[api](*SUMS)
    with scripted(fake) as server:
        async with platform(LangGraph().kind(tools=["adder.add"]), Adder, model(server, api=api)) as p:
            await p.call("reader/a", "invoke", **asked)
            await p.cells["cell-test-0"].stop()
            p.add_cell("cell-test-0", generation=2).start()
            await p.call("reader/a", "invoke", **asked)
    assert fake.refused == []
    assert all(json.dumps(said[0]) in json.dumps(server.requests[-1]) for said in fake.said[:3])
