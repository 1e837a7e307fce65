"""Councils with liars under faults drawn from seeds (V1, V3). The simulation notices each mutant, and one liar too many."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest
from simulation.council import SCENARIOS, simulate

from aip.consensus.council import pbft
from aip.consensus.council.members import Council
from aip.consensus.council.pbft import Replica

Patch = pytest.MonkeyPatch
ROUNDS_MAX = 60  # Seeds of one scenario in which a fault must show.


def seeds_of(scenario: str) -> range:
    return range([str(one) for one in SCENARIOS].index(scenario), ROUNDS_MAX * len(SCENARIOS), len(SCENARIOS))


def breaks(row: str, scenario: str, extra_liars: int = 0) -> bool:
    results = (simulate(seed, extra_liars=extra_liars) for seed in seeds_of(scenario))
    return any(one.row == row for result in results for one in result.violations)


def test_councils_withstand_each_attack(thorough: bool) -> None:
    """A council of 7 takes five times as long, so only a thorough run has each attack on it."""
    sample = [seed for seed, one in enumerate(SCENARIOS) if one.size == 4 or seed in (2, 6)]
    seen: Counter[str] = Counter()
    for seed in range(3 * len(SCENARIOS)) if thorough else sample:
        result = simulate(seed)
        assert not result.violations, f"scripts/simulate council --verbose {seed}: {result.violations}"
        seen += result.injected + result.outcomes
    assert seen.keys() >= {"power cut", "partition", "new_view", "state transfer", "equivocation", "refused"}


def test_a_seed_replays_exactly() -> None:
    assert simulate(0).digest == simulate(0).digest != simulate(1).digest


@pytest.mark.parametrize("size", [4, pytest.param(7, marks=pytest.mark.nightly)])
def test_one_byzantine_member_too_many_breaks_agreement(size: int) -> None:
    assert breaks("agreement", f"twins of a primary among {size}", extra_liars=1)


def one_vote_too_few_suffices(patch: Patch) -> None:
    patch.setattr(Council, "quorum", property(lambda self: 2 * self.faulty_max))


def a_view_change_forgets_what_was_prepared(patch: Patch) -> None:
    carried_over = pbft.carried_over
    patch.setattr(pbft, "carried_over", lambda changes: (carried_over(changes)[0], []))


def signatures_are_not_checked(patch: Patch) -> None:
    patch.setattr(Council, "has_signed", lambda *_: True)


def certificates_are_not_checked(patch: Patch) -> None:
    patch.setattr(Replica, "_check_certificate", lambda *_: None)


def a_state_is_taken_unchecked(patch: Patch) -> None:
    patch.setattr(Replica, "_check_stable", lambda *_: None)


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("mutant", "row", "scenario"),
    [
        (one_vote_too_few_suffices, "agreement", "twins of a primary among 4"),
        (a_view_change_forgets_what_was_prepared, "agreement", "omission of a backup among 4"),
        (signatures_are_not_checked, "validity", "forgery of a backup among 4"),
        (certificates_are_not_checked, "agreement", "false_state of a primary among 4"),
        (a_state_is_taken_unchecked, "agreement", "false_state of a backup among 4"),
    ],
)
def test_the_simulation_detects_each_mutant(
    mutant: Callable[[Patch], None], row: str, scenario: str, monkeypatch: Patch
) -> None:
    mutant(monkeypatch)
    assert breaks(row, scenario)
