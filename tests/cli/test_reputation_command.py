"""`aip reputation`."""

from __future__ import annotations

import json
from collections.abc import Callable

import pytest
from click.testing import Result

Type = Callable[..., Result]


@pytest.mark.parametrize("words", ["reputation", "reputation list"])
def test_agents_are_listed_by_capability_and_the_best_first(typed: Type, words: str) -> None:
    rows = [line.split() for line in typed(words).stdout.splitlines()]
    assert [row[:3] for row in rows[1:]] == [
        ["greet", "host", "0.90"],
        ["greet", "greeter", "0.60"],
        ["greet", "newcomer", "-"],
        ["seat", "host", "0.90"],
    ]
    assert rows[2][-1] == "quality", "the weakest factor"


def test_programs_get_every_factor(typed: Type) -> None:
    rows = json.loads(typed("reputation -o json").stdout)
    assert rows[0]["factors"]["reliability"]["observations"] == 12


def test_the_runs_that_count_against_an_agent_are_shown(typed: Type) -> None:
    shown = typed("reputation show greeter").stdout
    assert "r-1" in shown
    assert "quality 0.25" in shown
    assert json.loads(typed("reputation show greeter -o json").stdout)["against"][0]["run"] == "r-1"


def test_a_newcomer_and_an_unknown_agent_are_told_apart(typed: Type) -> None:
    assert "no run has rated newcomer yet" in typed("reputation show newcomer").stderr
    assert typed("reputation show nobody").exit_code == 2
