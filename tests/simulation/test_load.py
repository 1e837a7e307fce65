"""Load alone fails no call: bursts meet slow cells and a slow shard, while cells come and go and runs end."""

from __future__ import annotations

from collections import Counter

import pytest
from simulation.invariants import LOAD
from simulation.load import BURSTS, LOADED
from simulation.simulate import Result, simulate

SEEDS, SEEDS_OF_ALL = 16, 50


@pytest.fixture(scope="module")
def results(thorough: bool) -> list[Result]:
    return [simulate(seed, load=True) for seed in range(SEEDS_OF_ALL if thorough else SEEDS)]


def test_load_alone_fails_no_call(results: list[Result]) -> None:
    broken = [(each.seed, each.violations[0]) for each in results if each.violations]
    assert not broken, f"replay with scripts/simulate load --verbose {broken[0][0]}: {broken}"


def test_every_burst_and_event_happened_and_every_row_was_checked(results: list[Result]) -> None:
    assert set(sum((each.injected for each in results), Counter())) == {*BURSTS, *LOADED.faults}
    assert set(sum((each.checked for each in results), Counter())) >= set(LOAD)


def test_a_seed_replays_to_the_last_event(results: list[Result]) -> None:
    assert simulate(0, load=True).digest == results[0].digest
