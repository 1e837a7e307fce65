"""The fields of a benchmark's rows for scripts, and the correctness of measurements. No times are asserted."""

from __future__ import annotations

import asyncio
import gc
import json
from pathlib import Path
from typing import Any

import pytest
from bench_rows import ask, durable, health, memory, memory_client, peers, small_runs, wake
from bench_rows.agents_of_bench import QueueActor, at_once, one_by_one
from bench_rows.row import Row, measured, quantile

from aip.orchestration.parse import parse

NINE = ["bench", "row", "value", "unit", "reference", "reference_value", "ratio", "goal", "met"]


def test_a_row_begins_with_the_nine_promised_fields_and_is_json() -> None:
    row = measured("plans", "chain", [0.5, 0.4, 0.9], "s", reference="floor", reference_value=0.25, goal=1.0)
    plain = json.loads(json.dumps(row.plain()))
    assert list(plain)[:9] == NINE
    assert (plain["value"], plain["low"], plain["high"]) == (0.5, 0.4, 0.9)
    assert (plain["ratio"], plain["met"]) == (2.0, True)


@pytest.mark.parametrize(
    ("value", "goal", "more_is_better", "met"),
    [
        (40.0, 40.0, False, True),
        (40.1, 40.0, False, False),
        (20_000.0, 20_000.0, True, True),
        (19_999.0, 20_000.0, True, False),
        (0, 0, False, True),
        (1, 0, False, False),
        (5.0, None, False, None),
        (None, 5.0, False, False),
        (None, None, False, None),
    ],
)
def test_a_goal_is_met_in_the_direction_of_its_unit(
    value: float | None, goal: float | None, more_is_better: bool, met: bool | None
) -> None:
    assert Row("b", "r", value, "u", goal=goal, more_is_better=more_is_better).plain()["met"] is met


def test_a_row_without_a_reference_has_no_ratio() -> None:
    plain = Row("b", "r", 3.0, "us").plain()
    assert plain["reference"] is plain["reference_value"] is plain["ratio"] is None


def test_a_goal_is_judged_on_the_unrounded_value() -> None:
    assert Row("b", "r", 40.0001, "us", goal=40.0).plain()["met"] is False


def test_a_quantile_is_one_of_the_values() -> None:
    assert quantile([3.0, 1.0, 2.0], 0.5) == 2.0
    assert quantile([float(n) for n in range(100)], 0.99) == 99.0
    assert quantile([7.0], 0.99) == 7.0


PLANS = {
    "ask": ask.PLAN.format(budget="", may="", rounds=1, count=1),
    "ask, paid": ask.PLAN.format(budget=ask.BUDGET, may="", rounds=1, count=1),
    "ask, with a credential": ask.PLAN.format(budget="", may=ask.CREDENTIAL, rounds=1, count=1),
    "wake": wake.PLAN.format(density=10, timeout=wake.TASK_TIMEOUT),
    "health, full": health.PLAN.format(capability="fill", arguments=health.FILL),
    "health, busy": health.PLAN.format(capability="measure", arguments=health.ASK),
    "chain": durable.chain(10),
    "fan": durable.fan(10),
    "waiting": small_runs.WAITING,
}


@pytest.mark.parametrize("name", PLANS)
def test_every_plan_of_the_benchmarks_can_be_read(name: str) -> None:
    plan = parse(PLANS[name].encode(), "plan.yaml")
    assert plan.tasks


def test_only_the_paid_plan_has_a_budget() -> None:
    budgets = {name: parse(PLANS[name].encode(), "plan.yaml").limits.budget for name in ("ask", "ask, paid")}
    assert not budgets["ask"]
    assert budgets["ask, paid"]["messages"] > 0


@pytest.mark.parametrize("steps", [3, 10])
def test_chain_and_fan_plans_have_the_expected_dependencies(steps: int) -> None:
    chain = [task.needs for task in parse(durable.chain(steps).encode(), "plan.yaml").tasks.values()]
    assert chain == [(), *((f"t{number}",) for number in range(steps - 1))]
    fan = [task.needs for task in parse(durable.fan(steps).encode(), "plan.yaml").tasks.values()]
    middle = tuple(f"t{number}" for number in range(1, steps - 1))
    assert fan == [(), *([("t0",)] * (steps - 2)), middle]


async def test_sequential_and_concurrent_asks_send_every_request() -> None:
    asked: list[int] = []
    floor = QueueActor()

    async def ask_it(n: int) -> None:
        asked.append(await floor.ask(n))

    one = await one_by_one(ask_it, 200)
    many = await at_once(ask_it, 1_000)
    floor.close()
    assert asked[:200] == list(range(200))
    assert sorted(asked[200:]) == list(range(1_000))
    assert 0 < one["p50_us"] <= one["p99_us"]
    assert many["per_s"] > 0


async def test_concurrent_asks_overlap() -> None:
    at_work = most = 0

    async def ask_it(_: int) -> None:
        nonlocal at_work, most
        at_work += 1
        most = max(most, at_work)
        await asyncio.sleep(0)
        at_work -= 1

    await at_once(ask_it, 2_000)
    assert most > 100


def test_the_durable_baselines_write_their_records(tmp_path: Path) -> None:
    assert durable.sync_floor_s(tmp_path / "floor", 20) > 0
    assert (tmp_path / "floor").stat().st_size == 20 * len(durable.RECORD)
    assert durable.sqlite_floor_s(tmp_path / "floor.db", 20) > 0


def test_passive_agents_all_have_an_owner() -> None:
    row = wake.passive_row(5_000).plain()
    assert row["value"] > 0
    assert "5,000" in row["row"]


def _theirs(measure: str, *values: float) -> dict[str, Any]:
    return {"measure": measure, "values": list(values), "unit": "s", "version": "1.0", "note": "n"}


def test_a_peer_is_compared_with_the_matching_aip_row(monkeypatch: pytest.MonkeyPatch) -> None:
    peer = peers.Peer("P", "p.py", (), {"x": peers.Beside("ours", 1.0), "y": peers.Beside("not ours")})
    monkeypatch.setattr(peers, "measure", lambda _: [_theirs("x", 4.0, 2.0, 3.0), _theirs("y", 1.0)])
    (row,) = peers.rows(peer, [Row("plans", "ours", 1.5, "s"), Row("plans", "another", 9.0, "s")])
    plain = row.plain()
    assert (plain["row"], plain["reference"], plain["reference_value"]) == ("ours", "P 1.0, x", 3.0)
    assert (plain["ratio"], plain["goal"], plain["met"]) == (0.5, 3.0, True)


def test_a_peer_that_cannot_run_is_a_row_that_says_so(monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(_: peers.Peer) -> list[dict[str, Any]]:
        raise peers.PeerFailed("cannot be installed: no such package")

    monkeypatch.setattr(peers, "measure", fail)
    (row,) = peers.rows(peers.Peer("P", "p.py", (), {}), [Row("plans", "ours", 1.5, "s")])
    assert row.plain()["value"] is None
    assert "no such package" in row.row


def test_every_peer_has_a_script_and_a_pinned_requirement() -> None:
    for peer in (one for part in peers.PEERS.values() for one in part):
        assert (peers.SCRIPTS / peer.script).is_file()
        assert "==" in peer.requirements[0]


def test_every_peers_measure_names_a_row_that_the_benchmarks_make() -> None:
    run = durable.Run({"accepted_at_s": 1.0, "finished_at_s": 2.0}, 1.5, 0.1, 0.8)
    assert (run.starting_s, run.run_s) == (pytest.approx(0.2), 1.0)
    floors = {"a": 1.0, "b": 1.0}
    made = {row.row for shape in ("chain", "fan") for row in durable._rows(shape, 1_000, [run], floors)}
    one = {"p50_us": 1.0, "p99_us": 2.0, "cpu_us": 1.0}
    many = {"per_s": 1.0, "cpu_us": 1.0}
    asked = {"one": one, "one_floor": one, "many": many, "many_floor": many, "told": many}
    made |= {row.row for row in ask._within_rows([asked], "kill, audit; no budget set")}
    made |= {
        "wake 10,000 agents and ask each",
        "memory of a live agent, of 10,000",
        peers.FLEET,
        peers.LOOP,
        peers.SMALL_RUNS,
    }
    made |= {name.format(memory.LARGE) for name in (memory_client.REMEMBER, memory_client.RECALL)}
    for peer in (one for part in peers.PEERS.values() for one in part):
        assert {beside.row for beside in peer.beside.values()} <= made


@pytest.mark.parametrize("bench", ["plans", "runs", "loop", "memory"])
def test_peers_are_compared_only_with_client_side_rows(bench: str) -> None:
    named = {beside.row for peer in peers.PEERS[bench] for beside in peer.beside.values()}
    assert named
    assert [row for row in named if "as the client sees it" not in row] == []


def test_a_peer_is_compared_with_client_time_not_journal_time(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    run = durable.Run({"accepted_at_s": 1.0, "finished_at_s": 1.5}, 2.0, 0.1, 0.0)
    ours = durable._rows("chain", 1_000, [run], {"a": 1.0, "b": 1.0})
    monkeypatch.setattr(peers, "measure", lambda _: [_theirs("durable chain", 1.6)])
    (row,) = peers.rows(next(one for one in peers.PEERS["plans"] if one.name == "Restate"), ours)
    assert (row.value, row.plain()["ratio"], row.plain()["met"]) == (2.0, 1.25, False)


def test_first_and_repeated_submissions_are_each_compared_with_a_peer(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    first, again = ([durable.Run({"accepted_at_s": 1, "finished_at_s": 1.5}, s, 0.1, 0)] for s in (1.0, 0.7))
    ours = [
        *durable._rows("fan", 1_000, first, {"a": 1.0, "b": 1.0}),
        durable._again_row("fan", 1_000, again),
    ]
    monkeypatch.setattr(peers, "measure", lambda _: [_theirs("durable fan", 1.6)])
    assert [(row.value, row.goal) for row in peers.rows(peers.RESTATE, ours)] == [(1.0, 0.8), (0.7, 0.8)]


def test_aip_and_peers_alternate_and_a_failed_peer_is_skipped(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    order: list[str] = []

    def ours() -> list[Row]:
        order.append("AIP")
        return [Row("plans", "ours", len(order), "s")]

    def measure(peer: peers.Peer) -> list[dict[str, Any]]:
        order.append(peer.name)
        if peer.name == "broken":
            raise peers.PeerFailed("ended with 1")
        return [_theirs("x", len(order))]

    monkeypatch.setattr(peers, "measure", measure)
    both = [peers.Peer(name, "p.py", (), {"x": peers.Beside("ours")}) for name in ("P", "broken")]
    alone, beside, failed = peers.in_turns(ours, both)
    assert order == ["AIP", "P", "broken", "AIP", "P", "AIP", "P"]
    assert (alone.value, alone.low, alone.high, beside.value, beside.reference_value) == (4, 1, 6, 4, 5)
    assert (failed.row, failed.value) == ("broken: ended with 1", None)


@pytest.mark.nightly
def test_garbage_of_earlier_benchmarks_does_not_count_for_idle_memories() -> None:
    garbage: list[object] = [b"x" * 2**27]
    garbage.append(garbage)
    gc.collect()  # Makes the cycle old, so that only the next full collection frees it.
    del garbage
    row = memory.idle_memory(100).plain()
    assert 0 <= row["value"] < row["reference_value"]
