"""Each name that a release exported is there, with its members, keys, parameters and defaults."""

from __future__ import annotations

import importlib
import json
from enum import EnumType
from pathlib import Path
from typing import Any

import pytest
from exported import call_of, shape_of
from test_surface import CALLED_BY_MESSAGES, SURFACES, lost_parameters

import aip.client
import aip.testing

HERE = Path(__file__).parent


def changes_of_call(then: dict[str, Any], now: dict[str, Any], function: Any) -> list[str]:
    today = getattr(function.__init__ if isinstance(function, type) else function, "former_keywords", {})
    then = {
        "parameters": [[today.get(name, name), *rest] for name, *rest in then["parameters"]],
        "defaults": {today.get(name, name): value for name, value in then["defaults"].items()},
    }
    defaults = [name for name, value in then["defaults"].items() if now["defaults"].get(name, ...) != value]
    return sorted({*lost_parameters(then["parameters"], now["parameters"]), *defaults})


def breaks(commit: str) -> list[str]:
    found = []
    for path, then in json.loads((HERE / f"exported-{commit}.json").read_text(encoding="utf-8")).items():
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
                    for one in changes_of_call(call, now.get(member) or call_of(function), function)
                    if one != "ctx" or module not in CALLED_BY_MESSAGES
                ]
    return found


@pytest.mark.parametrize("commit", SURFACES)
def test_all_that_a_release_exported_takes_what_it_took(commit: str) -> None:
    # The file has the differences that remain, under their reasons. It may only shrink.
    known = json.loads((HERE / "known-breaks.json").read_bytes()).values()
    assert sorted(breaks(commit)) == sorted(name for one in known for name in one.get(commit, ()))


def test_former_members_and_keywords_do_what_todays_do() -> None:
    from aip.models import RateLimited, Rejected
    from aip.orchestration.planner import Offer, Offers, answer_schema

    assert (RateLimited.tried_again, Rejected("no").tried_again) == (True, False)
    offer = Offer("clerk", "a:B", capability="pay", doc="Pay.\nAt once.", takes={}, gives={})
    offers = Offers(offers=[offer])
    assert (offers.of("pay"), offer.capability, offer.summary) == ([offer], "pay", "Pay.")
    assert answer_schema(offers=offers) == answer_schema(offers)
    with pytest.raises(TypeError, match="multiple values"):
        answer_schema(offers=offers, capabilities=offers)


def test_a_deleted_name_or_method_and_a_changed_default_are_found(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(aip.testing, "configured")
    monkeypatch.delattr(aip.Context, "tell")
    monkeypatch.setitem(aip.connect.__kwdefaults__, "start", True)
    monkeypatch.setattr(aip.client.RemotePlatform, "__init__", lambda self, other: None)
    assert set(breaks("b1c29a8d")) >= {
        "aip.testing:configured",
        "aip:Context.tell",
        "aip:connect(start)",
        "aip.client:RemotePlatform(other)",
    }
