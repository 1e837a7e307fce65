"""Programs that call agents, with the platform's real processes."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import aclosing, asynccontextmanager
from pathlib import Path

import msgspec
import pytest
from processes_kit import POOL, Root, Waiter, processes

from aip.actors.clients.client_cell import ClientCell
from aip.actors.clients.orchestrator import OrchestratorClient
from aip.actors.ipc.platform_keys import credentials_of
from aip.actors.ipc.request import handles
from aip.errors import NotFound
from aip.governance.kill import Fence
from aip.runtime.delivery.placement import Membership

WAITER = f"waiter@{POOL}/live.1"


@pytest.fixture
async def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ClientCell]:
    async with joined(tmp_path, monkeypatch) as cell:
        yield cell


@asynccontextmanager
async def joined(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[ClientCell]:
    async with processes(tmp_path, 1, monkeypatch) as made:
        home = made.site.home
        cell = ClientCell(
            Path(made.site.sockets),
            "client-1",
            Fence(home.state / "kill"),
            made.site.limits,
            credentials_of(home),
        )
        await cell.join()
        yield cell
        await cell.leave()


async def test_a_client_receives_the_progress_of_each_call(client: ClientCell) -> None:
    heard: list[tuple[float | None, str]] = []

    def hear(fraction: float | None, text: str) -> None:
        heard.append((fraction, text))

    for _ in range(2):  # The first one opens the connections.
        assert await client.call(WAITER, "count", {"to": 2}, 60.0, on_progress=hear) == 2
    assert heard == [(0.0, "0"), (0.5, "1")] * 2


async def test_cancelling_the_calling_task_cancels_the_agents_turn(client: ClientCell) -> None:
    call = asyncio.ensure_future(client.call(WAITER, "wait", {"name": "given up"}, 60.0))
    async with asyncio.timeout(60):
        while "given up" not in Waiter.begun:
            await asyncio.sleep(0.01)
        call.cancel()
        while "given up" not in Waiter.stopped:
            await asyncio.sleep(0.01)


async def test_a_stream_ends_at_the_agent_when_its_reader_leaves(client: ClientCell) -> None:
    read = []
    async with aclosing(client.stream(WAITER, "numbers", {"name": "left early"}, 60.0)) as numbers:
        async for number in numbers:
            read.append(number)
            if number == 2:
                break
    assert read == [0, 1, 2]
    async with asyncio.timeout(60):
        while "left early" not in Waiter.stopped:
            await asyncio.sleep(0.01)


async def test_a_client_that_missed_a_push_finds_a_new_type(monkeypatch, tmp_path) -> None:
    before, join = [msgspec.msgpack.encode(Membership(0, {}, {}))], Root._join

    @handles(OrchestratorClient.join)
    async def outdated_at_first(root: Root, name: str, agents: int = 0) -> bytes:
        return before.pop() if before else await join(root, name)

    monkeypatch.setattr(Root, "_join", outdated_at_first)
    async with joined(tmp_path, monkeypatch) as client:
        assert not client.placement.membership.types
        assert await client.call(WAITER, "count", {"to": 2}, 60.0) == 2
        with pytest.raises(NotFound):
            await client.call(f"nobody@{POOL}/1", "count", {}, 60.0)
