"""A pool decides which cells are wanted and whose they are: no Ray, no clock, nothing started."""

from __future__ import annotations

from aip.actors.records.pool import CELL_START_S, SPARE_S, Pool, PoolSpec, make_room, run_of
from aip.actors.root.membership import membership
from aip.runtime.delivery.placement import CellRecord, Placement
from aip.storage.settings import DEFAULT_LIMITS

CELLS_MAX = 4
IDLE_S = DEFAULT_LIMITS.idle_pool_s
ADA, BOB = "writer.1/r1.ada", "writer.1/r1.bob"


def pool(isolation: str = "cell", density: int = 10) -> Pool:
    return Pool(PoolSpec("p", {"writer.1": "agents:Writer"}, "/code", density, isolation), now=0.0)


def everybody(run: str) -> bool:
    return True


def nobody(run: str) -> bool:
    return False


def test_a_pool_that_is_declared_has_one_cell_warm() -> None:
    one = pool()
    one.want((), (), 1.0)
    one.want((), (), 2.0)
    assert one.wanted == {"cell-p-0"}


def test_isolated_agents_start_if_warm_and_otherwise_at_their_first_message() -> None:
    one = pool("process")
    one.want((ADA, BOB), (ADA,), 1.0)
    assert one.wanted == {one.pins[ADA]}
    assert one.wake(BOB, 2.0)
    assert one.wanted == {one.pins[ADA], one.pins[BOB]}
    assert not one.wake(BOB, 3.0), "it is on its way already"


def test_a_dedicated_cell_has_a_stable_name_and_one_slot() -> None:
    one, next_one = pool("process"), pool("process")
    for each in (one, next_one):
        each.want((ADA, BOB), (), 1.0)
    assert one.pins == next_one.pins
    assert one.pins[ADA] != one.pins[BOB]
    assert one.slots(one.pins[ADA]) == 1
    assert one.slots("cell-p-0") == one.spec.density


def test_cells_are_added_with_load_up_to_the_machines_limit() -> None:
    one = pool(density=10)
    one.want((), (), 0.0)
    for agents, cells in ((10, 1), (11, 2), (25, 3), (5, 3), (1_000, CELLS_MAX)):
        one.load["cell-p-0"] = agents
        assert one.resize(1.0, CELLS_MAX) is (cells != 1 and agents != 5)
        assert one.wanted == {f"cell-p-{number}" for number in range(cells)}, agents


def grown(*nodes: str) -> Pool:
    """A pool with a full cell on each of these nodes."""
    one = pool(density=10)
    one.want((), (), 0.0)
    one.load["cell-p-0"] = 10 * len(nodes)
    one.resize(0.0, 100)
    for number, node in enumerate(nodes):
        one.joined(f"cell-p-{number}", node, 1)
        one.load[f"cell-p-{number}"] = 10
    return one


def owners(one: Pool) -> set[str | None]:
    placement = Placement(membership(1, {"p": one}, {}))
    return {placement.locate(f"writer.1/{number}") for number in range(200)}


def heartbeat(one: Pool, cell: str, agents: int) -> None:
    """Report the load of a cell that has the newest membership."""
    record = Placement(membership(1, {"p": one}, {})).cell(cell)
    one.reported(cell, agents, is_accepting=record is None or record.slots > 0)


def test_a_drained_cell_ends_only_after_it_knew_of_the_drain_and_was_empty() -> None:
    """N7."""
    one = grown("a", "b")
    one.load = {"cell-p-0": 4, "cell-p-1": 0}
    one.resize(0.0, 100)
    one.resize(SPARE_S, 100)
    assert one.draining == {"cell-p-1"}
    assert not one.resize(SPARE_S + 1, 100), "a turn may have begun since its last heartbeat"
    heartbeat(one, "cell-p-1", 1)
    assert not one.resize(100 * SPARE_S, 100)
    heartbeat(one, "cell-p-1", 0)
    assert one.resize(100 * SPARE_S + 1, 100)
    assert owners(one) == {"cell-p-0"}, "no agent moves back while the cell exits"


def test_an_adopted_cell_on_a_leaving_node_does_not_end_before_its_first_heartbeat() -> None:
    one = pool()
    one.adopt(["cell-p-0"], 0.0)
    one.joined("cell-p-0", "a", 1)
    one.replace_cells_on({"a": 100.0}, 0.0)
    one.resize(1.0, 100)
    assert "cell-p-0" in one.wanted


def test_a_turn_that_begins_in_the_last_moment_of_an_idle_pool_keeps_its_cell() -> None:
    one = pool()
    one.want((), (), 0.0)
    one.joined("cell-p-0", "a", 1)
    heartbeat(one, "cell-p-0", 0)
    assert not one.resize(IDLE_S + 1, CELLS_MAX)
    assert owners(one) == {None}
    heartbeat(one, "cell-p-0", 1)
    assert not one.resize(IDLE_S + 2, CELLS_MAX)
    assert owners(one) == {"cell-p-0"}


def test_a_surplus_cell_is_drained_and_then_ended() -> None:
    one = grown("a", "a", "b")
    one.load = dict.fromkeys(one.load, 4)
    for now in (0.0, SPARE_S - 1):
        assert not one.resize(now, 100)
        assert not one.draining, "the next wave may be near"
    assert not one.resize(SPARE_S, 100)
    assert one.draining == {"cell-p-2"}, "it is alone on its node"
    assert owners(one) == {"cell-p-0", "cell-p-1"}, "a member, and nobody's home"
    assert not one.resize(SPARE_S + 1, 100), "its agents are on their way"
    one.load |= {"cell-p-0": 6, "cell-p-1": 6}
    heartbeat(one, "cell-p-2", 0)
    assert one.resize(SPARE_S + 2, 100)
    assert one.wanted == {"cell-p-0", "cell-p-1"}


def test_a_draining_cell_is_reused_before_a_new_one_starts() -> None:
    one = grown("a", "b")
    one.load = {"cell-p-0": 4, "cell-p-1": 2}
    one.resize(0.0, 100)
    one.resize(SPARE_S, 100)
    drained = set(one.draining)
    assert len(drained) == 1
    one.load = {"cell-p-0": 10, "cell-p-1": 15}
    assert one.resize(SPARE_S + 1, 100)
    assert not one.draining
    assert one.wanted == {"cell-p-0", "cell-p-1", "cell-p-2"}


def test_a_busy_cell_on_a_leaving_node_is_drained_once_its_replacement_is_up() -> None:
    one = grown("a", "b")
    assert one.replace_cells_on({"b": 100.0}, 0.0)
    assert one.wanted == {"cell-p-0", "cell-p-1", "cell-p-2"}
    assert not one.resize(1.0, 100)
    assert not one.replace_cells_on({"b": 100.0}, 1.0)
    assert owners(one) == {"cell-p-0", "cell-p-1"}, "its agents have nowhere to go yet"
    one.joined("cell-p-2", "c", 1)
    assert not one.replace_cells_on({"b": 100.0}, 2.0)
    assert owners(one) == {"cell-p-0", "cell-p-2"}
    assert not one.resize(3.0, 100), "its agents are on their way"
    heartbeat(one, "cell-p-1", 0)
    heartbeat(one, "cell-p-2", 10)
    assert one.resize(4.0, 100)
    assert one.wanted == {"cell-p-0", "cell-p-2"}


def test_a_cell_without_agents_has_no_successor() -> None:
    one = grown("a")
    one.load["cell-p-0"] = 0
    assert not one.replace_cells_on({"a": 100.0}, 0.0)
    heartbeat(one, "cell-p-0", 0)
    assert one.resize(1.0, 100)
    assert one.wanted == set()


def test_a_cell_whose_successor_is_late_ends_before_its_node_does() -> None:
    one = grown("a")
    one.replace_cells_on({"a": 100.0}, 0.0)
    assert one.replace_cells_on({"a": 100.0}, 100.0)
    assert one.wanted == {"cell-p-1"}, "its agents live on there when there is room for it"
    assert Placement(membership(1, {"p": one}, {})).locate(ADA) is None, "new calls wait with their senders"


def test_a_dedicated_cell_is_replaced_before_its_agent_moves() -> None:
    one = pool("process")
    one.want((ADA, BOB), (ADA,), 0.0)
    first = one.pins[ADA]
    one.joined(first, "a", 1)
    one.load[first] = 1
    assert one.replace_cells_on({"a": 100.0}, 1.0)
    (second,) = one.wanted - {first}
    assert (one.pins[ADA], one.slots(second)) == (first, 1)
    one.joined(second, "b", 1)
    placed = Placement(membership(1, {"p": one}, {}))
    assert placed.locate(ADA) == second
    assert placed.locate("writer.1/r1.cyd") is None, "what Ada leaves is nobody's home"
    assert not one.resize(2.0, CELLS_MAX)
    heartbeat(one, first, 0)
    heartbeat(one, second, 1)
    assert one.resize(3.0, CELLS_MAX)
    assert one.wanted == {second}
    one.left(first, everybody)
    next_root = pool("process")
    next_root.wanted = {second}
    next_root.want((ADA, BOB), (ADA,), 4.0)
    assert next_root.pins[ADA] == second, "a root that comes back finds it where it went"
    assert one.replace_cells_on({"b": 200.0}, 5.0)
    assert one.wanted == {first, second}, "and it can move again"
    assert one.release("r1", 6.0, nobody)
    assert one.wanted == set(), "a run that ends meanwhile leaves nothing that is on its way"


def test_a_cell_that_dies_while_draining_is_not_replaced() -> None:
    one = grown("a", "b")
    one.draining.add("cell-p-1")
    one.left("cell-p-1", everybody)
    assert one.resize(1.0, 100)
    assert one.wanted == {"cell-p-0"}


def test_full_cells_stay() -> None:
    one = grown("a", "b")
    for now in range(0, 600, 30):
        assert not one.resize(float(now), 100)
    assert not one.draining


def test_an_unused_pool_releases_its_cells_after_the_idle_time() -> None:
    one = pool()
    one.want((), (), 0.0)
    one.runs.add("r1")
    assert not one.resize(IDLE_S + 1, CELLS_MAX), "a run holds it"
    assert not one.release("r1", IDLE_S + 1, nobody)
    assert not one.resize(2 * IDLE_S + 1, CELLS_MAX)
    assert one.resize(2 * IDLE_S + 2, CELLS_MAX)
    assert one.wanted == set()


def test_unrelated_runs_do_not_reset_a_pools_idle_time() -> None:
    one = pool()
    one.want((), (), 0.0)
    one.release("another", IDLE_S, nobody)
    assert one.resize(IDLE_S + 1, CELLS_MAX)
    assert one.wanted == set()


def test_a_cell_with_waiting_messages_gets_time_to_start() -> None:
    one = pool()
    assert one.wake("writer.1/any", 0.0)
    for now in (IDLE_S + 1, CELL_START_S):
        assert not one.resize(now, CELLS_MAX), "an autoscaler fetches a machine for it"
    one.joined("cell-p-0", "node-1", 1)
    assert not one.resize(CELL_START_S + 1, CELLS_MAX), "the mail is on its way there"
    one.resize(CELL_START_S + IDLE_S + 2, CELLS_MAX)
    heartbeat(one, "cell-p-0", 0)
    assert one.resize(CELL_START_S + IDLE_S + 3, CELLS_MAX)


def test_a_cell_that_never_starts_is_given_up() -> None:
    one = pool()
    one.wake("writer.1/any", 0.0)
    one.resize(CELL_START_S, CELLS_MAX)
    assert one.resize(CELL_START_S + IDLE_S + 1, CELLS_MAX)


def test_an_ended_run_stops_waiting_for_its_cell_to_start() -> None:
    one = pool()
    one.hold("r1", 1)
    one.want((), (), 0.0)
    one.wake(ADA, 0.0)
    one.release("r1", 1.0, nobody)
    assert one.resize(IDLE_S + 2, CELLS_MAX)


def test_adopted_cells_get_time_to_start() -> None:
    one = pool()
    one.adopt(["cell-p-0"], 0.0)
    assert not one.resize(IDLE_S + 1, CELLS_MAX)


def test_agents_that_live_keep_a_pool_without_a_run() -> None:
    one = pool()
    one.want((), (), 0.0)
    one.load["cell-p-0"] = 1
    assert not one.resize(IDLE_S * 5, CELLS_MAX)


def test_an_ended_run_releases_only_its_own_dedicated_cells() -> None:
    one = pool("process")
    other = "writer.1/r2.ada"
    one.want((ADA, BOB, other), (ADA, other), 1.0)
    own = one.pins[ADA]
    one.joined(own, "node-0", 1)
    assert one.release("r1", 2.0, nobody)
    assert one.wanted == {one.pins[other]}
    assert one.pins.keys() == {ADA, other}, "of a cell that lives its end tells; Bob's was never needed"
    one.left(own, nobody)
    assert one.pins.keys() == {other}


def test_the_pin_of_a_cell_that_ended_stays_while_its_agents_run_goes_on() -> None:
    one = pool("process")
    one.want((ADA,), (ADA,), 1.0)
    cell = one.pins[ADA]
    one.joined(cell, "node-0", 1)
    one.left(cell, everybody)
    assert (one.members, one.pins) == ({}, {ADA: cell})
    one.wanted.clear()
    one.left(cell, everybody)
    assert one.pins == {ADA: cell}
    one.left(cell, nobody)
    assert one.pins == {}


def test_pinned_agents_are_placed_in_their_cell_and_others_in_shared_cells() -> None:
    one = pool("process")
    one.want((ADA,), (ADA,), 1.0)
    one.joined(one.pins[ADA], "node-0", 3)
    one.grow(1)
    one.joined("cell-p-0", "node-0", 4)
    made = membership(7, {"p": one}, {})
    assert made.epoch == 7
    assert made.pools["p"] == (CellRecord("cell-p-0", "p", "node-0", 4, slots=10),)
    placed = Placement(made)
    assert placed.locate(ADA) == one.pins[ADA]
    assert {placed.locate(f"writer.1/r1.x{n}") for n in range(20)} == {"cell-p-0"}


def test_the_run_id_is_parsed_from_an_agents_address() -> None:
    assert run_of(ADA) == "r1"
    assert run_of("writer.1/r1") == ""


def test_a_pool_that_names_no_density_goes_by_the_platforms_limits():
    spec = PoolSpec("p", {"writer.1": "agents:Writer"}, "/code")
    one = Pool(spec, now=0.0, limits=DEFAULT_LIMITS.but(density=3, idle_pool_s=7.0))
    one.want([], (), now=0.0)
    one.joined("cell-p-0", "node-0", 1)
    assert one.members["cell-p-0"].slots == 3
    assert not one.resize(7.0, CELLS_MAX)
    assert not one.is_closing
    one.resize(7.1, CELLS_MAX)
    heartbeat(one, "cell-p-0", 0)
    assert one.resize(8.1, CELLS_MAX), "its cells leave"


def test_the_longest_idle_pool_is_evicted_when_slots_run_out() -> None:
    """As after two edits of one agent on a node with room for two cells."""
    pools = [pool(density=10) for _ in range(3)]
    for number, one in enumerate(pools):
        one.want((), (), float(number))
        one.joined("cell-p-0", "node-1", 1)
    pools[2].hold("r3", 1)
    make_room(pools, 30, 10.0)
    assert not any(one.resize(10.0, CELLS_MAX) for one in pools), "there is room for all"
    make_room(pools, 20, 11.0)
    for one in pools:
        one.resize(11.0, CELLS_MAX)
        heartbeat(one, "cell-p-0", 0)
    make_room(pools, 20, 12.0)
    assert [one.resize(12.0, CELLS_MAX) for one in pools] == [True, False, False]


def test_an_idle_pool_that_is_wanted_again_before_it_went_stays() -> None:
    one = pool()
    one.want((), (), 0.0)
    one.joined("cell-p-0", "node-1", 1)
    one.end_if_idle()
    one.load["cell-p-0"] = 1
    assert not one.resize(10.0, CELLS_MAX)
