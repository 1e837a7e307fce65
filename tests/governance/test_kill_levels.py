"""The ladder is one table: it only ever gets stricter, and the documents show it as it is."""

from __future__ import annotations

from dataclasses import fields
from itertools import pairwise
from pathlib import Path

import pytest
from kill_kit import Board, envelope, order

from aip.governance.kill import LEVEL_RULES, Level, LevelRules, Treatment

SEMANTICS = Path(__file__).parents[2] / "docs" / "reference" / "semantics.md"


def test_every_level_has_rules_and_levels_are_ordered():
    assert list(LEVEL_RULES) == sorted(LEVEL_RULES) == list(Level)
    assert [str(level) for level in Level] == [
        "throttle",
        "pause",
        "quarantine",
        "drain",
        "terminate",
        "revoke",
        "lockdown",
    ]


@pytest.mark.parametrize("column", [field.name for field in fields(LevelRules)])
def test_no_rule_gets_milder_at_a_higher_level(column):
    for lower, higher in pairwise(LEVEL_RULES.values()):
        assert getattr(higher, column) >= getattr(lower, column)


def test_each_level_differs_from_the_one_below():
    for lower, higher in pairwise(LEVEL_RULES.values()):
        assert lower != higher


def level_table() -> list[str]:
    """The table of levels in docs/reference/semantics.md."""
    columns = [field.name.replace("_", " ") for field in fields(LevelRules)]
    lines = [f"| level | {' | '.join(columns)} |", "|---" * (len(columns) + 1) + "|"]
    for level, rules in LEVEL_RULES.items():
        cells = [getattr(rules, field.name).words for field in fields(LevelRules)]
        lines.append(f"| {level} | {' | '.join(cells)} |")
    return lines


def test_the_semantics_page_shows_the_table_as_the_guard_reads_it():
    text = SEMANTICS.read_text(encoding="utf-8")
    for line in level_table():
        assert line in text


@pytest.mark.parametrize("level", Level)
def test_guard_enforces_the_level_table(level):
    board = Board(order("greeter", level, rate=1.0 if level is Level.THROTTLE else 0.0))
    check, rules, message = board.check(), LEVEL_RULES[level], envelope()
    assert (check.enters(message, 5.0) is not None) is (rules.messages >= Treatment.REFUSED)
    assert (check.peek(message, 5.0) is not None) is (rules.turns >= Treatment.STOPPED)
    assert (check.effect(message, 5.0) is not None) is (rules.effects >= Treatment.REFUSED)
    assert check.holds() is (rules.waiting in (Treatment.METERED, Treatment.WAITS))
    assert check.rules("greeter@0123456789ab/ada") is rules
    other = envelope(recipient="writer@0123456789ab/1")
    assert [ask(other, 5.0) for ask in (check.enters, check.peek, check.effect)] == [None, None, None]
    assert not check.waits(other, 5.0)


@pytest.mark.parametrize("level", Level)
def test_a_refusal_names_its_target_its_level_and_who_ordered_it(level):
    if LEVEL_RULES[level].effects is not Treatment.REFUSED:
        return
    refusal = Board(order("greeter", level)).check().effect(envelope(), 0.0)
    assert refusal.details == {"target": "greeter", "level": str(level)}
    assert "user:ada" in refusal.message
