"""Updates of a service: which agents continue which, and what else follows from a new specification (semantics R14)."""

from __future__ import annotations

import random
from pathlib import Path

import msgspec
import pytest

from aip.actors.effects.process import RunGrants
from aip.actors.records.pool import REPLACED_IDLE_S, Pool, PoolSpec
from aip.actors.records.run_spec import PoolUse, RunSpec, write_spec
from aip.actors.runs.service_update import (
    VERSIONS_KEPT,
    edited_tool_servers,
    keyed_successions,
    successions,
    updated,
)
from aip.base.ids import served_key
from aip.messaging.addresses import unversioned
from aip.runtime.state.checkpoint import CheckpointTable
from aip.storage.settings import Home

RUN = "r-01mad4a0m391kak8ht"
OLD, NEW = "0" * 11 + "1", "0" * 11 + "2"


def spec(run: str = "r-01mad4fgww5wg5jzww", **types: str) -> RunSpec:
    return RunSpec(run, b"", "desk.yaml", b"", types, [], "user:bob", 9.0, plan="desk", serves=tuple(types))


def succeed(table: CheckpointTable, of: RunSpec) -> None:
    for successor, older in successions(of):
        if record := table.upgrades.decide_succeed(successor, older):
            table.apply(record)


def visit(table: CheckpointTable, address: str, word: bytes) -> bytes:
    """Add a word to the state of an agent, which must be in charge."""
    granted, record = table.decide_activate(address, "cell", 1, False)
    assert (granted.successor, granted.held_by) == ("", "")
    table.apply(record)
    state = (granted.state or b"") + word
    table.apply(table.decide_save(address, granted.incarnation, state))
    table.apply(table.decide_release(address, granted.incarnation))
    return state


@pytest.mark.parametrize("seed", range(30))
def test_each_agent_keeps_its_state_by_name_across_type_changes(seed: int) -> None:
    """Agents share types, swap them, return to earlier ones, leave the plan and come back."""
    rng, table = random.Random(seed), CheckpointTable()
    kinds = [f"clerk.{number:08}@{OLD}" for number in range(5)]
    known, states = spec(RUN, a=kinds[0], b=kinds[0]), dict.fromkeys("abc", b"")
    for step in range(40):
        for name, kind in known.types.items():
            if rng.random() < 0.4:
                states[name] += (word := f"{name}{step} ".encode())
                assert visit(table, f"{kind}/{served_key(RUN, name, 'ada')}", word) == states[name]
        known = updated(known, spec(**{name: rng.choice(kinds) for name in rng.sample("abc", 2)}))
        for _ in range(rng.randint(1, 2)):  # Each process of the run repeats it.
            succeed(table, known)
        table = CheckpointTable.restore(table.snapshot())
        assert all(len(older) <= VERSIONS_KEPT for older in known.earlier.values())


def test_spawned_agents_and_agents_of_the_first_version_keep_their_state() -> None:
    first, second, third = (f"clerk@{digit * 12}" for digit in "123")
    table, key = CheckpointTable(), served_key(RUN, "a", "ada")
    visit(table, f"{first}/{key}", b"own ")
    visit(table, f"{first}/{key}.1-2", b"spawned ")
    known = msgspec.structs.replace(spec(RUN, a=second), predecessors={second: [first]})
    succeed(table, known)
    succeed(table, updated(known, spec(a=third)))
    assert visit(table, f"{third}/{key}", b"again") == b"own again"
    assert visit(table, f"{third}/{key}.1-2", b"again") == b"spawned again"
    assert table.succession.successor(f"{first}/{key}") == f"{third}/{key}"


def test_the_run_keeps_its_id_and_its_owner() -> None:
    known = msgspec.structs.replace(spec(RUN, a="x"), submitted_by="user:ada", idempotency_key="k")
    fresh = updated(known, spec(a="y"))
    assert (fresh.run, fresh.submitted_by, fresh.idempotency_key) == (RUN, "user:ada", "k")
    assert fresh.updated_by == "user:bob"


def test_a_changed_model_does_not_wait_for_the_calls_of_the_old_one() -> None:
    assert not list(successions(updated(spec(RUN, **{"models.m": "x"}), spec(**{"models.m": "y"}))))


def test_an_agent_with_a_key_moves_with_all_agents_of_its_type() -> None:
    def keyed(pool: str) -> RunSpec:
        types = {"a": f"a@{pool}", "book": f"book@{pool}", "models.m": f"m@{pool}"}
        return msgspec.structs.replace(spec(**types), serves=("a",))

    assert keyed_successions(keyed(OLD), keyed(NEW)) == {f"book@{NEW}": [f"book@{OLD}"]}
    assert keyed_successions(keyed(OLD), keyed(OLD)) == {}


def test_timers_know_an_agent_of_a_plan_under_another_configuration() -> None:
    key = served_key(RUN, "a", "ada")
    assert unversioned(f"clerk.1a2b3c4d@acme.{OLD}/{key}") == unversioned(f"clerk@acme.{NEW}/{key}")
    assert unversioned(f"clerk@acme.{OLD}/{key}") != unversioned(f"clerk@{OLD}/{key}")
    assert unversioned(f"clerk.1a2b3c4d@{OLD}/ada") != unversioned(f"clerk@{OLD}/ada")


def test_a_tool_server_starts_again_only_if_its_own_file_was_edited(tmp_path: Path) -> None:
    home = Home(tmp_path)

    def version(packed: str, server: str) -> RunSpec:
        (home.code / packed).mkdir(parents=True)
        (home.code / packed / "server.py").write_text(server)
        config = {"command": ["python", "server.py", "x" * 5_000], "packed": packed}
        use = PoolUse(PoolSpec(OLD, {"t": "aip.tools:Server"}, "", configs={"t": config}), {})
        return msgspec.structs.replace(spec(RUN, **{"tools.shop": "t"}), pools=[use])

    first, same, edited = version("a", "1"), version("b", "1"), version("c", "2")
    assert list(edited_tool_servers(home, first, same)) == []
    assert list(edited_tool_servers(home, same, edited)) == [f"t/{RUN}.tools.shop.0"]


async def test_a_grant_revoked_by_an_update_also_ends_for_the_older_type(tmp_path: Path) -> None:
    def granting(kind: str, effects: str) -> RunSpec:
        agents = f"agents: {{a: {{use: 'agents:A', effects: [{effects}]}}}}"
        source = f"apiVersion: aip/v3\nkind: Plan\nmetadata: {{name: desk}}\n{agents}"
        return msgspec.structs.replace(spec(RUN, a=kind), plan_source=source.encode())

    home, known = Home(tmp_path), granting("old", "mail, shop")
    grants = RunGrants(home)
    write_spec(home, known)
    assert await grants._of(RUN) == {"old": {"mail", "shop"}}
    write_spec(home, updated(known, granting("new", "shop")))
    assert await grants._of(RUN) == {"old": {"shop"}, "new": {"shop"}}


def test_the_cell_of_replaced_code_ends_soon_after_its_last_agent() -> None:
    pool = Pool(PoolSpec(OLD, {}, ""), 0.0)
    pool.want((), (), 0.0)
    (cell,) = pool.wanted
    pool.joined(cell, "node-0", 1)
    pool.is_replaced, pool.load[cell] = True, 1
    assert not pool.resize(60.0, 4)
    pool.load[cell] = 0
    pool.resize(60.1 + REPLACED_IDLE_S, 4)
    pool.reported(cell, 0, is_accepting=False)
    assert pool.resize(61.1 + REPLACED_IDLE_S, 4)
    assert not pool.wanted


# Later runs of a service

RUNS = RUN, "r-01mad4b0m391kak8ht", "r-01mad4c0m391kak8ht"


def test_the_next_run_inherits_by_name_and_an_earlier_one_takes_nothing_back() -> None:
    table, kinds = CheckpointTable(), (f"book@{OLD}", f"ledger@{NEW}", f"book@{OLD}")
    first = updated(spec(RUN, a=f"draft@{OLD}"), spec(a=kinds[0]))
    for run, kind, state in zip(RUNS, kinds, (b"x", b"xx", b"xxx"), strict=True):
        succeed(table, first if run == RUN else spec(run, a=kind))
        succeed(table, first)
        table = CheckpointTable.restore(table.snapshot())
        assert visit(table, f"{kind}/{served_key(run, 'a', 'ada')}", b"x") == state
    assert table.succession.without_services([*RUNS, "r-other"]) == ["r-other"]


def test_one_class_in_two_pools_keeps_its_spawned_agents_apart() -> None:
    table = CheckpointTable()
    succeed(table, spec(RUN, a=f"book@{OLD}", b=f"book@{NEW}"))
    spawned = [f"book@{pool}/{RUN}.a:ada.1-1" for pool in (OLD, NEW)]
    assert [visit(table, address, b"x") for address in spawned] == [b"x", b"x"]
