"""Homes with replicas under faults drawn from seeds (semantics C1 to C4), and the mutants that these must notice."""

from __future__ import annotations

import consensus_mutants as mutants
import pytest
from simulation import replication, simulate

SEEDS_MAX = 100  # For a mutant. Where to look first: `NOTICED_AT`.
NOTICED_AT = {
    mutants.a_member_that_answers_before_its_fsync: 0,
    mutants.a_snapshot_before_its_blobs_are_synced: 0,
    mutants.durable_on_the_local_disk_alone: 0,
    mutants.an_older_writer_let_in: 0,
    mutants.a_repeat_applied_twice: 0,
    mutants.a_restore_from_a_minority: 0,
}


def test_nothing_acknowledged_is_lost_under_faults(thorough) -> None:
    injected = set()
    for seed in range(24 if thorough else 6):
        result = replication.simulate(seed)
        assert not result.violations, f"scripts/simulate consensus --verbose {seed}: {result.violations}"
        injected |= result.injected.keys()
    assert injected == set(replication.FAULTS)


def test_a_seed_of_replicas_replays_exactly() -> None:
    assert replication.simulate(3).digest == replication.simulate(3).digest


def test_the_guarantees_of_the_platform_hold_when_the_control_node_loses_its_disk(thorough) -> None:
    """C2, C3."""
    for seed in range(24 if thorough else 6):
        result = simulate.simulate(seed, replicas=3)
        assert not result.violations, (
            f"scripts/simulate platform --replicas 3 --verbose {seed}: {result.violations}"
        )
        assert result.injected["disk"] == 1


@pytest.mark.nightly
@pytest.mark.parametrize("mutant", NOTICED_AT)
def test_a_mutant_of_the_replication_is_noticed(mutant, monkeypatch) -> None:
    mutant(monkeypatch)
    assert any(replication.simulate(seed).violations for seed in (NOTICED_AT[mutant], *range(SEEDS_MAX)))
