"""C17 to C21 in a simulation: rollouts, aborts, rollbacks, pins, freezes and stray workers in any order."""

from collections import Counter

import pytest
from simulation import rollouts

from aip.client import worker_roster
from aip.client.embedded import succession
from aip.client.embedded.succession import Succession
from aip.consensus.postgres.deployment import Deployment

SEEDS, SEEDS_OF_ALL = 20, 50
MUTANTS = {
    "heals": (succession, "FALL_BACK_AFTER_S", 1e9),
    "pin": (Succession, "must_hand_over", lambda self: False),
    "no stray": (Succession, "_real_releases", lambda self: set()),
    "no stray, by name": (Deployment, "admit", lambda *_, runs: None),
    "no flap": (worker_roster, "has_outlived_rollback", lambda worker, newer, earlier: True),
}


def test_one_release_acts_a_permitted_worker_comes_to_hold_and_nothing_flaps(thorough):
    results = [rollouts.simulate(seed) for seed in range(SEEDS_OF_ALL if thorough else SEEDS)]
    broken = [(each.seed, each.violations[0]) for each in results if each.violations]
    assert not broken, f"replay with scripts/simulate rollouts --verbose {broken[0][0]}: {broken}"
    assert {*sum((each.injected for each in results), Counter())} == {*rollouts.EVENTS}
    assert {*sum((each.checked for each in results), Counter())} == {*rollouts.ROWS}
    assert rollouts.simulate(0).digest == results[0].digest


@pytest.mark.nightly
@pytest.mark.parametrize("mutant", MUTANTS)
def test_the_simulation_finds_a_rule_that_is_taken_out(monkeypatch, mutant):
    monkeypatch.setattr(*MUTANTS[mutant])
    violations = (
        violation for seed in range(SEEDS_OF_ALL) for violation in rollouts.simulate(seed).violations
    )
    assert any(violation.row == mutant.partition(",")[0] for violation in violations)
