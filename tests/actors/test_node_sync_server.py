"""File synchronisation: cells of another node read and write the same files as those of the control node, after one request."""

from __future__ import annotations

import asyncio
import os
import time
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import AsyncMock

import pytest

from aip.actors.base.run_log import RunLogs, log_path
from aip.actors.clients.node import ControlClient, Piece, SyncRequest
from aip.actors.ipc.request import handlers_of
from aip.actors.nodes import agent, sync
from aip.actors.nodes.sync import (
    NodeSyncClient,
    NodeSyncServer,
    appended,
    lineage_of,
    put,
)
from aip.errors import NotFound, UsageError
from aip.governance.kill.fence import Lineage
from aip.governance.kill.lease import LIFE_S, Grant
from aip.governance.policy import followers, rollout
from aip.storage.settings import Home


class Pair:
    """A control node and one other, whose agent asks the server directly."""

    def __init__(self, folder: Path) -> None:
        self.control, self.node = Home(folder / "control"), Home(folder / "node")
        for home in (self.control, self.node):
            home.state.mkdir(parents=True)
        self.server = NodeSyncServer(self.control)
        self.spawns_heard = 0
        self.client = self.agent()

    def agent(self) -> NodeSyncClient:
        return NodeSyncClient(
            "node-1", self.node, ControlClient(self), on_spawns=self._record_spawn, note=lambda *_: None
        )

    def _record_spawn(self) -> None:
        self.spawns_heard += 1

    async def request(self, name: str, method: str, payload: bytes) -> bytes:
        return await handlers_of(self.server)[method](payload)


@pytest.fixture
def pair(tmp_path: Path) -> Pair:
    return Pair(tmp_path)


async def test_the_active_policy_and_its_updates_sync_to_a_node(pair: Pair) -> None:
    """N3."""
    first = rollout.activate(pair.control, rollout.shipped())
    await pair.client.sync()
    there = rollout.folder(pair.node)
    assert rollout.load_versions(there).active == first
    assert rollout.load_bundle(there, first, rollout.trusted_keys(pair.node)).digest == first.digest
    strict = rollout.shipped() / "strict" / "config.json"
    second = rollout.activate(pair.control, rollout.shipped(), strict)
    await pair.client.sync()
    assert rollout.load_versions(there).active == second != first


async def test_a_node_confirms_a_policy_when_all_its_processes_have_loaded_it(pair: Pair) -> None:
    """N3."""
    rollout.activate(pair.control, rollout.shipped())
    number = rollout.load_versions(rollout.folder(pair.control)).number
    with closing(followers.Follower(pair.node, "pid-1")) as cell:
        for _ in range(3):
            await pair.client.sync()
            assert followers.behind(pair.control, number) == ["node-1"]
        cell.loaded(number)
        await pair.client.sync()
        assert followers.behind(pair.control, number) == []
        assert followers.behind(pair.control, number + 1) == ["node-1"]


async def test_a_policy_change_does_not_wait_for_a_silent_node(pair: Pair, monkeypatch) -> None:
    monkeypatch.setattr(sync, "NODE_SILENT_S", 0.01)
    await pair.client.sync()
    async with asyncio.timeout(60):
        while followers.behind(pair.control, 1):
            await asyncio.sleep(0.01)
    monkeypatch.setattr(sync, "NODE_SILENT_S", 600)
    await pair.client.sync()
    assert followers.behind(pair.control, 1) == ["node-1"]


async def test_a_node_that_was_cut_off_gets_its_lease_only_with_the_policy(pair: Pair, monkeypatch) -> None:
    """N3."""
    grant = Grant("fence", 0, (), LIFE_S)
    switch = SimpleNamespace(lease=SimpleNamespace(once=AsyncMock(return_value=grant)))
    monkeypatch.setattr(agent, "KillClient", lambda _: switch)
    node = SimpleNamespace(
        peers=None, _leased_ns=-(10**12), _file_sync=pair.client, _is_given_up=AsyncMock(return_value=False)
    )

    async def lease_s() -> float:
        return (await agent.NodeAgent._ask_switch(node, None)).life_s

    rollout.activate(pair.control, rollout.shipped())
    with closing(followers.Follower(pair.node, "pid-1")) as cell:
        assert await lease_s() == 0
        await pair.client.sync()
        assert await lease_s() == 0
        cell.loaded(rollout.load_versions(rollout.folder(pair.control)).number)
        assert await lease_s() == LIFE_S


async def test_an_empty_trust_folder_syncs_to_a_node(pair: Pair) -> None:
    await pair.client.sync()
    assert rollout.trusted_keys(pair.node) is None
    (rollout.folder(pair.control) / "trust").mkdir(parents=True)
    await pair.client.sync()
    assert rollout.trusted_keys(pair.node) is not None


async def test_spawn_records_sync_between_nodes_once(pair: Pair) -> None:
    """N4."""
    Lineage(lineage_of(pair.control), "cell-a-0").record_spawn("x@1/a", "x@1/b")
    Lineage(lineage_of(pair.node), "cell-a-1").record_spawn("x@1/b", "x@1/c")
    await pair.client.sync()
    for home in (pair.control, pair.node):
        children = Lineage(lineage_of(home)).children()
        assert set(children) == {"x@1/a", "x@1/b"}
    assert pair.spawns_heard == 1
    await pair.client.sync()
    assert pair.spawns_heard == 1, "what is known is not news"


async def test_log_lines_from_another_node_reach_the_run_log_once(pair: Pair) -> None:
    """N5."""
    for home in (pair.control, pair.node):
        log_path(home.runs, "r-1").parent.mkdir(parents=True)
    here, there = log_path(pair.node.runs, "r-1"), log_path(pair.control.runs, "r-1")
    here.write_bytes(b'{"text":"one"}\n{"text":"tw')
    await pair.client.sync()
    assert there.read_bytes() == b'{"text":"one"}\n', "whole lines only"
    with here.open("ab") as log:
        log.write(b'o"}\n')
    await pair.agent().sync()
    assert there.read_bytes() == b'{"text":"one"}\n{"text":"two"}\n', (
        "a restarted agent goes on where the last one was"
    )


async def test_code_is_fetched_whole_and_once(pair: Pair) -> None:
    place = pair.control.code / "abc123"
    (place / "pack").mkdir(parents=True)
    (place / "pack" / "agents.py").write_text("x = 1\n")
    got = Path(await pair.client.code("abc123"))
    assert (got / "pack" / "agents.py").read_text() == "x = 1\n"
    (place / "pack" / "agents.py").write_text("never read again: a digest names one content")
    assert (Path(await pair.client.code("abc123")) / "pack" / "agents.py").read_text() == "x = 1\n"
    with pytest.raises(NotFound):
        await pair.client.code("../../etc")


def test_sync_refuses_path_traversal(pair: Pair) -> None:
    with pytest.raises(UsageError):
        pair.server.answer(SyncRequest("node-1", spawns=(Piece("../../fence", 0, b"x y\n"),)))
    with pytest.raises(UsageError):
        pair.server.answer(SyncRequest("../../x", spawns=(Piece("fence", 0, b"x y\n"),)))
    with pytest.raises(UsageError):
        pair.server.answer(SyncRequest("node-1", logs=(Piece("../x/log.jsonl", 0, b"{}\n"),)))


def test_a_truncated_file_is_synced_from_its_beginning(tmp_path: Path) -> None:
    (tmp_path / "a").write_bytes(b"1 2\n")
    assert appended(tmp_path, {"a": 4_000}) == [Piece("a", 0, b"1 2\n")]
    assert appended(tmp_path, {"a": 4}) == []
    copy = tmp_path / "copy"
    copy.write_bytes(b"a much longer file of before\n")
    put(copy, Piece("copy", 0, b"1 2\n"))
    assert copy.read_bytes() == b"1 2\n"


async def test_a_node_removes_a_log_once_it_is_sent_idle_and_closed_and_loses_no_later_line(
    pair: Pair,
) -> None:
    here, there = log_path(pair.node.runs, "r-1"), log_path(pair.control.runs, "r-1")
    for path in (here, there):
        path.parent.mkdir(parents=True)

    async def sync_later() -> None:
        os.utime(here, (0, 0))
        await pair.client.sync()

    with closing(RunLogs(pair.node.runs, time.time)._open("r-1")) as log:
        log.write(b"one\n")
        await sync_later()
        await sync_later()
        log.write(b"two\n")
    await sync_later()
    assert here.exists()
    await sync_later()
    assert list(pair.node.runs.iterdir()) == []
    here.parent.mkdir()
    here.write_bytes(b"three, which is longer\n")
    await pair.agent().sync()
    assert there.read_bytes() == b"one\ntwo\nthree, which is longer\n"
