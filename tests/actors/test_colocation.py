"""Agents that are together live on one node, also after it was lost; and no plan waits for a node that cannot come."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from aip.actors.records.pool import Pool, PoolSpec
from aip.actors.records.run_spec import PoolUse, RunSpec
from aip.actors.root.capacity import NoSuchNode, refuse_unplaceable, to_come
from aip.actors.root.colocation import Colocation, only, place, room
from aip.client.deployment.build import prepare
from aip.errors import PlanInvalid
from aip.storage.settings import Home

SHARED = PoolSpec("one", {"writer@one": "m:Writer"}, "/code", 100, together="g")
APART = PoolSpec("two", {"reader@two": "m:Reader"}, "/code", 100, "process", cpu=0.5, together="g")
USES = [PoolUse(SHARED, {}, warm=("w",)), PoolUse(APART, {}, dedicated=("a", "b"), warm=("a",))]


def run(*pools: PoolUse, plans: Mapping[str, RunSpec] | None = None) -> RunSpec:
    types = {"writer": "writer@one", "reader": "reader@two"}
    return RunSpec("r1", b"", "plan.yaml", b"", types, list(pools), "", 0.0, plans=dict(plans or {}))


# From the plan to its pools --------------------------------------------------------------------------------------------

HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: p}\ntasks: {t: {agent: a, capability: c}}\n"


def test_the_plans_own_agents_are_one_group_and_records_stay_where_they_are(tmp_path: Path) -> None:
    code = "import aip\n\n\nclass A(aip.Agent):\n    @aip.capability\n    async def c(self) -> None: ...\n"
    (tmp_path / "m.py").write_text(code)
    agents = "a: {use: 'm:A', node: edge}, b: {use: 'm:A', node: edge, isolation: process}"

    def prepared(records: str) -> RunSpec:
        text = f"{HEAD}together: true\nagents: {{{agents}, r: {{use: 'aip.records:Records'{records}}}}}"
        return prepare(Home(tmp_path / "home"), text.encode(), "plan.yaml", tmp_path, {})

    a, b, r = (use.spec for use in prepared("").pools)
    assert a.together == b.together != ""
    assert (a.node, b.node, a.pool == b.pool) == ("edge", "edge", False)
    assert (r.together, r.node) == ("", "")
    with pytest.raises(PlanInvalid) as told:
        prepared(", node: edge")
    (problem,) = told.value.details["problems"]
    assert "runs on the control node only" in problem["message"]


# Where a cell goes -----------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("inhabited", "last", "is_kept", "living", "node"),
    [
        ((), "", False, "ab", None),
        (("b",), "a", True, "ab", "b"),  # The others are there, whatever was before.
        ((), "a", True, "ab", "a"),  # It was alone there and died: its files are where they were.
        ((), "a", False, "ab", None),  # Nobody held the place: Ray says whether there is still room.
        (("a",), "a", True, "b", None),  # The node was lost, and the death of its cells is not all told yet.
    ],
)
def test_a_cell_is_placed_on_the_node_of_its_group(
    inhabited: tuple[str, ...], last: str, is_kept: bool, living: str, node: str | None
) -> None:
    assert place(inhabited, last, is_kept, {name: {} for name in living}) == node


def test_required_node_resources_cover_all_initial_agents_of_a_run() -> None:
    assert room(USES, 500) == {"agent_slots": 102, "CPU": 1.0}
    edge = PoolSpec("e", {}, "/code", 100, node="edge", memory_bytes=9)
    assert room([PoolUse(edge, {}, warm=tuple("abc" * 50))], 500) == {"edge_slots": 200, "memory": 18}


def test_a_single_node_with_room_is_chosen_directly() -> None:
    laptop = {"node-0": {"Resources": {"agent_slots": 100_000.0, "CPU": 2.0}}}
    assert only(laptop, room(USES, 500)) == "node-0"
    assert only({"node-0": {"Resources": {"CPU": 2.0}}}, room(USES, 500)) is None, (
        "its agents go to nodes to come"
    )
    assert only({**laptop, "node-1": laptop["node-0"]}, room(USES, 500)) is None


class Cluster:
    """Nodes that live, by names of one hex digit; Ray's ids repeat it."""

    def __init__(self, *names: str) -> None:
        self.living: dict[str, dict[str, Any]] = {}
        self.are(*names)

    def are(self, *names: str) -> None:
        self.living = {
            name: {"NodeID": name * 56, "Resources": {"agent_slots": 600.0, "CPU": 4.0}} for name in names
        }

    async def now(self) -> Mapping[str, Mapping[str, Any]]:
        return self.living


async def test_a_group_stays_during_runs_and_moves_together() -> None:
    cluster, pools, moves = Cluster("a"), [Pool(SHARED, 0.0), Pool(APART, 0.0)], list[tuple[str, str]]()
    together = Colocation(cluster, lambda: pools, lambda *move: moves.append(move), 500)  # type: ignore[arg-type]

    async def goes(spec: PoolSpec) -> str:
        return str((await together.where(spec))["scheduling_strategy"].node_id[0])

    together.begin("r1", USES)
    assert await goes(SHARED) == "a"
    cluster.are("a", "c")
    assert await goes(APART) == "a", "another node has come, and the first cell is still on its way"
    pools[0].joined("cell-one-0", "a", 1)
    cluster.are("c")
    assert await goes(APART) == "c", "the node is lost"
    cluster.are("c", "e")
    assert await goes(SHARED) == "c", "and the others follow"
    assert moves == [("g", "a"), ("g", "c")]


# Whether there is such a node ------------------------------------------------------------------------------------------

EDGE = PoolUse(PoolSpec("one", {}, "/code", 500, node="edge"), {})


def test_an_unavailable_node_kind_is_refused_with_a_hint() -> None:
    with pytest.raises(NoSuchNode, match="writer: there is no node of the kind edge") as told:
        refuse_unplaceable(run(EDGE), [{"agent_slots": 2_000}], 500)
    assert '{"edge_slots": 500}' in str(told.value.hint)
    with pytest.raises(NoSuchNode):
        refuse_unplaceable(run(plans={"inner.yaml": run(EDGE)}), [{"agent_slots": 2_000}], 500)
    refuse_unplaceable(run(EDGE), [{"agent_slots": 2_000}, {"edge_slots": 500}], 500)
    refuse_unplaceable(run(EDGE), None, 500)  # Nobody can tell.


def test_a_group_larger_than_the_largest_node_is_refused() -> None:
    with pytest.raises(NoSuchNode, match="want 500 slots on one node, and the largest has 200") as told:
        refuse_unplaceable(run(EDGE), [{"edge_slots": 200}, {"edge_slots": 100}], 500)
    assert told.value.hint == "lower their `density`"
    refuse_unplaceable(run(*USES), [{"agent_slots": 102}], 500)
    with pytest.raises(NoSuchNode, match="writer, reader: they want 102 slots") as told:
        refuse_unplaceable(run(*USES), [{"agent_slots": 101}], 500)
    assert "leave `together` out" in str(told.value.hint)
    refuse_unplaceable(run(*USES), [], 500)  # Ordinary nodes can be added at any time.


def test_a_cell_larger_than_every_ordinary_node_gets_a_warning() -> None:
    ordinary = run(PoolUse(PoolSpec("one", {}, "/code"), {}))
    warning = refuse_unplaceable(ordinary, [{"agent_slots": 40}], 500)
    assert "want 500 slots on one node, and the largest has 40" in warning
    assert not refuse_unplaceable(ordinary, [{"agent_slots": 40}], 40)
    assert not refuse_unplaceable(ordinary, [{"control": 1}], 500)


def test_possible_nodes_are_read_from_the_autoscaler_config() -> None:
    types = {
        "head": {"resources": {"control": 1}, "max_workers": 0},
        "edge": {"resources": {"edge_slots": 500}, "max_workers": 2},
    }
    assert to_come({"available_node_types": types}, 1) == [{"edge_slots": 500}]
    assert to_come({}, 1) == []
    hosts = {"provider": {"type": "local", "worker_ips": ["10.0.0.2", "10.0.0.3"]}}
    assert to_come(hosts, 2) is None, "one host is still on its way"
    assert to_come(hosts, 3) == []
