"""Work acts over every road while processes crash, and a ledger sees each act once (E2, E3, E15, K1, P2, P5, W24, W30)."""

from __future__ import annotations

from collections import Counter

import pytest
from simulation.acts.agents import WAYS
from simulation.invariants import ACTS
from simulation.roads import ROADS
from simulation.simulate import Result, simulate

SEEDS, SEEDS_OF_ALL = 36, 48


@pytest.fixture(scope="module")
def results(thorough: bool) -> list[Result]:
    return [simulate(seed, acts=True) for seed in range(SEEDS_OF_ALL if thorough else SEEDS)]


def test_the_simulator_has_a_way_to_take_each_road() -> None:
    assert WAYS.keys() == ROADS.keys()


def test_no_act_is_repeated_lost_or_done_under_a_kill_order(results: list[Result]) -> None:
    broken = [(each.seed, each.violations[0]) for each in results if each.violations]
    assert not broken, f"replay with scripts/simulate acts --verbose {broken[0][0]}: {broken}"


@pytest.mark.parametrize("road", ROADS)
def test_each_road_has_acted_and_answered_and_has_come_into_doubt_if_it_can(
    results: list[Result], road: str
) -> None:
    outcomes = sum((each.outcomes for each in results), Counter[str]())
    assert outcomes[f"act by {road}"] >= len(results) / 2
    assert outcomes[f"answer by {road}"] >= len(results) / 2
    assert outcomes[f"doubt of {road}"] or not ROADS[road].has_doubts


@pytest.mark.parametrize("place", ["act", "whole"])
def test_work_under_business_keys_has_answered(results: list[Result], place: str) -> None:
    assert sum(each.outcomes[f"answer under a key on the {place}"] for each in results) >= len(results)


def test_every_fault_happened_and_every_row_was_checked(results: list[Result]) -> None:
    injected = sum((each.injected for each in results), Counter[str]())
    assert injected.keys() >= {"cell", "shard", "bank", "gateway", "power", "kill"}
    assert sum((each.checked for each in results), Counter[str]()).keys() >= {*ACTS, "E2", "E3", "K1"}


@pytest.mark.parametrize("seed", [4, 5])
def test_a_seed_replays_to_the_last_event(results: list[Result], seed: int) -> None:
    assert simulate(seed, acts=True).digest == results[seed].digest


@pytest.mark.parametrize("seed", [65, 135, 203])
def test_a_tool_that_a_stopped_turn_or_a_loss_of_power_has_cut_off_does_not_run_again(seed: int) -> None:
    assert not simulate(seed, acts=True).violations
