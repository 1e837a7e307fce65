"""Each released name of the public API is there, with its members, keys, parameters and defaults."""

from __future__ import annotations

import importlib
import json
from enum import EnumType
from pathlib import Path
from typing import Any

import pytest
from exported import call_of, shape_of

import aip.client
import aip.testing

HERE = Path(__file__).parent
CHANGED_DEFAULTS = ["aip:Approval(exclude_requester)"]  # Each has its step in the changelog.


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


def changes_of_call(then: dict[str, Any], now: dict[str, Any]) -> list[str]:
    if [kind for _, kind, _ in now["parameters"]] == ["VAR_POSITIONAL", "VAR_KEYWORD"]:
        return []  # A method that only refuses, such as `RemotePlatform.erase`, takes every call.
    defaults = [name for name, value in then["defaults"].items() if now["defaults"].get(name, ...) != value]
    return sorted({*lost_parameters(then["parameters"], now["parameters"]), *defaults})


def breaks() -> list[str]:
    found = []
    for path, then in json.loads((HERE / "exported.json").read_text(encoding="utf-8")).items():
        module, _, name = path.partition(":")
        try:
            value = getattr(importlib.import_module(module), name)
        except ImportError, AttributeError:
            found.append(path)
            continue
        now = shape_of(value)
        for member, call in then.items():
            if member == "()" and isinstance(value, EnumType):
                continue  # Its call is Python's own, whose signature changes between versions.
            if member not in now and not hasattr(value, member):
                found.append(f"{path}.{member}")
            elif call and callable(function := getattr(value, member, value)):
                found += [
                    f"{path}.{member}({one})".replace(".()", "")
                    for one in changes_of_call(call, now.get(member) or call_of(function))
                ]
    return found


def test_each_public_name_takes_what_it_took() -> None:
    assert breaks() == CHANGED_DEFAULTS


def test_a_deleted_name_or_method_and_a_changed_default_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(aip.testing, "configured")
    monkeypatch.delattr(aip.Context, "tell")
    monkeypatch.setitem(aip.connect.__kwdefaults__, "start", True)
    monkeypatch.setattr(aip.client.RemotePlatform, "__init__", lambda self, other: None)
    assert set(breaks()) >= {
        "aip.testing:configured",
        "aip:Context.tell",
        "aip:connect(start)",
        "aip.client:RemotePlatform(other)",
    }
