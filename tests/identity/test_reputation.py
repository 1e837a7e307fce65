"""Reputation: distributions, their decay, who counts for whom, and versions."""

from __future__ import annotations

import random

import msgspec
import pytest
from hypothesis import given, strategies as st

from aip.base.ids import record_name
from aip.identity.reputation import (
    HALF_LIFE_S,
    INHERITED_MAX,
    OF_ONE_PERSON_MAX,
    REPORTED,
    RUNS_OF_ONE_MAX,
    VERSIONS_MAX,
    Beta,
    Evidence,
    Factor,
    Marks,
    Reputations,
    in_steps,
    summary,
    weakest,
)
from aip.runtime.journal.records import Record

GREETER, NEWER = "greeter@3f2a9c01d2e4", "greeter@5e6f7a8b9c0d"
RELIABILITY, QUALITY = Factor.RELIABILITY, Factor.QUALITY


def reported(
    good: float,
    bad: float = 0.0,
    *,
    run: str = "r-1",
    person: str = "user:ada",
    at_s: float = 0.0,
    agent: str = GREETER,
    brought: bool = False,
) -> Evidence:
    return Evidence(run, person, at_s, {agent: {RELIABILITY: Beta(good, bad)}}, [agent] if brought else [])


def known(*evidence: Evidence) -> Reputations:
    found = Reputations()
    for one in evidence:
        found.add(one)
    return found


@pytest.mark.parametrize("count", [0, 1, 2, 5, 10, 100])
def test_the_lower_bound_is_close_to_the_exact_percentile(count: int) -> None:
    """The distribution function of Beta(1 + n, 1) is x ** (1 + n)."""
    assert Beta(count, 0).lower == pytest.approx(0.1 ** (1 / (1 + count)), abs=0.05)
    if count:
        assert Beta(0, count).upper == pytest.approx(1 - 0.1 ** (1 / (1 + count)), abs=0.05)


@given(good=st.floats(0, 1e6), bad=st.floats(0, 1e6))
def test_bounds_surround_the_mean_within_0_and_1(good: float, bad: float) -> None:
    one = Beta(good, bad)
    assert 0 <= one.lower <= one.mean <= one.upper <= 1
    assert 0 <= one.sample(random.Random(1)) <= 1
    assert one.upper <= in_steps(one.upper) <= min(1.0, one.upper + 0.0501)


def test_an_agent_is_as_good_as_its_weakest_factor() -> None:
    marks: Marks = {RELIABILITY: Beta(50, 1), QUALITY: Beta(5, 5), Factor.HONESTY: Beta(1, 0)}
    assert weakest(marks) == Beta(5, 5)
    shown = summary(marks)
    assert shown["score"] == shown["factors"][QUALITY]
    assert list(shown["factors"]) == [RELIABILITY, QUALITY, Factor.HONESTY]
    assert summary({})["score"] is None


def test_a_first_good_grade_does_no_harm() -> None:
    assert weakest({RELIABILITY: Beta(50, 0), QUALITY: Beta(1, 0)}) == Beta(50, 0)


def test_evidence_has_half_its_weight_after_30_days() -> None:
    found = known(reported(8, 4, brought=True))
    assert found.marks(GREETER, HALF_LIFE_S, "user:ada") == {RELIABILITY: Beta(4, 2)}


def test_a_person_counts_as_three_observations_however_many_runs_they_have() -> None:
    found = known(*(reported(9, 1, run=f"r-{number}") for number in range(20)))
    assert found.marks(GREETER, 0.0)[RELIABILITY] == pytest.approx((2.7, 0.3))
    found.add(reported(0, 5, run="r-of-bob", person="user:bob"))
    assert found.marks(GREETER, 0.0)[RELIABILITY].observations == pytest.approx(2 * OF_ONE_PERSON_MAX)


def test_ratings_of_a_persons_own_agents_count_only_for_that_person() -> None:
    found = known(reported(20, 5, brought=True), reported(1, 0, run="r-2", person="user:bob"))
    assert found.marks(GREETER, 0.0) == {RELIABILITY: Beta(1, 0)}
    assert found.marks(GREETER, 0.0, "user:bob") == {RELIABILITY: Beta(1, 0)}
    assert found.marks(GREETER, 0.0, "user:ada") == {RELIABILITY: Beta(21, 5)}
    # Also about another version, which a run found by its capability.
    found.add(reported(9, 0, run="r-3", agent=NEWER))
    assert found.marks(NEWER, 0.0) == {RELIABILITY: Beta(1, 0)}


def test_a_new_version_starts_with_ten_observations_of_its_predecessor() -> None:
    found = known(reported(75, 25, brought=True))
    assert found.marks(NEWER, 0.0, "user:ada") == {RELIABILITY: Beta(7.5, 2.5)}
    found.add(reported(3, 0, run="r-2", at_s=1.0, agent=NEWER, brought=True))
    marks = found.marks(NEWER, 0.0, "user:ada")[RELIABILITY]
    assert (marks.good, marks.bad) == pytest.approx((10.5, 2.5), abs=0.01)
    assert marks.observations - 3 <= INHERITED_MAX + 0.01
    assert found.marks(GREETER, 0.0, "user:ada") == {RELIABILITY: Beta(75, 25)}, "the older one has its own"


def test_agents_of_other_projects_and_other_keys_inherit_nothing() -> None:
    found = known(reported(75, 25, brought=True), reported(1, 1, agent=f"{GREETER}/ada", brought=True))
    for other in ("greeter@acme.5e6f7a8b9c0d", "waiter@5e6f7a8b9c0d", f"{NEWER}/bob"):
        assert found.marks(other, 0.0, "user:ada") == {}
    assert found.marks(f"{NEWER}/ada", 0.0, "user:ada") == {RELIABILITY: Beta(1, 1)}


def test_replicas_of_a_run_count_for_their_type_and_standing_agents_for_themselves() -> None:
    assert record_name(f"{GREETER}/r-01jd5x0000abcdefgh.greeter.3") == GREETER
    assert record_name(f"{GREETER}/ada") == f"{GREETER}/ada"
    assert record_name(f"{GREETER}/any") == GREETER, "it stands for its type"


def test_a_later_report_of_the_same_run_replaces_the_first() -> None:
    found = known(reported(1, 1, brought=True), reported(2, 0, brought=True))
    assert found.marks(GREETER, 0.0, "user:ada") == {RELIABILITY: Beta(2, 0)}


def test_runs_that_count_against_an_agent_are_named_newest_first() -> None:
    found = known(
        reported(5, 0, run="r-1", at_s=1.0),
        reported(5, 1, run="r-2", at_s=2.0),
        reported(0, 2, run="r-3", at_s=3.0, person="user:bob"),
        reported(0, 9, run="r-4", at_s=4.0, person="user:eve", brought=True),
    )
    assert [one["run"] for one in found.against(GREETER, 5.0)] == ["r-3", "r-2"]
    assert [one["run"] for one in found.against(GREETER, 5.0, "user:eve")] == ["r-4", "r-3", "r-2"]
    assert found.against(GREETER, 5.0)[0]["marks"] == {RELIABILITY: 2}


def test_policies_get_bounds_only_for_agents_with_bad_ratings() -> None:
    found = known(reported(5, 0), reported(1, 9, agent="waiter@3f2a9c01d2e4", brought=True))
    assert found.upper_bounds(found.subjects(), 0.0) == {"waiter@3f2a9c01d2e4": {"": 1.0, "user:ada": 0.3}}


def test_records_stay_within_their_limits() -> None:
    found = known(*(reported(1, run=f"r-{n}", at_s=n, brought=True) for n in range(RUNS_OF_ONE_MAX + 5)))
    marks = found.marks(GREETER, RUNS_OF_ONE_MAX + 5.0, "user:ada")
    assert marks[RELIABILITY].good == pytest.approx(RUNS_OF_ONE_MAX, rel=0.01)
    for number in range(VERSIONS_MAX + 5):
        found.add(reported(1, run=f"r-v{number}", at_s=1_000.0 + number, agent=f"greeter@{number:012x}"))
    assert len(list(found.subjects())) == VERSIONS_MAX
    found.forget(1_000.0 * HALF_LIFE_S)
    assert list(found.subjects()) == []
    found.add(reported(1))


@given(
    st.lists(
        st.tuples(
            st.integers(0, 5),
            st.sampled_from(["user:ada", "user:bob"]),
            st.sampled_from([GREETER, NEWER, f"{GREETER}/ada"]),
            st.integers(0, 9),
            st.booleans(),
        ),
        max_size=20,
    )
)
def test_records_survive_a_snapshot(story: list[tuple[int, str, str, int, bool]]) -> None:
    found, again = Reputations(), Reputations()
    for number, (run, person, agent, bad, brought) in enumerate(story):
        one = reported(
            3, bad, run=f"r-{run}-{person}", person=person, at_s=number, agent=agent, brought=brought
        )
        found.apply(Record(0, number, REPORTED, msgspec.msgpack.encode(one)))
    again.restore(found.snapshot())
    for person in ("", "user:ada", "user:bob"):
        for agent in (GREETER, NEWER, f"{GREETER}/ada"):
            assert again.marks(agent, 50.0, person) == found.marks(agent, 50.0, person)
            assert again.against(agent, 50.0, person) == found.against(agent, 50.0, person)
    assert again.snapshot() == found.snapshot()
