"""`scripts/bench failures` finds a payment that is made twice, and finds none on AIP."""

from __future__ import annotations

import threading
from pathlib import Path

import pytest
from failures import catalog, on_aip, report, run
from failures.scenarios import SCENARIOS
from failures.systems import Cure, Program
from failures.verdict import Verdict
from failures.world import Entry, outside_world
from soak.machines.postgres import NO_SERVER, find_initdb

EMBEDDED, WITH_POSTGRES, ON_RAY = on_aip.SYSTEMS
EXPECTED = {
    **{scenario.number: Verdict.RIGHT for scenario in SCENARIOS},
    **dict.fromkeys([7, 10], Verdict.REFUSED),
    **dict.fromkeys([2, 3, 4, 11, 12, 13, 14, 15, 21], Verdict.HELD),
}
# An update on Ray is checked against the waiting work, and so leaves the old release running.
EXPECTED_ON_RAY = EXPECTED | dict.fromkeys([11, 12, 13, 14], Verdict.REFUSED)


def assert_verdicts(results: list[run.Result], expected: dict[int, Verdict]) -> None:
    wrong = [
        one for one in results if one.verdict is not (Verdict.RIGHT if one.cure else expected[one.scenario])
    ]
    assert not wrong, "\n".join(map(str, wrong))
    assert {result.scenario for result in results} == set(expected)


@pytest.mark.slow
@pytest.mark.timeout(600)
def test_no_failure_harms_the_ledger_or_loses_work(tmp_path):
    """The scenario that waits minutes for the clock runs only at night."""
    short = [scenario for scenario in SCENARIOS if not scenario.is_long]
    results = list(run.results([EMBEDDED], short, tmp_path, jobs=2, cures=False))
    assert_verdicts(results, {scenario.number: EXPECTED[scenario.number] for scenario in short})


@pytest.mark.nightly
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("system", on_aip.SYSTEMS, ids=lambda system: system.name)
def test_each_host_is_safe_by_default_and_right_with_its_cures(system, tmp_path):
    if system is WITH_POSTGRES and find_initdb() is None:
        pytest.skip(NO_SERVER)
    results = list(run.results([system], SCENARIOS, tmp_path, jobs=3))
    assert_verdicts(results, EXPECTED_ON_RAY if system is ON_RAY else EXPECTED)


def play(number: int, fault: Cure, folder: Path) -> run.Result:
    with EMBEDDED.host(folder) as host:
        return run.play(
            EMBEDDED, host, folder, SCENARIOS[number - 1], on_aip.MANAGER, fault, threading.Semaphore()
        )


def test_a_program_that_repeats_a_payment_in_silence_does_harm(tmp_path):
    repeats = Cure("a false promise", [("key=ctx.once(reference)", "idempotent=True")])
    result = play(3, repeats, tmp_path)
    assert (result.verdict, result.is_saved_by_deduplication) == (Verdict.HARM, True), result
    assert "| 3 | the bank pays, and answers 500 | **harm**† |" in report.markdown([result])


def test_an_error_that_no_operator_can_mend_is_loud(tmp_path):
    result = play(3, Cure("no page for doubts", [("async def resolve(", "async def unused(")]), tmp_path)
    assert (result.verdict, result.paid) == (Verdict.LOUD, [("owner", 900)]), result


def test_the_ledger_keeps_repeats_and_knows_which_a_key_would_have_stopped():
    with outside_world() as world:
        for key in ("a", "a", "b", None, None):
            world.receive(Entry("pay", "owner", 1, key))
        world.receive(Entry("note", "owner"))
    assert (len(world.payments()), len(world.payments(deduplicated=True))) == (5, 4)


def test_a_scenario_without_a_cure_keeps_its_verdict_in_the_totals_with_cures():
    results = [
        run.Result("aip", 1, "one", None, Verdict.HARM),
        run.Result("aip", 1, "one", "a setting", Verdict.RIGHT),
        run.Result("aip", 2, "two", None, Verdict.HARM, is_saved_by_deduplication=True),
    ]
    lines = report.markdown(results).splitlines()
    assert "| 1 | one | **harm** → right |" in lines
    assert "| AIP, defaults | 2 | 0 | 0 | 0 | 0 | 0 | 2 | 1 |" in lines
    assert "| AIP, with cures | 2 | 1 | 0 | 0 | 0 | 0 | 1 | 0 |" in lines


@pytest.mark.parametrize("program", catalog.PROGRAMS, ids=lambda program: f"{program.family}-{program.name}")
def test_each_release_and_cure_fits_its_program(program: Program):
    cures = (cure for cures in (program.cures, *program.cures_on.values()) for cure in cures.values())
    cured = [[*cure.edits, *(cure.release or ())] for cure in cures]
    for edits in (*program.releases.values(), *cured):
        for name, text in program.sources(edits).items():
            compile(text, name, "exec")


def test_the_extra_scenarios_have_totals_of_their_own():
    results = [
        run.Result("aip", 1, "one", None, Verdict.RIGHT),
        run.Result("aip", 27, "x", None, Verdict.HARM),
    ]
    ordinary, extra = report.markdown(results).split(report.EXTRA)
    assert "| AIP, defaults | 1 | 1 | 0 | 0 | 0 | 0 | 0 | 0 |" in ordinary
    assert "| AIP, defaults | 1 | 0 | 0 | 0 | 0 | 0 | 1 | 1 |" in extra
