"""C8, C9, C10: `scripts/soak --machines` finds lost and late answers, and its short form passes."""

import json
import subprocess
import sys
from pathlib import Path

import pytest
from soak.machines.checks import late_answers, wrong_counts, wrong_turns
from soak.machines.partial import PARTIAL, dearer_tables, fault_names, lasting_excess, stated_problem
from soak.machines.people import Count, Order
from soak.machines.postgres import NO_SERVER, find_initdb

SCRIPTS = Path(__file__).parents[2] / "scripts" / "src"
TERMS = [(0, "a"), (10, "b"), (20, "a")]


@pytest.mark.parametrize(
    ("sent_s", "value", "is_right"), [(3, 6, True), (3, 9, True), (1, 4, True), (3, 4, False), (1, 5, False)]
)
def test_a_count_must_exceed_those_acknowledged_before_its_request(sent_s, value, is_right):
    assert any(wrong_counts([Count(0, 2, 5, "a", 1), Count(sent_s, 4, value, "a", 1)])) != is_right


@pytest.mark.parametrize(
    ("sent_s", "answered_s", "holder", "is_right"),
    [(9, 15, "a", True), (9, 15, "b", True), (11, 15, "a", False), (11, 21, "a", True), (1, 9, "b", False)],
)
def test_an_answer_must_come_from_a_worker_that_held_the_lease_meanwhile(
    sent_s, answered_s, holder, is_right
):
    assert any(late_answers([Count(sent_s, answered_s, 1, holder, 1)], TERMS)) != is_right


@pytest.mark.parametrize("change", [None, {"turn": "t2"}, {"state": "failed"}, {"answer": "No"}])
def test_a_conversation_must_have_the_acknowledged_turns(change):
    order = Order(1, 0.0, turns={"t1": "Hello"}, answers={"t1": "Hi"})
    turn = {"turn": "t1", "prompt": "Hello", "state": "done", "answer": "Hi", "error": None}
    assert not any(wrong_turns(order, [turn]))
    assert any(wrong_turns(order, [turn | change] if change else []))


def test_faults_are_chosen_by_name():
    assert fault_names(["release", "outage:5", "partial"]) == ["release", "outage:5", *PARTIAL]
    for wrong in ("outage", "outage:soon", "kill:broker", ""):
        with pytest.raises(ValueError, match="full-tablespace"):
            fault_names([wrong])


@pytest.mark.parametrize(
    ("excesses", "lasting"),
    [([0] * 6, {}), ([0, 3, 3, 3, 3, 0], {}), ([1, 2, 3, 4, 5, 6], {"a": 2}), ([1] * 5 + [-1], {"a": 1})],
)
def test_only_a_lasting_excess_of_connections_counts(excesses, lasting):
    assert lasting_excess([{"a": excess} for excess in excesses]) == lasting


@pytest.mark.parametrize(("buffers", "is_dearer"), [(1.0, False), (6.0, False), (40.0, True)])
def test_a_table_may_need_an_index_after_a_snapshot_but_no_scan_of_dead_pages(buffers, is_dearer):
    assert any(dearer_tables({"lease": 1.5}, {"lease": buffers})) == is_dearer


@pytest.mark.parametrize(
    ("command", "code", "output", "problem"),
    [
        ("status", 0, 'a warning\n{"database": {"problem": "full"}}', "full"),
        ("status", 0, 'full\n{"database": {"problem": null}}', ""),
        ("status", 7, "refused", "refused"),
        ("doctor", 1, '[{"check": "database", "status": "fail", "text": "full"}]', "full"),
        ("doctor", 1, '[{"check": "database", "status": "ok", "text": "full"}]', ""),
        ("doctor", 1, "Traceback: full", ""),
    ],
)
def test_a_command_must_name_the_cause_in_its_report(command, code, output, problem):
    assert stated_problem(command, code, output) == problem


def soak(*options):
    if find_initdb() is None:
        pytest.skip(NO_SERVER)
    command = [sys.executable, str(SCRIPTS), "soak.main", "--machines", "1", "--json", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        try:
            row = json.loads(process.communicate()[0])
        finally:
            process.terminate()  # Unlike a kill, it ends the workers.
    assert bool(process.returncode) == bool(row["failed"])
    return row


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_workers_that_wait_for_no_commit_fail_the_soak():
    """This seed cuts the holder off from the database only, so that people still get its answers."""
    if not (row := soak("--mutant", "--seed", "6"))["namespaces"]:
        pytest.skip("only a cut between a holder and its database is sure to lose its answers")
    assert "no acknowledged state is lost" in row["failed"]
