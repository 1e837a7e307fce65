"""The released commands, routes, keys, codes and metrics are there today. New ones are allowed."""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import surface
from click.testing import CliRunner

from aip.cli.main import aip

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
RELEASED: dict[str, Any] = json.loads((HERE / "surface.json").read_text(encoding="utf-8"))


def typed(home: Path, *words: str) -> str:
    done = CliRunner().invoke(aip, list(words), env={"AIP_HOME": str(home)})
    assert done.exit_code == 0, done.output
    return done.stdout


def test_every_command_has_its_options_and_arguments() -> None:
    commands = surface.commands()
    lost = []
    for path, then in RELEASED["commands"].items():
        now = commands.get(path)
        if now is None:
            lost.append(path)
            continue
        lost += [f"{path} {option}" for option in then["options"] if option not in now["options"]]
        for option, choices in then["choices"].items():
            lost += [
                f"{path} {option} {one}" for one in set(choices) - set(now["choices"].get(option, choices))
            ]
        kept = [  # A required argument may become optional.
            [name, is_required or was_required, count]
            for (name, is_required, count), (_, was_required, _) in zip(
                now["arguments"], then["arguments"], strict=False
            )
        ]
        if kept != then["arguments"]:
            lost.append(f"{path}: {then['arguments']}")
    assert lost == []


def test_every_command_prints_its_help(tmp_path: Path) -> None:
    for path in RELEASED["commands"]:
        shown = typed(tmp_path, *path.split()[1:], "--help")
        assert shown.startswith(f"Usage: {path} "), path


def test_every_route_of_the_gateway_is_served() -> None:
    assert sorted(set(RELEASED["routes"]) - set(surface.routes())) == []


def test_every_key_of_a_plan_is_known(tmp_path: Path) -> None:
    assert sorted(set(RELEASED["plan_keys"]) - set(surface.plan_keys())) == []
    shutil.copy(HERE / "plan.yaml", tmp_path / "plan.yaml")
    assert typed(tmp_path, "plan", "graph", str(tmp_path / "plan.yaml")).startswith("review: 8 tasks")


def test_every_error_has_its_code_its_retry_and_its_exit_code() -> None:
    errors = surface.errors()
    assert {code: errors.get(code) for code in RELEASED["errors"]} == RELEASED["errors"]


def test_every_setting_is_taken(tmp_path: Path) -> None:
    shutil.copy(HERE / "settings.yaml", tmp_path / "aip.yaml")
    typed(tmp_path, "settings", "check")
    assert sorted(set(RELEASED["settings"]) - set(surface.settings())) == []


def test_metrics_and_audit_entries_keep_their_names() -> None:
    sources = [
        path.read_text(encoding="utf-8") for part in ("aip", "actors") for path in (ROOT / part).rglob("*.py")
    ]
    said = "".join(sources)
    names = {*RELEASED["metrics"], *RELEASED["audit_kinds"]} - surface.NO_METRICS
    names.remove("run.agents_forgotten")  # The end of a service no longer deletes its agents.
    assert [name for name in sorted(names) if f'"{name}"' not in said] == []
