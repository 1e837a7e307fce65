"""The generated programs on released commits: what those did wrongly is found, and what they did rightly still holds."""

from __future__ import annotations

from collections import Counter

import pytest
from simulation.invariants import Violation
from simulation.programs import releases
from simulation.simulate import Result


def needs(commit: str) -> None:
    if not releases.has_commit(commit):
        pytest.skip(f"git does not have the commit {commit}, as in a shallow clone")


@pytest.mark.nightly
@pytest.mark.parametrize(
    ("family", "row", "told"),
    [
        ("items", "W1", "has got the record"),
        ("state", "state", "instead of"),
        ("repeats", "acts", "missing acts ['charge"),
        ("cancellation", "cancel", "missing acts ['release"),
    ],
)
def test_the_faults_of_84fc0344_are_found_and_shrunk(family: str, row: str, told: str) -> None:
    needs("84fc0344")
    results = releases.run_on("84fc0344", range(30), family)
    found = [one for one in results for fault in one.violations if fault.row == row and told in fault.text]
    assert found
    shrunk = releases.run_on("84fc0344", [one.seed for one in found[:3]], family, shrinks=True)
    assert {one.violations[0].row for one in shrunk} == {row}
    assert sum(len(one.tail[0][1]) for one in shrunk) < sum(len(one.tail[0][1]) for one in found[:3])
    assert min(one.tail[0][1].partition("def work")[2].count("\n") for one in shrunk) < 20


@pytest.mark.nightly
def test_the_lost_events_of_c647e968_are_found() -> None:
    needs("c647e968")
    faults = [
        fault for result in releases.run_on("c647e968", range(12), "events") for fault in result.violations
    ]
    assert "lost" in {fault.row for fault in faults}


@pytest.mark.parametrize("commit", releases.RELEASES)
@pytest.mark.parametrize("seeds", [18, pytest.param(90, marks=pytest.mark.nightly)])
def test_programs_that_finish_on_a_release_still_finish(commit: str, seeds: int) -> None:
    needs(commit)
    row, failed = releases.compare(commit, range(seeds))
    broken = [(one.seed, one.violations) for one in failed]
    assert not broken, f"scripts/simulate programs --against {commit} --verbose {broken[0][0]}: {broken}"
    assert row["right_on_release"] > seeds * 2 / 9


@pytest.mark.parametrize(
    ("code", "excuses", "violations", "fails", "stopped"),
    [
        ("done", [], [], False, {}),
        ("done", [], [Violation("acts", "one is missing", 0.0)], True, {}),
        ("steps.diverged", ["read other values"], [], False, {"read other values": 1}),
        ("steps.diverged", [], [], True, {"for no reason": 1}),
    ],
)
def test_a_program_may_stop_only_for_a_reason_where_a_release_has_finished(
    code: str,
    excuses: list[str],
    violations: list,
    fails: bool,
    stopped: dict,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    there = Result(0, "careless", 1, "", [], [], outcomes=Counter(["done"]))
    here = Result(
        0, "careless", 1, "", violations, [(0.0, "")], fates=Counter(excuses), outcomes=Counter([code])
    )
    monkeypatch.setattr(releases, "run_on", lambda *_: [there])
    monkeypatch.setattr(releases, "simulate", lambda *_, **__: here)
    row, failed = releases.compare("a release", [0])
    assert (bool(failed), row["of_these_stopped_here"]) == (fails, stopped)


@pytest.mark.parametrize("commit", ["3b230011", "e701232"])
def test_a_release_without_durable_work_is_refused_with_the_reason(commit: str) -> None:
    needs(commit)
    with pytest.raises(releases.Unavailable, match="no durable capabilities"):
        releases.run_on(commit, [0])
