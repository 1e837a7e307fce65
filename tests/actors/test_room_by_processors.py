"""On a Ray that AIP has joined, processors stand in for slots, and a cell without room names what it lacks (N12)."""

from types import SimpleNamespace
from unittest.mock import AsyncMock, Mock

import pytest

from aip.actors.nodes.cluster import ClusterNodes
from aip.actors.records.pool import Pool, PoolSpec
from aip.actors.root import capacity
from aip.actors.root.autoscaler_hints import PROCESSOR, bundles_for
from aip.actors.root.pools import Pools
from aip.actors.root.unplaced import missing
from aip.storage.settings import DEFAULT_LIMITS, Home

PLAIN, DECLARING, GPU = {"CPU": 2}, {"CPU": 2, "agent_slots": 600}, {"CPU": 2, "GPU": 1}


def ray_id(number):
    return str(number) * 56


def cluster_of(*offers, is_guest=True):
    """Return a cluster whose head has the first of these resources."""
    cluster = ClusterNodes(SimpleNamespace(control=ray_id(0)), Mock(restarts={}), Mock(), set)
    cluster.is_guest = is_guest
    join(cluster, *offers)
    return cluster


def join(cluster, *offers):
    nodes = enumerate(offers)
    cluster.update(
        [{"NodeID": ray_id(n), "NodeManagerAddress": n, "Alive": True, "Resources": own} for n, own in nodes]
    )


def slots(cluster):
    return [node["Resources"].get("agent_slots", 0) for node in cluster.living.values()]


@pytest.mark.parametrize(
    ("offers", "expected"),
    [
        ([PLAIN], [4_000]),
        ([{}], [0]),
        ([{}, PLAIN, {"CPU": 0.5}], [0, 4_000, 1_000]),
        ([PLAIN, PLAIN], [4_000, 4_000]),
        ([PLAIN, DECLARING, PLAIN], [0, 600, 4_000]),
        ([DECLARING, PLAIN], [600, 4_000]),
        ([{"CPU": 2, "control": 1}], [0]),
        ([PLAIN, {"CPU": 2, "edge_slots": 5}], [4_000, 0]),
    ],
)
def test_a_node_without_slots_has_them_from_its_processors(offers, expected):
    assert slots(cluster_of(*offers)) == expected


def test_a_head_that_was_kept_free_of_agents_stays_so():
    assert slots(cluster_of(PLAIN, is_guest=False)) == [0]
    cluster = cluster_of(PLAIN, DECLARING)
    join(cluster, PLAIN)
    assert slots(cluster) == [0]


def test_the_autoscalers_file_tells_of_nodes_to_come(tmp_path, monkeypatch):
    types = {"head": {"resources": PLAIN, "max_workers": 0}, "worker": {"resources": {"CPU": 8}}}
    monkeypatch.setattr(
        capacity, "_configuration", lambda _: {"max_workers": 2, "available_node_types": types}
    )
    assert capacity.nodes_to_add(Home(tmp_path), [4_000, 16_000], "") == [16_000]
    assert not capacity.will_declare_slots(Home(tmp_path))
    types["head"]["resources"] = {**PLAIN, "agent_slots": 0}
    assert capacity.will_declare_slots(Home(tmp_path))


def test_the_autoscaler_is_asked_for_a_resource_that_its_nodes_have():
    assert bundles_for(500, cluster_of({})) == [PROCESSOR]
    assert bundles_for(8_500, cluster_of(PLAIN, PLAIN)) == [PROCESSOR] * 5
    assert bundles_for(4_800, cluster_of({}, DECLARING, PLAIN)) == [{"agent_slots": 100}] * 8
    assert bundles_for(0, cluster_of(PLAIN)) == []


async def test_cells_fill_declared_slots_then_plain_workers_and_last_the_head_and_gpu_nodes():
    async def nodes_of_cells(count, *offers):
        pools = Pools(
            Mock(), Mock(), Mock(), {}, {}, Mock(), cluster_of(*offers), Mock(), AsyncMock(), *[Mock()] * 3
        )
        chosen = []
        for name in map(str, range(count)):
            pool = pools.by_name[name] = Pool(PoolSpec(name, {}, "/code"), 0.0, DEFAULT_LIMITS)
            pool.grow(1)
            options = await pools._place(pool, cell := min(pool.wanted))
            # A cell without options of its own asks Ray for declared slots.
            node = options["scheduling_strategy"].node_id if options else ray_id(offers.index(DECLARING))
            assert options == {} or options["resources"] == {}
            pool.joined(cell, pools.cluster.name(node), 1)
            chosen.append(int(node[0]))
        return chosen

    assert await nodes_of_cells(10, PLAIN, GPU, PLAIN, DECLARING) == [3, *[2] * 8, 1]
    assert await nodes_of_cells(9, PLAIN, PLAIN) == [*[1] * 8, 0]


@pytest.mark.parametrize(
    ("needs", "total", "free", "resource", "fact"),
    [
        ({"agent_slots": 500}, {}, {}, "agent_slots", "no node has any, or processors for agents"),
        ({"gpu_slots": 500}, GPU, GPU, "gpu_slots", "no node has any"),
        ({"CPU": 1, "agent_slots": 700}, DECLARING, DECLARING, "agent_slots", "the largest node has 600"),
        ({"agent_slots": 500}, DECLARING, {"agent_slots": 100}, "agent_slots", "no node has that much free"),
        ({"CPU": 4, "agent_slots": 500}, DECLARING, DECLARING, "CPU", "the largest node has 2"),
        (
            {"CPU": 1, "agent_slots": 500},
            DECLARING,
            {"agent_slots": 600},
            "CPU",
            "no node has that much free",
        ),
        ({"memory": 2**31}, {"memory": 2**30}, {"memory": 2**30}, "memory", "the largest node has 1,024 MiB"),
    ],
)
def test_the_missing_resource_is_named(needs, total, free, resource, fact):
    lack = missing("shop.order", needs, {"head": {}, "worker": total}, {"head": {}, "worker": free})
    assert lack["problem"].endswith(f"Ray's resource {resource}, and {fact}")
    assert missing("shop.order", needs, {"head": {}, "worker": needs}, {"head": {}, "worker": needs}) is None
