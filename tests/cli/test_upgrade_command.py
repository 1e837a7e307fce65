"""`aip upgrade`."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from platform_double import Double

from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.errors import NotFound
from aip.storage.settings import Home

OLD, NEW = "guestbook@aaaaaaaaaaaa", "guestbook@bbbbbbbbbbbb"


@pytest.fixture
def typed(tmp_path: Path) -> Any:
    double = Double()

    def run(*words: str, **row: Any) -> Any:
        double.answer = [
            {"agent": "guestbook", "from": [OLD], "to": NEW, "moved": 2, "kept": 0, "at_work": 0, **row}
        ]
        return CliRunner().invoke(aip, words, obj=Session(client=double, home=Home(tmp_path)))

    run.double = double  # type: ignore[attr-defined]
    return run


def test_the_versions_of_an_upgrade_are_listed(typed: Any) -> None:
    result = typed("upgrade", "agents:Guestbook", "--drain")
    assert result.exit_code == 0
    assert result.stdout.splitlines()[1].split() == ["guestbook", "2", "0", OLD[10:], NEW[10:]]
    assert typed.double.acts[0] == ("upgrade", Path.cwd(), "agents:Guestbook", True)
    assert json.loads(typed("upgrade", ".", "-o", "json").stdout)[0]["moved"] == 2


@pytest.mark.parametrize(
    ("row", "words"),
    [
        ({"moved": 0}, f"nothing to do, {NEW} is the current version"),
        ({"at_work": 1}, "1 agent still busy"),
        ({"kept": 3}, "3 agents kept the state"),
        ({"share": 10}, f"{NEW} is a canary for 10 % of the agents"),
    ],
)
def test_the_result_of_an_upgrade_is_explained(typed: Any, row: dict[str, int], words: str) -> None:
    assert words in typed("upgrade", ".", **row).stderr


@pytest.mark.parametrize(
    ("words", "options"),
    [
        (["--share", "10%"], [("share", 10)]),
        (["--share", "100"], [("share", 100)]),
        (["--back"], [("back", True)]),
        (["--back", "--state", "before"], [("back", True), ("state", "before")]),
    ],
)
def test_share_and_back_options_reach_the_platform(typed: Any, words: list[str], options: list[Any]) -> None:
    result = typed("upgrade", "agents:Guestbook", *words)
    assert result.exit_code == 0
    assert (f"{NEW} has all agents again" in result.stderr) == ("--back" in words)
    assert list(typed.double.acts[0][4:]) == options


@pytest.mark.parametrize(
    ("words", "error"),
    [
        (["--share", "0"], "'0' is not a share; write 1% to 100%"),
        (["--share", "101%"], "'101%' is not a share"),
        (["--share", "ten"], "'ten' is not a share"),
        (["--share", "2.5%"], "'2.5%' is not a share"),
        (["--share", "10%", "--back"], "--back rolls back the upgrade of all agents"),
        (["--watch", "10m", "--back"], "--back rolls back the upgrade of all agents"),
        (["--watch", "soon"], "'soon' is not a duration"),
        (["--watch", "10m", "--share", "100%"], "so both need agents"),
        (["--detach"], "--detach needs --watch"),
        (["--state", "now"], "--state needs --back"),
    ],
)
def test_a_wrong_share_or_combination_is_an_error(typed: Any, words: list[str], error: str) -> None:
    result = typed("upgrade", "agents:Guestbook", *words)
    assert result.exit_code == 2
    assert error in result.stderr
    assert "next" in result.stderr, "with a hint"
    assert typed.double.acts == []


@pytest.mark.parametrize(
    ("end", "verdict", "words", "code"),
    [
        ("all", "good", "is no worse, and has all agents now; failed turns: 3 of 40, before 1 of 900", 0),
        ("back", "fails", "fails more often, and was rolled back", 1),
        ("back", None, f"{NEW} was rolled back", 1),
        ("stays", "unknown", "too few turns to judge", 4),
    ],
)
def test_a_watch_is_followed_to_its_end(
    typed: Any, monkeypatch: pytest.MonkeyPatch, end: str, verdict: str | None, words: str, code: int
) -> None:
    monkeypatch.setattr("aip.cli.canary.POLL_EVERY_S", 0.0)
    counted = {"new": {"turns": 40, "failures": 3}, "before": {"turns": 900, "failures": 1}}
    watched = {"state": "watched", "until_s": 2e9, "verdict": None, **counted}
    ended = {"state": end, "until_s": None, "verdict": verdict, "new": None, "before": None}

    def run(*more: str) -> Any:
        typed.double.trials = [watched, watched, watched, ended]
        return typed("upgrade", "agents:Guestbook", "--watch", "10m", *more, share=10)

    shown = run()
    assert shown.exit_code == code
    assert "guestbook: canary until" in shown.stderr
    assert words in shown.stderr
    assert typed.double.acts[0][4:] == (("watch_s", 600.0),)
    assert json.loads(run("-o", "json").stdout)[0]["trial"]["state"] == end
    assert run("--detach").exit_code == 0
    assert len(typed.double.trials) == 4, "nobody waited"


def test_a_missing_folder_or_type_is_an_error(typed: Any) -> None:
    assert typed("upgrade", "nowhere").exit_code == 2
    typed.double.error = NotFound("no agent 'ghost' is deployed")
    assert typed("upgrade", "agents:Ghost").exit_code == 2
