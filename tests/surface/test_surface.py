"""What programs, plans and people used at the released commits is there today. New names, options and codes are allowed.

`SURFACES` holds the surfaces of these commits, `surface.py` says how they were read.
"""

from __future__ import annotations

import json
import shutil
from pathlib import Path
from typing import Any

import pytest
import surface
from click.testing import CliRunner

from aip.cli.main import aip

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
CALLED_BY_MESSAGES = ("aip.memory", "aip.offers")
SURFACES: dict[str, dict[str, Any]] = {
    commit: json.loads((HERE / name).read_text(encoding="utf-8"))
    for commit, name in {
        "e701232": "surface.json",
        "3b230011": "surface-3b230011.json",
        "b1c29a8d": "surface-b1c29a8d.json",
        "84fc0344": "surface-84fc0344.json",
        "c647e968": "surface-c647e968.json",
    }.items()
}


@pytest.fixture(params=SURFACES)
def stored(request: pytest.FixtureRequest) -> dict[str, Any]:
    return SURFACES[request.param]


def typed(home: Path, *words: str) -> str:
    done = CliRunner().invoke(aip, list(words), env={"AIP_HOME": str(home)})
    assert done.exit_code == 0, done.output
    return done.stdout


def lost_parameters(then: list[list[Any]], now: list[list[Any]]) -> list[str]:
    """Parameters that a call of then can no longer give, and new ones that it does not give."""
    known = {name: (kind, optional) for name, kind, optional in now}
    lost = [name for name, kind, _ in then if name not in known and not kind.startswith("VAR_")]
    lost += [name for name, kind, optional in then if optional and name in known and not known[name][1]]
    lost += [
        name for name, (_, optional) in known.items() if not optional and name not in {one[0] for one in then}
    ]
    by_place = [name for name, kind, _ in then if kind.startswith("POSITIONAL")]
    places = [name for name, kind, _ in now if kind.startswith("POSITIONAL")][: len(by_place)]
    return lost + [name for name, place in zip(by_place, places, strict=False) if name != place]


@pytest.fixture(scope="module")
def programs() -> dict[str, Any]:
    return surface.programs()


@pytest.mark.parametrize(
    ("commit", "module"), [(commit, module) for commit, one in SURFACES.items() for module in one["programs"]]
)
def test_public_names_take_what_they_took(commit: str, module: str, programs: dict[str, Any]) -> None:
    for name, then in SURFACES[commit]["programs"][module].items():
        now = programs[module][name]
        if isinstance(then, list):
            assert lost_parameters(then, now) == [], f"{module}.{name}"
            continue
        assert sorted(set(then) - set(now)) == [], f"{module}.{name}"
        for member, parameters in then.items():
            if parameters is not None and now[member] is not None:
                lost = lost_parameters(parameters, now[member])
                if module in CALLED_BY_MESSAGES:  # The platform gives `ctx`, not the caller.
                    lost = [one for one in lost if one != "ctx"]
                assert lost == [], f"{module}.{name}.{member}"


def test_every_command_has_its_options_and_arguments(stored: dict[str, Any]) -> None:
    commands = surface.commands()
    lost = []
    for path, then in stored["commands"].items():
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
    for path in sorted({path for one in SURFACES.values() for path in one["commands"]}):
        shown = typed(tmp_path, *path.split()[1:], "--help")
        assert shown.startswith(f"Usage: {path} "), path


def test_every_route_of_the_gateway_is_served(stored: dict[str, Any]) -> None:
    assert sorted(set(stored["routes"]) - set(surface.routes())) == []


def test_every_key_of_a_plan_is_known(stored: dict[str, Any], tmp_path: Path) -> None:
    assert sorted(set(stored["plan_keys"]) - set(surface.plan_keys())) == []
    shutil.copy(HERE / "plan.yaml", tmp_path / "plan.yaml")
    assert typed(tmp_path, "plan", "graph", str(tmp_path / "plan.yaml")).startswith("review: 8 tasks")


def test_every_error_has_its_code_its_retry_and_its_exit_code(stored: dict[str, Any]) -> None:
    errors = surface.errors()
    assert {code: errors.get(code) for code in stored["errors"]} == stored["errors"]


def test_every_setting_is_taken(tmp_path: Path) -> None:
    shutil.copy(HERE / "settings.yaml", tmp_path / "aip.yaml")
    typed(tmp_path, "settings", "check")
    then = {key for one in SURFACES.values() for key in one.get("settings", ())}
    assert sorted(then - set(surface.settings())) == []


def test_metrics_and_audit_entries_keep_their_names(stored: dict[str, Any]) -> None:
    sources = [
        path.read_text(encoding="utf-8") for part in ("aip", "actors") for path in (ROOT / part).rglob("*.py")
    ]
    said = "".join(sources)
    names = {*stored["metrics"], *stored["audit_kinds"]} - surface.NO_METRICS
    assert [name for name in sorted(names) if f'"{name}"' not in said] == []
