"""The simulated platform under every kind of fault keeps the guarantees of docs/reference/semantics.md."""

from __future__ import annotations

import json
import os
import random
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from simulation.invariants import ROWS
from simulation.network import Fate
from simulation.scenario import PROFILES
from simulation.simulate import Result, simulate

from aip.runtime.delivery.platform_time import NANO, PlatformTime

SEEDS, SEEDS_OF_ALL = 50, 75
ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="module")
def results(thorough: bool) -> list[Result]:
    return [simulate(seed) for seed in range(SEEDS_OF_ALL if thorough else SEEDS)]


def total(results: list[Result], of: str) -> Counter[str]:
    counted: Counter[str] = Counter()
    for each in results:
        counted.update(getattr(each, of))
    return counted


def test_no_guarantee_is_broken(results: list[Result]) -> None:
    """D1 to D5, O1 to O5, A2 to A5, E1 to E4, J1, R1 to R3, K1, K4."""
    broken = [(each.seed, each.profile, each.violations[0]) for each in results if each.violations]
    assert not broken, f"replay with scripts/simulate platform --verbose {broken[0][0]}: {broken}"


def test_every_guarantee_was_checked(results: list[Result]) -> None:
    checked = total(results, "checked")
    # "internal" has nothing to look at while all is well.
    assert [row for row in ROWS if not checked[row]] == ["internal"]


def test_every_kind_of_fault_was_injected(results: list[Result]) -> None:
    assert {fault for profile in PROFILES for fault in profile.faults} == set(total(results, "injected"))
    assert {fate.value for fate in Fate} == set(total(results, "fates"))


def test_callers_saw_every_kind_of_outcome(results: list[Result]) -> None:
    outcomes = total(results, "outcomes")
    expected = {
        "ok",
        "cancelled",
        "agent.failed",
        "refused.killed",
        "undelivered.agent_lost",
        "undelivered.deadline",
        "undelivered.deadlock",
        "undelivered.mailbox_full",
    }
    assert expected <= set(outcomes)
    assert outcomes["ok"] > sum(outcomes.values()) / 2, "a world where most calls fail tests little"


def test_skewed_node_clocks_break_no_guarantee(thorough: bool) -> None:
    seeds = range(SEEDS_OF_ALL if thorough else SEEDS // 3)
    broken = [(seed, found[0]) for seed in seeds if (found := simulate(seed, many_clocks=True).violations)]
    assert not broken


def test_unsynchronized_node_clocks_break_a_guarantee(monkeypatch: pytest.MonkeyPatch) -> None:
    def learn(self: PlatformTime, asked_ns: int, said_ns: int, heard_ns: int) -> None:
        self._words[0] = (
            self._words[0] or said_ns - heard_ns + random.Random(heard_ns).randint(-20, 20) * NANO
        )

    monkeypatch.setattr(PlatformTime, "learn", learn)
    assert any(simulate(seed, many_clocks=True).violations for seed in range(12))


def test_a_seed_replays_to_the_last_event() -> None:
    first, again = simulate(5), simulate(5)
    assert (first.digest, first.events) == (again.digest, again.events)


def test_a_seed_does_not_depend_on_the_order_of_sets() -> None:
    """Seeds of every profile, in processes with different hash seeds."""
    program = "from simulation.simulate import simulate; print([simulate(s).digest for s in range(6)])"

    def digests(hash_seed: str) -> str:
        environment = {**os.environ, "PYTHONHASHSEED": hash_seed, "PYTHONPATH": f"{ROOT}:{ROOT}/scripts/src"}
        command = [sys.executable, "-c", program]
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout

    assert digests("1") == digests("2")


def test_script_prints_its_json_summary() -> None:
    script = [sys.executable, str(ROOT / "scripts" / "src"), "simulation.main"]
    command = [*script, "platform", "--seeds", "2", "--first", "7", "--json"]
    row = json.loads(subprocess.run(command, capture_output=True, text=True, check=True).stdout)
    assert list(row) == ["seeds", "events", "violations", "first_seed"]
    assert (row["seeds"], row["violations"], row["first_seed"]) == (2, 0, None)
    assert row["events"] > 100


@pytest.mark.parametrize(
    "seed",
    [
        7892,  # A cell that had missed two memberships took a living holder for dead.
        4067,  # An activation that lived on behind a newer one, which a cell with an old membership had made.
        9260,  # Mail that came to the new owner was overtaken at the old one, and its sender was not told.
    ],
)
def test_a_seed_that_once_broke_a_guarantee_holds(seed: int) -> None:
    assert simulate(seed).violations == []
