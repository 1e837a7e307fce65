"""Facts about agents: rates and families are counted, and amounts are rounded to steps that never let more through."""

from __future__ import annotations

from collections import Counter
from pathlib import Path

import pytest
from hypothesis import given, strategies as st

from aip.governance.kill import fence
from aip.governance.kill.fence import Lineage
from aip.governance.policy import facts
from aip.governance.policy.facts import DEPTH_MAX, RateMeter, SpawnCounts

SENT = st.lists(
    st.tuples(st.sampled_from("abc"), st.sampled_from(["call", "tell"]), st.floats(0, 5)), max_size=60
)


@given(SENT)
def test_rate_is_the_count_rounded_up_to_a_step(sent: list[tuple[str, str, float]]) -> None:
    meter, counted = RateMeter(), Counter[tuple[str, str, int]]()
    for sender, kind, now in sorted(sent, key=lambda one: one[2]):
        counted[sender, kind, int(now)] += 1
        assert meter.count(sender, kind, now) == facts.round_up(counted[sender, kind, int(now)])


def test_rate_resets_each_second_even_if_the_clock_goes_back() -> None:
    meter = RateMeter()
    assert [meter.count("a", "call", now) for now in (10.0, 10.9, 11.0, 10.0)] == [1, 2, 1, 1]


def test_senders_beyond_the_limit_are_counted_together_and_the_others_as_before(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(facts, "SENDERS_MAX", 2)
    meter = RateMeter()
    assert [meter.count(sender, "call", 0.0) for sender in "abcda"] == [1, 1, 1, 2, 2]


# Steps -----------------------------------------------------------------------------------------------------------------

AMOUNTS = st.integers(0, 2**53) | st.floats(0, 2**53)


@pytest.mark.parametrize(
    ("amount", "down", "up"),
    [
        (-3, -1, 0),
        (0, 0, 0),
        (0.5, 0, 1),
        (1, 1, 1),
        (2.1, 2, 5),
        (9, 5, 10),
        (1_000, 1_000, 1_000),
        (1_001, 1_000, 2_000),
        (2**53, 5 * 10**15, 10**16),
    ],
)
def test_an_amount_lies_between_two_steps(amount: float, down: int, up: int) -> None:
    assert (facts.round_down(amount), facts.round_up(amount)) == (down, up)


@given(AMOUNTS)
def test_rounding_is_towards_refusal_and_within_a_factor_of_two_and_a_half(amount: float) -> None:
    assert facts.round_down(amount) <= amount <= facts.round_up(amount)
    if amount >= 1:
        assert facts.round_up(amount) <= 2.5 * amount
        assert facts.round_down(amount) >= amount / 2.5


@given(AMOUNTS, st.sampled_from(facts.STEPS))
def test_a_limit_that_is_a_step_is_held_exactly(amount: float, limit: int) -> None:
    assert (facts.round_up(amount) > limit) == (amount > limit)
    assert (facts.round_down(amount) < limit) == (amount < limit)


def test_the_whole_range_of_a_budget_takes_few_values() -> None:
    assert len(facts.STEPS) == 51
    assert facts.STEPS[-1] > 2**53


# Spawns ----------------------------------------------------------------------------------------------------------------

NAMES = st.sampled_from([f"a/{number}" for number in range(6)])


def test_spawn_counts_start_at_zero(tmp_path: Path) -> None:
    assert SpawnCounts(tmp_path / "none").of("a/1") == (0, 0)


def test_depth_and_children_are_known_across_processes_and_as_soon_as_they_are_written(
    tmp_path: Path,
) -> None:
    here, there, seen = Lineage(tmp_path, "cell-0"), Lineage(tmp_path, "cell-1"), SpawnCounts(tmp_path)
    here.record_spawn("plan:report", "a/1")  # What a plan begets is a run, and nobody's child for that.
    here.record_spawn("a/1", "a/2")
    assert (seen.of("a/1"), seen.of("a/2")) == ((0, 1), (1, 0))
    there.record_spawn("a/2", "a/3")
    there.record_spawn("a/2", "a/4")
    assert (seen.of("a/2"), seen.of("a/4"), seen.of("b/1")) == ((1, 2), (2, 0), (0, 0))


@given(st.lists(st.tuples(NAMES, NAMES), max_size=20))
def test_incremental_read_equals_a_full_read(
    tmp_path_factory: pytest.TempPathFactory, births: list[tuple[str, str]]
) -> None:
    folder = tmp_path_factory.mktemp("lineage")
    written, bit_by_bit = Lineage(folder, "cell-0"), SpawnCounts(folder)
    for parent, child in births:
        written.record_spawn(parent, child)
        bit_by_bit.of(parent)
    written.close()
    at_once = SpawnCounts(folder)
    names = {name for birth in births for name in birth}
    assert {name: bit_by_bit.of(name) for name in names} == {name: at_once.of(name) for name in names}


def test_spawn_cycle_has_maximum_depth_and_a_torn_line_is_ignored(tmp_path: Path) -> None:
    (tmp_path / "cell-0").write_bytes(b"a/1 a/2\na/2 a/1\na/1 a/3")
    seen = SpawnCounts(tmp_path)
    assert (seen.of("a/1"), seen.of("a/3")) == ((DEPTH_MAX, 1), (0, 0))


def test_spawns_are_counted_across_file_rotation(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fence, "LINEAGE_BYTES_MAX", 40)
    written, seen = Lineage(tmp_path, "cell-0"), SpawnCounts(tmp_path)
    for number in range(50):
        written.record_spawn("a/0", f"b/{number}")
        assert seen.of("a/0") == (0, number + 1)


def test_spawn_counts_are_reloaded_from_files_at_the_limit(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(fence, "LINEAGE_BYTES_MAX", 40)
    monkeypatch.setattr(facts, "SPAWNS_MAX", 20)
    written, seen, most = Lineage(tmp_path, "cell-0"), SpawnCounts(tmp_path), 0
    for number in range(100):
        written.record_spawn("a/0", f"b/{number}")
        most = max(most, seen.of("a/0")[1])
    assert 20 <= most <= 22
