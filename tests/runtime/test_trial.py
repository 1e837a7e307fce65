"""The verdict on a new version: real differences are found early, and chance is not taken for one."""

from __future__ import annotations

import random
from math import comb

import pytest
from hypothesis import given, strategies as st

from aip.errors import AgentFailed, Cancelled, Upgraded
from aip.runtime.state.canary import FALSE_ALARM, LOOKS, Tally, Verdict, chance, judge, total

COUNTS = st.integers(1, 60)


@given(COUNTS, COUNTS, st.data())
def test_chance_matches_the_hypergeometric_distribution(
    new_turns: int, old_turns: int, data: st.DataObject
) -> None:
    new = data.draw(st.integers(0, new_turns))
    old = data.draw(st.integers(0, old_turns))
    ways = sum(comb(new_turns, k) * comb(old_turns, new + old - k) for k in range(new, new + old + 1))
    expected = ways / comb(new_turns + old_turns, new + old)
    found = chance(new, new_turns, old, old_turns)
    assert found == pytest.approx(1.0 if new * old_turns <= old * new_turns else expected)


def watched(
    rng: random.Random, fails: tuple[float, float], slower: float = 1.0, looks: int = LOOKS
) -> Verdict:
    """The first verdict against a version with a tenth of 200 turns a look, or the last one."""
    new, old = Tally(), Tally()
    for _ in range(looks):
        for tally, turns, failing, factor in ((new, 20, fails[0], slower), (old, 180, fails[1], 1.0)):
            for _ in range(turns):
                error = AgentFailed("no") if rng.random() < failing else None
                tally.add(factor * rng.lognormvariate(-3, 1), error)
        if (verdict := judge(new, old)).is_worse:
            return verdict
    return judge(new, old)


def test_one_failure_in_five_and_much_longer_turns_are_found() -> None:
    for seed in range(50):
        rng = random.Random(seed)
        assert watched(rng, (0.2, 0.01)) is Verdict.FAILS
        assert watched(rng, (0.2, 0.0), looks=6) is Verdict.FAILS, "early"
        assert watched(rng, (0.01, 0.01), slower=6.0) is Verdict.SLOW


@pytest.mark.parametrize("failing", [0.0, 0.01, 0.3])
def test_equally_good_version_is_not_rolled_back(failing: float) -> None:
    rng = random.Random(7)
    alarms = sum(watched(rng, (failing, failing), slower=1.5).is_worse for _ in range(200))
    assert alarms <= 2 * FALSE_ALARM * 200


def test_too_few_turns_give_an_unknown_verdict() -> None:
    few, many = Tally(), Tally()
    for number in range(1_000):
        (few if number < 99 else many).add(0.01)
    assert judge(few, many) is judge(many, few) is judge(Tally(), Tally()) is Verdict.UNKNOWN
    few.add(0.01)
    assert judge(few, many) is judge(many, few) is Verdict.GOOD


def test_turns_that_did_not_take_place_count_neither_way() -> None:
    tally = Tally()
    for error in (None, AgentFailed("no"), Cancelled("left"), Upgraded("moved")):
        tally.add(0.01, error)
    assert (tally.turns, tally.failures) == (2, 1)
    assert total([tally, tally]) == Tally(2, [2 * count for count in tally.took])


def test_turns_below_a_millisecond_are_equally_fast() -> None:
    new, old = Tally(), Tally()
    for _ in range(1_000):
        new.add(0.0009)
        old.add(0.00001)
    assert judge(new, old) is Verdict.GOOD
