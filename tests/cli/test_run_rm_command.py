"""`aip run rm` asks for confirmation on a terminal."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from click.testing import Result
from platform_double import Double, run_view


@pytest.mark.parametrize(
    ("is_terminal", "words", "answer", "removed"),
    [
        (True, "", "n\n", []),
        (True, "", "y\n", ["r-one"]),
        (True, "--yes", "", ["r-one"]),
        (False, "", "", ["r-one"]),
    ],
)
def test_a_run_is_removed_unless_a_person_declines(
    typed: Callable[..., Result],
    platform: Double,
    monkeypatch: pytest.MonkeyPatch,
    is_terminal: bool,
    words: str,
    answer: str,
    removed: list[str],
) -> None:
    asked: list[str] = []

    def ask(name: str, method: str, **arguments: Any) -> list[str]:
        asked.append(arguments["run"])
        return asked

    platform.views["r-one"] = [run_view("r-one", "succeeded")]
    monkeypatch.setattr(platform, "ask", ask)
    monkeypatch.setattr("aip.cli.run.remove.can_ask", lambda session: is_terminal)
    done = typed(f"run rm last {words}", input=answer)
    assert (asked, done.exit_code) == (removed, 0 if removed else 2)
    assert ("Remove r-one" in done.stderr) == bool(answer)
