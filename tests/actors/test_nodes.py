"""Node agents run only on nodes with cells, since Ray's autoscaler ends a node only when it has no actor."""

from __future__ import annotations

import math
import time
from collections.abc import Mapping
from typing import Any

import pytest

from aip.actors.base.process import ADMITTED_WITHIN_S
from aip.actors.ipc.paths import NodePaths
from aip.actors.nodes import cluster as nodes
from aip.actors.nodes.cluster import LEAVE_S, LINGER_S, ClusterNodes
from aip.governance.kill import Fence, KillCheck, KillOrder, Level
from aip.runtime.supervision.supervisor import ChildState

CONTROL, OTHER = "c" * 56, "a1b2c3d4" + "0" * 48
NAME = "node-a1b2c3d4"


class Shell:
    """A supervisor of node agents that records its requests."""

    def __init__(self) -> None:
        self.states: dict[str, ChildState] = {}

    def state(self, name: str) -> ChildState | None:
        return self.states.get(name)

    def add(self, child: Any) -> None:
        self.states[child.spec.child] = ChildState.STARTING

    def remove(self, name: str) -> None:
        self.states.pop(name, None)


class Cluster:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self.now = 1_000.0
        monkeypatch.setattr(nodes.time, "monotonic", lambda: self.now)
        self.shell, self.cells, self.notes = Shell(), set[str](), list[str]()
        site = NodePaths("p", "/home", "/s", CONTROL)
        self.nodes = ClusterNodes(
            site, self.shell, lambda kind, *_: self.notes.append(kind), lambda: self.cells
        )  # type: ignore[arg-type]

    def update(
        self, *alive: str, after_s: float = 0.0, draining: Mapping[str, int] | None = None
    ) -> dict[str, ChildState]:
        self.now += after_s
        found = [
            {"NodeID": one, "Alive": one in alive, "Resources": {"agent_slots": 10}}
            for one in (CONTROL, OTHER)
        ]
        self.nodes.update(found, draining or {})
        return self.shell.states


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    return Cluster(monkeypatch)


class Cell:
    """A cell's handle, as far as it is asked where it is."""

    class node_name:
        @staticmethod
        async def remote() -> str:
            return NAME


async def test_a_node_agent_starts_with_the_first_cell_and_lingers_after_the_last(cluster: Cluster) -> None:
    assert cluster.update(CONTROL, OTHER) == {}, "nobody lives there"
    await cluster.nodes.admit_cell(Cell())
    assert cluster.update(CONTROL, OTHER) == {NAME: ChildState.STARTING}
    cluster.cells.add(NAME)
    assert cluster.update(CONTROL, OTHER, after_s=ADMITTED_WITHIN_S * 2)
    cluster.cells.clear()
    assert cluster.update(CONTROL, OTHER, after_s=LINGER_S - 1)
    assert cluster.update(CONTROL, OTHER, after_s=2) == {}


async def test_a_cell_that_never_starts_does_not_keep_its_node(cluster: Cluster) -> None:
    await cluster.nodes.admit_cell(Cell())
    assert cluster.update(CONTROL, OTHER)
    cluster.update(CONTROL, OTHER, after_s=ADMITTED_WITHIN_S - 1)
    assert cluster.update(CONTROL, OTHER, after_s=LINGER_S + 2) == {}


async def test_an_agent_that_ended_is_started_again_while_it_is_needed(cluster: Cluster) -> None:
    cluster.cells.add(NAME)
    cluster.update(CONTROL, OTHER)
    cluster.shell.states[NAME] = ChildState.FINISHED
    assert cluster.update(CONTROL, OTHER) == {NAME: ChildState.STARTING}


async def test_a_lost_node_loses_its_node_agent_and_is_audited(cluster: Cluster) -> None:
    cluster.cells.add(NAME)
    cluster.update(CONTROL, OTHER)
    assert cluster.update(CONTROL) == {}
    assert cluster.notes == ["node.joined", "node.joined", "node.lost"]


@pytest.mark.parametrize(
    ("reason", "has_cell", "kind"),
    [(1, False, "node.left"), (4, False, "node.left"), (2, False, "node.lost"), (1, True, "node.lost")],
)
async def test_only_an_empty_node_ended_on_purpose_is_audited_as_left(
    cluster: Cluster, reason: int, has_cell: bool, kind: str
) -> None:
    cluster.cells.add(NAME)
    cluster.update(CONTROL, OTHER)
    if not has_cell:
        cluster.cells.clear()
    cluster.update(CONTROL, OTHER, after_s=LINGER_S)
    cluster.nodes.update(
        [cluster.nodes.living["node-0"], {"NodeID": OTHER, "Alive": False, "DeathReason": reason}]
    )
    assert cluster.notes[2:] == [kind]


async def test_node_agents_are_adopted_after_an_orchestrator_restart(cluster: Cluster) -> None:
    cluster.nodes.adopt(["audit", NAME])
    assert cluster.update(CONTROL, OTHER) == {NAME: ChildState.STARTING}


async def test_a_draining_nodes_agent_ends_right_after_its_last_cell(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = time.time()
    monkeypatch.setattr(time, "time", lambda: now)
    cluster.cells.add(NAME)
    goes = {OTHER: int((now + 30) * 1_000)}
    assert cluster.update(CONTROL, OTHER, draining=goes) == {NAME: ChildState.STARTING}
    assert cluster.nodes.leaving[NAME] - cluster.now == pytest.approx(30 - LEAVE_S, abs=1)
    assert cluster.nodes.room() == 10, "nobody new has room there"
    cluster.cells.clear()
    assert cluster.update(CONTROL, OTHER, after_s=2, draining=goes) == {}
    assert cluster.notes == ["node.joined", "node.joined", "node.leaving"], "it is said once"
    cluster.update(CONTROL)
    assert cluster.nodes.leaving == {}


async def test_a_draining_node_without_a_deadline_waits_indefinitely(cluster: Cluster) -> None:
    cluster.update(CONTROL, OTHER, draining={OTHER: 0, CONTROL: 0})
    assert cluster.nodes.leaving == {NAME: math.inf}, "the control node's agents have no other"


def test_a_kill_order_on_a_node_follows_its_host_to_a_new_name(tmp_path) -> None:
    fence = Fence(tmp_path)
    fence.write(KillOrder(f"node:{NAME}", 0.0, "user:ada", "a test", level=Level.LOCKDOWN))
    site = NodePaths("p", "/home", "/s", CONTROL)
    hosts = {OTHER: "worker-1", "b" * 56: "worker-1", "d" * 56: "worker-2"}
    found = [
        {"NodeID": id, "Alive": id != OTHER, "Resources": {}, "NodeManagerHostname": host}
        for id, host in hosts.items()
    ]
    ClusterNodes(site, Shell(), lambda *_: None, set, KillCheck.at(fence)).update(found)
    check = KillCheck.at(Fence(tmp_path))
    assert [check.order_on(f"node:node-{letter * 8}") is not None for letter in "bd"] == [True, False]
