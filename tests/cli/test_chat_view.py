"""A model's text on a terminal stays text."""

from __future__ import annotations

import pytest
from hypothesis import example, given, strategies as st

from aip.cli.chat_view import TurnView
from aip.cli.framework import text
from aip.cli.framework.session import Session

HOSTILE = st.text(st.sampled_from("\x1b\x9b\x9d\x07\r\n\t\b[]0;31mHa\\\u202e"))
DONE = {"state": "done", "answer": None, "usage": {"tokens": 1_200, "usd_micro": 4_500}}


@given(HOSTILE, HOSTILE)
@example("\x1b", "]52;c;aGk=\x07")
def test_a_stream_shows_the_same_wherever_it_is_split_and_has_no_control_character(
    one: str, other: str
) -> None:
    shown = text.piece(one) + text.piece(other)
    assert shown == text.piece(one + other)
    assert all(char.isprintable() or char in "\n\t" for char in shown)


def test_the_answer_goes_to_stdout_and_tool_calls_and_cost_to_stderr(
    capsys: pytest.CaptureFixture[str],
) -> None:
    view = TurnView(Session())
    view.show({"type": "text", "text": "[bold]Let me look[/bold] :smile:"})
    view.show({"type": "tool_call", "id": "1", "name": "order\x1b[2J", "arguments": {"id": "[red]\x1b"}})
    view.show({"type": "tool_result", "id": "1", "name": "order", "result": "a\nlamp\x1b]0;title\x07"})
    view.show({"type": "text", "text": "A lamp."})
    view.end({**DONE, "answer": "A lamp."})
    out, err = capsys.readouterr()
    assert out == "[bold]Let me look[/bold] :smile:\nA lamp.\n"
    assert err.splitlines() == [
        '  > order {"id":"[red]\\u001b"}',
        "  < order: a lamp",
        "  $0.0045, 1,200 tokens",
    ]


def test_an_answer_without_text_is_printed_as_json(capsys: pytest.CaptureFixture[str]) -> None:
    TurnView(Session()).end({**DONE, "answer": {"kind": "praise"}})
    assert capsys.readouterr().out == '{\n  "kind": "praise"\n}\n'
