"""Two nodes in two processes: the kill switch's own, and one that follows it over a real socket; the link is cut by SIGSTOP."""

from __future__ import annotations

import asyncio
import multiprocessing
import os
import shutil
import signal
import tempfile
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path

import pytest

from aip.actors.ipc.paths import NodePaths
from aip.actors.ipc.platform_keys import KEY_FILE, platform_key
from aip.actors.kill.process import KillSwitch
from aip.actors.nodes.agent import NodeAgent
from aip.errors import AIPError, Killed
from aip.governance.kill import Fence, KillCheck, KillOrder, Level
from aip.governance.kill.lease import LeaseLapsed
from aip.governance.kill.nodes import NodeReports
from aip.runtime.envelope import Envelope, Kind

MESSAGE = Envelope("m", Kind.CALL, "asker@0123456789ab/1", "greeter@0123456789ab/ada", "greet", b"")


def serve_switch(site: NodePaths) -> None:
    async def serve() -> None:
        switch = KillSwitch(site, "kill", 1)
        await switch.open()
        await asyncio.Event().wait()

    asyncio.run(serve())


class TwoNodes:
    def __init__(self, switch: NodePaths, node: NodePaths, pid: int, agent: NodeAgent) -> None:
        self.pid = pid
        self.agent = agent
        self.switch = Fence(switch.fence)
        self.node = Fence(node.fence)
        self.book = NodeReports(switch.fence)
        self._check = KillCheck.at(self.node)

    def refusal(self) -> AIPError | None:
        return self._check.effect(MESSAGE, time.time())


async def until(condition: Callable[[], object]) -> None:
    async with asyncio.timeout(60):
        while not condition():
            await asyncio.sleep(0.01)


@pytest.fixture
async def two(tmp_path: Path) -> AsyncIterator[TwoNodes]:
    with tempfile.TemporaryDirectory() as sockets:  # A socket's path must be short.
        switch, node = (NodePaths("p", str(tmp_path / name), sockets) for name in ("switch", "node"))
        for site in (switch, node):
            site.home.make()
            site.health.mkdir(parents=True, exist_ok=True)
        platform_key(switch.home)
        shutil.copy(switch.home.platform / KEY_FILE, node.home.platform / KEY_FILE)
        process = multiprocessing.get_context("spawn").Process(target=serve_switch, args=(switch,))
        process.start()
        agent = NodeAgent(node, "node-1", 1)
        await agent.open()
        agent._file_sync.has_current_policy = lambda: True  # No control node serves a policy here.
        try:
            assert process.pid is not None
            yield TwoNodes(switch, node, process.pid, agent)
        finally:
            process.kill()
            process.join()
            for task in list(agent._tasks):
                task.cancel()
            await agent.endpoint.close()


async def test_a_disconnected_node_stops_effects_and_catches_up_on_reconnect(
    two: TwoNodes,
) -> None:
    assert isinstance(two.refusal(), LeaseLapsed), "nothing was granted yet"
    await until(lambda: two.refusal() is None)
    await until(lambda: [(one.name, one.reachable) for one in two.book.nodes()] == [("node-1", True)])
    os.kill(two.pid, signal.SIGSTOP)
    two.switch.write(KillOrder("greeter", time.time(), "user:ada", "cut off", level=Level.QUARANTINE))
    await until(lambda: two.refusal() is not None)
    assert isinstance(two.refusal(), LeaseLapsed), "nobody told it: its lease ran out"
    await until(lambda: [one.reachable for one in two.book.nodes()] == [False])
    os.kill(two.pid, signal.SIGCONT)
    await until(lambda: isinstance(two.refusal(), Killed))


async def test_a_node_that_ray_has_given_up_gets_no_lease(
    two: TwoNodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """N6. The connection is back, but the node's cells have been replaced."""
    await until(lambda: two.refusal() is None)
    node = {"NodeID": "1", "Alive": False}
    monkeypatch.setattr(type(two.agent.host), "nodes", lambda _: ([node], {}))
    monkeypatch.setattr("aip.actors.nodes.agent.LOST_AFTER_S_MIN", 0.0)
    await until(lambda: isinstance(two.refusal(), LeaseLapsed))
    node["Alive"] = True
    await until(lambda: two.refusal() is None)


async def test_node_reports_keep_the_latest_status_and_drop_departed_nodes(two: TwoNodes) -> None:
    two.switch.write(KillOrder("greeter", time.time(), "user:ada", "seen", level=Level.PAUSE))
    # In one look: on a busy machine a lease can end between two renewals.
    await until(lambda: [(one.census.epoch, one.lease) for one in two.book.nodes()] == [(1, "holds")])
    (node,) = two.book.nodes()
    assert (node.census.processes, node.census.cells) == (1, 0)
    assert node.census.memory_bytes > 2**20
    await two.agent.closing()
    assert two.book.nodes() == []


async def test_kill_orders_propagate_in_both_directions_between_nodes(two: TwoNodes) -> None:
    two.node.write(KillOrder("greeter", time.time(), "user:eve", "seen here", level=Level.PAUSE))
    two.switch.write(KillOrder("asker", time.time(), "user:ada", "seen there", level=Level.LOCKDOWN))
    await until(lambda: two.node.orders().standing.keys() == two.switch.orders().standing.keys() != set())
    await until(lambda: len(two.switch.orders().standing) == 2)
    told = two.switch.orders().standing["greeter"]
    assert (told.by, told.level, told.origin) == ("user:eve", Level.PAUSE, two.node.identity())
