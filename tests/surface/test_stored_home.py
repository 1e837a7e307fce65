"""What a home of commit e701232 holds is read, and printed with the same fields."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from stored_home import HERE, WAITS, unpack

from aip.cli.main import aip

PRINTED: dict[str, tuple[int, Any]] = json.loads((HERE / "home.json").read_text(encoding="utf-8"))


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return unpack(tmp_path_factory.mktemp("home"))


def lost(then: Any, now: Any, place: str = "") -> list[str]:
    """Where `now` lacks a field of `then`, or has another value there; further fields are allowed."""
    if isinstance(then, dict) and isinstance(now, dict):
        return [
            problem
            for key, value in then.items()
            for problem in (lost(value, now[key], f"{place}.{key}") if key in now else [f"{place}.{key}"])
        ]
    if isinstance(then, list) and isinstance(now, list) and len(then) == len(now):
        return [
            problem
            for number, (one, other) in enumerate(zip(then, now, strict=True))
            for problem in lost(one, other, f"{place}[{number}]")
        ]
    return [] if then == now else [f"{place}: {then!r} became {now!r}"[:500]]


@pytest.mark.parametrize("command", PRINTED)
def test_a_stored_home_prints_the_same_fields(command: str, home: Path) -> None:
    done = CliRunner().invoke(aip, [*command.split(), "-o", "json"], env={"AIP_HOME": str(home)})
    exit_code, then = PRINTED[command]
    assert done.exit_code == exit_code, done.output
    lines = isinstance(then, list) and not done.stdout.startswith("[")
    now = [json.loads(line) for line in done.stdout.splitlines()] if lines else json.loads(done.stdout)
    if command == "settings show":  # Later versions have more settings.
        then, now = ({row["setting"]: row for row in rows} for rows in (then, now))
        # This trigger could not fire then. It stays silent now that it can, unless aip.yaml asks for it.
        then["kill.triggers.lost_quorum.enabled"]["value"] = False
    assert lost(then, now) == []


def test_a_stored_run_tells_what_it_waits_for(home: Path) -> None:
    done = CliRunner().invoke(aip, ["run", "show", WAITS], env={"AIP_HOME": str(home)})
    assert f"aip approve {WAITS}/approve" in done.stdout
