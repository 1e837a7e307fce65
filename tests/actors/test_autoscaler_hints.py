"""`AutoscalerHints`: requests room for agents that do not fit, once, and withdraws the request when they do."""

from __future__ import annotations

from aip.actors.nodes.cluster import SLOTS
from aip.actors.records.pool import Pool, PoolSpec
from aip.actors.root.autoscaler_hints import (
    BUNDLES_MAX,
    LINE_PATIENCE_S,
    PATIENCE_S,
    AutoscalerHints,
    bundles,
    needs,
)

MANY = 1_000


def pool(isolation: str = "cell", at_control: bool = False) -> Pool:
    spec = PoolSpec("p", {"writer.1": "agents:Writer"}, "/code", 500, isolation, at_control=at_control)
    return Pool(spec, now=0.0)


def test_a_run_whose_replicas_fill_more_than_one_cell_needs_room_for_all_of_them() -> None:
    one = pool()
    one.hold("r1", 1_200)
    one.want((), (), 0.0)
    assert needs([one], MANY, {}) == {"r1": 1_500}
    assert needs([one], 2, {}) == {"r1": 1_000}, "a laptop has so many cells and no more"
    one.load["cell-p-0"] = 1_200
    one.resize(1.0, MANY)
    assert needs([one], MANY, {}) == {}, "its cells are wanted now, and Ray sees those that wait"


def test_a_run_that_ended_needs_nothing_and_neither_does_one_that_fits_a_cell() -> None:
    one = pool()
    one.hold("r1", 1_200)
    one.hold("r2", 1)
    one.want((), (), 0.0)
    one.release("r1", 1.0, lambda run: False)
    assert needs([one], MANY, {}) == {}


def test_isolated_and_control_node_cells_request_no_capacity() -> None:
    for one in (pool("process"), pool(at_control=True)):
        one.hold("r1", 1_200)
        assert needs([one], MANY, {}) == {}


def test_agents_pinned_to_a_node_request_no_general_capacity() -> None:
    for place in ({"node": "edge"}, {"together": "g"}):
        one = Pool(PoolSpec("p", {}, "/code", 500, **place), now=0.0)
        one.hold("r1", 1_200)
        one.want((), (), 0.0)
        assert needs([one], MANY, {}) == {}


def test_capacity_is_requested_for_the_next_queued_run() -> None:
    assert needs([], MANY, {"r7": 2_500}) == {"r7": 2_500}


def test_a_request_is_taken_back_when_there_is_room_and_is_not_made_again() -> None:
    ahead = AutoscalerHints()
    assert ahead.wanted({}, 0, 0.0) == 0
    assert ahead.wanted({"r1": 1_500}, 500, 1.0) == 1_500
    assert ahead.wanted({"r1": 1_500}, 2_000, 60.0) == 0
    assert ahead.wanted({"r1": 1_500}, 500, 120.0) == 0, "nobody used the nodes: they went"
    assert ahead.wanted({"r1": 1_500, "r2": 1_000}, 500, 121.0) == 1_000
    assert ahead.wanted({"r1": 1_500}, 500, 122.0) == 0, "the other one ended"


def test_a_long_run_queue_requests_double_capacity_then_only_the_next_run() -> None:
    ahead, line = AutoscalerHints(), {"r1": 2_500, "line/2000": 4_000}
    assert ahead.wanted(line, 2_000, 0.0) == 4_000
    assert ahead.wanted(line, 2_000, LINE_PATIENCE_S) == 2_500
    assert ahead.wanted({"r5": 4_500, "line/4000": 8_000}, 4_000, 60.0) == 8_000


def test_an_unmet_capacity_request_expires() -> None:
    ahead = AutoscalerHints()
    assert ahead.wanted({"r1": 9_000}, 500, 0.0) == 9_000
    assert ahead.wanted({"r1": 9_000}, 500, PATIENCE_S - 1) == 9_000
    assert ahead.wanted({"r1": 9_000}, 500, PATIENCE_S) == 0


def test_bundles_are_small_and_few() -> None:
    for slots in (0, 1, 100, 750, 20_000, 1_000_000):
        made = bundles(slots)
        assert len(made) <= BUNDLES_MAX
        assert slots <= sum(one[SLOTS] for one in made) < slots + max(100, slots / 100)
