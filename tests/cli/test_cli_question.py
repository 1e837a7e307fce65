"""Agents' questions at the command line."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from click.testing import Result
from platform_double import Double, run_view, task

from aip.cli.framework import question as typing_in
from aip.runtime.guard.question import Question

Type = Callable[..., Result]
ORDER = {
    "type": "object",
    "properties": {
        "table": {"type": "integer", "title": "Table"},
        "dish": {"type": "string", "enum": ["soup", "cake"], "default": "soup"},
        "extras": {"type": "array", "items": {"anyOf": [{"const": "a", "title": "Salt"}, {"const": "b"}]}},
        "hurry": {"type": "boolean"},
        "note": {"type": "string"},
    },
    "required": ["table", "dish", "hurry"],
}


@pytest.fixture
def at_terminal(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(typing_in, "can_ask", lambda session: True)


def call(typed: Type, platform: Double, question: Question, *more: str, input: str | None = None) -> Result:
    platform.question = question
    return typed("agents", "call", "waiter/ada", "order", *more, input=input)


@pytest.mark.usefixtures("at_terminal")
def test_a_question_is_answered_field_by_field(typed: Type, platform: Double) -> None:
    result = call(
        typed, platform, Question(text="Your order?", schema=ORDER), input="x\n12\ncake\na, b\ny\n\n"
    )
    assert result.exit_code == 0, result.output
    assert "Your order?" in result.stderr
    assert "a (Salt), b" in result.stderr
    assert '"table": 12' in result.stdout
    assert '"note"' not in result.stdout


@pytest.mark.parametrize(
    ("schema", "typed_in", "answer"),
    [
        ({"type": "string"}, "Ada", "Ada"),
        ({"type": "boolean"}, "n", "false"),
        ({"type": "number"}, "1.5", "1.5"),
        ({"type": "string", "oneOf": [{"const": "r", "title": "Red"}]}, "r", "r"),
    ],
)
@pytest.mark.usefixtures("at_terminal")
def test_a_single_answer_is_typed(
    schema: dict[str, Any], typed_in: str, answer: str, typed: Type, platform: Double
) -> None:
    result = call(typed, platform, Question(text="What?", schema=schema), input=f"{typed_in}\n")
    assert result.stdout.strip() == answer


def test_without_a_terminal_the_question_is_the_error(typed: Type, platform: Double) -> None:
    question = Question(id="q-1", name="table", text="Which table?", schema={"type": "integer"})
    result = call(typed, platform, question)
    assert result.exit_code == 4
    assert "Which table?" in result.stderr
    assert "--answer table=" in result.stderr
    assert call(typed, platform, question, "--answer", "table=12").stdout.strip() == "12"
    assert call(typed, platform, question, "--answer", "table=1", "--answer", "table=2").exit_code == 2


def test_the_cli_answers_roots_with_the_folder_and_sampling_with_null(
    typed: Type, platform: Double, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    assert tmp_path.as_uri() in call(typed, platform, Question(kind="roots")).stdout
    assert call(typed, platform, Question(kind="sample", text="Say hello")).stdout.strip() == "null"


@pytest.mark.parametrize(
    ("words", "outcome"),
    [
        ("approve last --answer 12", ("decide", "r-1", "order.question-1", True, "", 12)),
        ("approve last --deny", ("decide", "r-1", "order.question-1", False, "")),
        ("approve last --deny --answer 12", 2),
        ("approve last", 2),
    ],
)
def test_a_run_s_question_gets_its_answer(words: str, outcome: Any, typed: Type, platform: Double) -> None:
    gate = {
        "task": "order.question-1",
        "question": "Which table?",
        "approvers": [],
        "schema": {"type": "integer"},
    }
    tasks = {"order": task(), "order.question-1": task()}
    platform.views = {"r-1": [run_view("r-1", "held", tasks, gates=[gate])]}
    result = typed(words)
    assert result.exit_code == (2 if outcome == 2 else 0), result.output
    if outcome != 2:
        assert outcome in platform.acts
