"""Stops, upgrades, questions and cells that leave, in any combination, lose nothing (`scripts/src/simulation/lifecycle.py`)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest
from simulation.invariants import LIFECYCLE
from simulation.lifecycle import USERS
from simulation.simulate import simulate

from aip.messaging import Delivery, states
from aip.orchestration.machine.run_driver import RunDriver
from aip.runtime.delivery.calls import OpenCalls
from aip.runtime.hosting.drain import CellDrain

SEEDS, SEEDS_OF_ALL = 20, 60

Mutant = Callable[[pytest.MonkeyPatch], None]


def test_no_user_action_breaks_a_guarantee(thorough: bool) -> None:
    results = [simulate(seed, lifecycle=True) for seed in range(SEEDS_OF_ALL if thorough else SEEDS)]
    broken = [(each.seed, each.violations[0]) for each in results if each.violations]
    assert not broken, f"replay with scripts/simulate lifecycle --verbose {broken[0][0]}: {broken}"
    assert set(LIFECYCLE) <= sum((each.checked for each in results), Counter()).keys()
    assert set(USERS.faults) == sum((each.injected for each in results), Counter()).keys()


@pytest.mark.parametrize(
    "seed",
    [
        6243903,  # A message paused for its next owner, in a cell that then left.
        6243978,  # A message waited for its agent's older version, in a cell that then left.
    ],
)
def test_regression_seed_has_no_violations(seed: int) -> None:
    assert not simulate(seed, lifecycle=True).violations


def each_version_has_its_own_line(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(states, "_line", lambda sender, recipient: (sender, recipient))


def on_stop_is_skipped(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(CellDrain, "_stop", lambda self: None)


def the_broker_sees_the_cut(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(Delivery, "cut", Delivery.hold)


def the_run_sees_the_cut(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(RunDriver, "cut", RunDriver.hold)


def a_returned_call_is_lost(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(OpenCalls, "take_returned", lambda self, gone: [])


# With the rows that may notice it, and the seed that did when all were last searched in order.
MUTANTS: list[tuple[Mutant, set[str], int]] = [
    (each_version_has_its_own_line, {"Q3"}, 1),
    (on_stop_is_skipped, {"S2"}, 10),
    (the_broker_sees_the_cut, {"Q2"}, 13),
    (the_run_sees_the_cut, {"S3"}, 69),
    (a_returned_call_is_lost, {"A4", "Q2", "S3"}, 15),
]


@pytest.mark.nightly
@pytest.mark.parametrize(("mutant", "rows", "first"), MUTANTS, ids=[one[0].__name__ for one in MUTANTS])
def test_simulator_detects_each_mutant(
    mutant: Mutant, rows: set[str], first: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant(monkeypatch)
    for seed in (first, *range(SEEDS_OF_ALL)):
        if found := simulate(seed, lifecycle=True).violations:
            print(f"{mutant.__name__} was noticed at seed {seed}")
            assert found[0].row in rows, found[0]
            return
    pytest.fail("no seed noticed it")
