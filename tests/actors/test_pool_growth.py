"""Pools grow with their waiting work, within the nodes that exist or can be added (N12). Ray is replaced by a table."""

from __future__ import annotations

import asyncio
import json
from collections import Counter
from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from aip.actors.records.pool import Pool, PoolSpec
from aip.actors.root import capacity
from aip.actors.root.pools import Pools
from aip.storage.settings import DEFAULT_LIMITS, Home


class Cluster:
    """The orchestrator's pools on some nodes. Each second, declared cells start where they fit, and all report their load."""

    def __init__(self, home):
        self.nodes = {"node-0": {"NodeID": "0", "NodeManagerAddress": "head", "Resources": {}}}
        self.ordered, self.agents, self.declared, self.steps, self.now = set(), {}, {}, 0, 0.0
        self.has_threads = True
        site = SimpleNamespace(home=home, is_embedded=False, limits=DEFAULT_LIMITS)
        cluster = Mock(
            living=self.nodes, leaving={}, has_room_here=False, is_avoided=self.ordered.__contains__
        )
        membership = AsyncMock(is_complete=asyncio.Event())
        membership.is_complete.set()
        others = [Mock(), membership, Mock(limits_slots=lambda project: False), Mock(), Mock()]
        self.pools = Pools(Mock(site=site), Mock(), Mock(), {}, {}, self._supervisor, cluster, *others)

    def _supervisor(self, name, *_, **__):
        return Mock(
            declare=lambda children: self.declared.update({name.removeprefix("pool-"): set(children)})
        )

    def add(self, count, slots=2_000, cpus=2, host=""):
        for _ in range(count):
            name = f"node-{len(self.nodes)}"
            resources = {"CPU": cpus, "agent_slots": slots}
            self.nodes[name] = {"NodeID": name, "NodeManagerAddress": host or name, "Resources": resources}

    def run(self, name, agents, **spec) -> Pool:
        pool = self.pools._pool(PoolSpec(name, {}, "/code", **spec))
        pool.hold(name, 1)
        pool.want((), (), self.now)
        self.pools._reconcile(pool)
        self.agents[name] = agents
        return pool

    async def settle(self):
        for _ in range(10):
            self.now += 1
            for name, pool in self.pools.by_name.items():
                for cell, member in list(pool.members.items()):
                    if cell not in self.declared[name] or member.node not in self.nodes:
                        pool.left(cell, bool)
                await self._start(pool)
                open_cells = pool.members.keys() - pool.emptying
                for cell in pool.members:
                    agents = self.agents[name] // len(open_cells) if cell in open_cells else 0
                    await self.pools._load(cell, agents, 0, 0.0, cell in open_cells, self.has_threads)
            await self.pools.resize(self.now, {})

    async def _start(self, pool):
        before = len(pool.members)
        for cell in sorted(self.declared[pool.spec.pool] - pool.members.keys()):
            places = self.pools.spreading._places(pool, self.nodes)
            open_nodes = {name: node for name, node in self.nodes.items() if name not in self.ordered}
            chosen = self.pools.spreading.choose(pool, cell, open_nodes)
            if node := next((node for node in (chosen, *places) if places.get(node)), None):
                pool.joined(cell, node, 1)
        self.steps += len(pool.members) > before

    def cells(self, pool):
        return sorted(Counter(member.node for member in pool.members.values()).values())

    def starting(self, pool):
        return len(self.declared[pool.spec.pool] - pool.members.keys())


@pytest.fixture
def cluster(tmp_path, monkeypatch):
    monkeypatch.setattr(capacity, "BOOTSTRAP", str(tmp_path / "autoscaler.yaml"))
    monkeypatch.delenv("KUBERNETES_SERVICE_HOST", raising=False)
    return Cluster(Home(tmp_path))


@pytest.fixture
def autoscaler(tmp_path):
    """An autoscaler for three nodes of 2,000 slots."""
    types = {"agents": {"resources": {"agent_slots": 2_000}, "max_workers": 3}}
    (tmp_path / "autoscaler.yaml").write_text(json.dumps({"max_workers": 3, "available_node_types": types}))


@pytest.mark.parametrize(
    ("nodes", "agents", "cells"),
    [
        ({"cpus": 2, "host": "one for both"}, 100_000, [1, 1]),
        ({"cpus": 2}, 100_000, [2, 2]),
        ({"cpus": 0}, 100_000, [1, 1]),
        ({"cpus": 64}, 100_000, [3, 3]),
        ({"cpus": 64, "slots": 600}, 100_000, [1, 1]),
        ({"cpus": 64}, 1_000, [1, 1]),
    ],
)
async def test_a_burst_spreads_in_one_step_over_the_processors_that_have_room(cluster, nodes, agents, cells):
    cluster.add(2, **nodes)
    pool = cluster.run("a", agents)
    await cluster.settle()
    assert (cluster.cells(pool), cluster.starting(pool), cluster.steps) == (cells, 0, 2)
    assert not cluster.pools.spreading.short


async def test_cells_without_free_threads_need_no_processor_each(cluster):
    cluster.add(2, cpus=1)
    pool, cluster.has_threads = cluster.run("a", 10_000), False
    await cluster.settle()
    assert cluster.cells(pool) == [3, 3]


async def test_a_node_under_a_kill_order_is_no_reason_to_grow(cluster):
    cluster.add(2, cpus=1)
    cluster.ordered.add("node-2")
    pool = cluster.run("a", 10_000)
    await cluster.settle()
    assert cluster.cells(pool) == [1]


@pytest.mark.parametrize(
    ("spec", "cells"), [({}, [20, 20]), ({"cpu": 0.5}, [4, 4]), ({"together": "group"}, [20])]
)
async def test_a_chosen_density_gets_all_cells_that_fit_and_no_others(cluster, spec, cells):
    cluster.add(2)
    pool = cluster.run("a", 100_000, density=100, **spec)
    await cluster.settle()
    assert (cluster.cells(pool), cluster.starting(pool)) == (cells, 0)


async def test_a_chosen_density_waits_for_the_nodes_that_the_autoscaler_can_add(cluster, autoscaler):
    cluster.add(1)
    pool = cluster.run("a", 100_000, density=1_000)
    await cluster.settle()
    assert (cluster.cells(pool), cluster.starting(pool)) == ([2], 4)


@pytest.mark.parametrize(("agents", "slots"), [(2_000, 0), (3_000, 3_000), (100_000, 6_000)])
async def test_the_autoscaler_is_asked_for_a_slot_for_each_agent_up_to_its_maximum(
    cluster, autoscaler, agents, slots
):
    cluster.add(1, cpus=1)
    pool = cluster.run("a", agents)
    await cluster.settle()
    assert (max(cluster.pools.spreading.short.values(), default=0), cluster.starting(pool)) == (slots, 0)
    cluster.add(2, cpus=1)
    await cluster.settle()
    assert (cluster.cells(pool), cluster.pools.spreading.short) == ([1, 1, 1], {})


async def test_the_cells_of_a_lost_node_are_given_up_unless_they_have_room_elsewhere(cluster):
    cluster.add(2, cpus=64)
    pool = cluster.run("a", 10_000)
    await cluster.settle()
    del cluster.nodes["node-2"]
    await cluster.settle()
    assert (cluster.cells(pool), cluster.starting(pool)) == ([4], 0)


async def test_a_grown_pool_gives_way_to_later_runs_and_keeps_one_cell(cluster):
    cluster.add(2, cpus=64)
    grown = cluster.run("a", 100_000)
    await cluster.settle()
    for number in range(7):
        later = cluster.run(f"later{number}", 1)
        await cluster.settle()
        assert (cluster.cells(later), len(grown.members)) == ([1], min(6, 7 - number))
    cluster.run("last", 1)
    await cluster.settle()
    assert (len(grown.members), cluster.starting(grown)) == (1, 0)


async def test_a_cell_larger_than_every_node_is_not_started_and_takes_no_room(cluster):
    cluster.add(2)
    large, other = cluster.run("large", 1, density=5_000), cluster.run("other", 10_000)
    await cluster.settle()
    assert (cluster.starting(large), cluster.cells(other)) == (0, [2, 2])
    cluster.add(1, slots=5_500, cpus=1)
    await cluster.settle()
    assert cluster.cells(large) == [1]
