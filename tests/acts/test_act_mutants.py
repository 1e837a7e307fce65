"""Each decision of `effect_table.py` is needed: without it, a cell of the matrix has another outcome."""

import ast
from pathlib import Path

import pytest
from act_office import opened
from test_act_matrix import EXPECTED, Matrix

import aip
from aip.runtime.state.effect_table import ENDINGS, STEPS

WITNESSES = {
    "NEW ANYTHING": "function-equal_in_work",
    "OPEN FOREIGN": "function-entered_stranger",
    "OPEN IDEMPOTENT": "function-idempotent_after_loss",
    "OPEN ANYTHING": "function-crash_after_act",
    "SUSPECT IDEMPOTENT": "function-idempotent_after_error",
    "SUSPECT CLEARED": "unlisted_mcp-certainly_fails",
    "SUSPECT ANYTHING": "capability-acts_then_fails",
    "DONE FOREIGN": "connector-stranger",
    "DONE EQUAL": "connector-equal_in_work",
    "DONE ANYTHING": "listed_mcp-other_item",
    "ENTERED FOREIGN": "capability-entered_stranger",
    "ENTERED EQUAL": "connector-answer_lost",
    "ENTERED RESTART": "function-entered_restart",
    "ENTERED ANYTHING": "capability-entered_other_person",
    "RETURNED": "function-equal_in_work",
    "REFUSED": "function-killed_at_last",
    "FAILED": "function-certainly_fails",
    "RAISED": "function-acts_then_fails",
    "REPEATABLE": "listed_mcp-acts_then_fails",
    "UNKNOWN": "capability-entered_by_client",
}


def test_each_decision_has_a_witness():
    steps = {f"{state.name} {asks.name}" for state, row in STEPS.items() for asks in row}
    assert WITNESSES.keys() == steps | {outcome.name for outcome in ENDINGS}
    assert set(WITNESSES.values()) <= set(map("-".join, EXPECTED))


@pytest.mark.nightly
@pytest.mark.parametrize("decision", WITNESSES)
@pytest.mark.parametrize("is_removed", [False, True], ids=["with", "without"])
def test_a_cell_fails_without_the_decision(decision, is_removed, tmp_path, monkeypatch):
    road, check = cell = tuple(WITNESSES[decision].split("-"))
    monkeypatch.setenv("ACTS_WITHOUT", decision if is_removed else "")
    monkeypatch.setattr("act_office.PATIENCE_S", 30)
    with opened(tmp_path, {f"{road}_{check}": road}, {}) as office:
        try:
            outcome = Matrix(office, [cell]).outcome(cell)
        except AssertionError as error:  # The cell has waited in vain.
            outcome = str(error)
    assert (outcome != EXPECTED[cell]) == is_removed, outcome


def test_only_the_table_builds_doubts():
    """The import contract `effects` keeps the builder private. This keeps other modules from using the class instead."""
    root = Path(aip.__file__).parent
    builders = {
        path.name
        for path in (*root.rglob("*.py"), *(root.parent / "actors").rglob("*.py"))
        if "doubt import" in (source := path.read_text(encoding="utf-8"))
        for node in ast.walk(ast.parse(source))
        if isinstance(node, ast.Call) and getattr(node.func, "id", "") == "Doubt" and node.args
    }
    assert builders == {"effect_record.py"}
