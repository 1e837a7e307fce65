"""A model's loop pays its refund once, whatever crashes at whichever step (`scripts/src/simulation/durable.py`)."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable

import pytest
from simulation.durable import CRASHES, STAGES
from simulation.invariants import DURABLE
from simulation.simulate import simulate

from aip.runtime.durable.recorder import Recorder
from aip.runtime.guard import approval
from aip.runtime.state.checkpoint import CheckpointTable

SEEDS, SEEDS_OF_ALL = 20, 60

Mutant = Callable[[pytest.MonkeyPatch], None]


def test_no_crash_breaks_a_guarantee(thorough: bool) -> None:
    results = [simulate(seed, durable=True) for seed in range(SEEDS_OF_ALL if thorough else SEEDS)]
    broken = [(each.seed, each.violations[0]) for each in results if each.violations]
    assert not broken, f"replay with scripts/simulate durable --verbose {broken[0][0]}: {broken}"
    assert {*DURABLE, "E2", "E3"} <= sum((each.checked for each in results), Counter()).keys()
    assert set(CRASHES.faults) == sum((each.injected for each in results), Counter()).keys()
    outcomes = sum((each.outcomes for each in results), Counter())
    assert all(outcomes[f"crash at stage {stage}"] for stage in range(STAGES))
    assert outcomes["ok"] > len(results)


def test_a_seed_takes_the_same_steps_again() -> None:
    assert simulate(1, durable=True).digest == simulate(1, durable=True).digest


def answers_of_the_model_are_not_recorded(patch: pytest.MonkeyPatch) -> None:
    end = Recorder._end

    async def forgetful(self, slot, asked, *arguments, **options) -> None:
        if asked.kind != "model":
            await end(self, slot, asked, *arguments, **options)

    patch.setattr(Recorder, "_end", forgetful)


def no_approval_is_demanded(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(approval, "demand", lambda *_: None)


def an_effect_in_doubt_is_repeated(patch: pytest.MonkeyPatch) -> None:
    decide = CheckpointTable.decide_begin
    patch.setattr(CheckpointTable, "decide_begin", lambda self, *given: decide(self, *given[:3], True))


# With the rows that may notice it, and the seed that did when all were last searched in order.
MUTANTS: list[tuple[Mutant, set[str], int]] = [
    (answers_of_the_model_are_not_recorded, {"W1", "W2", "internal"}, 1),  # The replay may stop as diverged.
    (no_approval_is_demanded, {"W7"}, 0),
    (an_effect_in_doubt_is_repeated, {"E2"}, 0),
]


@pytest.mark.nightly
@pytest.mark.parametrize(("mutant", "rows", "first"), MUTANTS, ids=[one[0].__name__ for one in MUTANTS])
def test_simulator_detects_each_mutant(
    mutant: Mutant, rows: set[str], first: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    mutant(monkeypatch)
    for seed in (first, *range(SEEDS_OF_ALL)):
        if found := simulate(seed, durable=True).violations:
            print(f"{mutant.__name__} was noticed at seed {seed}")
            assert found[0].row in rows, found[0]
            return
    pytest.fail("no seed noticed it")
