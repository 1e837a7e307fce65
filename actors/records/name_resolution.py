"""Name resolution: finds the deployed type that a name such as `greeter/ada` means.

Names are tried in this order, and the newest version is used:

    greeter                  the class, without configuration or in a sandbox
    greeter                  the class, as a plan configured it
    greeter                  the name that a plan gives an agent, of any class
    greeter.1a2b3c4d         one configuration of a class
    greeter.1a2b3c4d@5e6f…   one version of it
    memory                   AIP's own agent of that name, deployed or not (`aip.base.ids.WELL_KNOWN`)

If one plan has several agents of the class, the agent that the plan calls so is used; otherwise the name is ambiguous. The
functions are pure: `types` is the registry's list, oldest first (`deployed_types.py`).
"""

from __future__ import annotations

import contextlib
from collections.abc import Mapping, Sequence
from typing import Any

from aip.base.ids import WELL_KNOWN, base_type, plain_type, project_of, well_known
from aip.errors import NotFound, UsageError

SHOWN_MAX = 5

Type = Mapping[str, Any]


def resolve(address: str, types: Sequence[Type]) -> str:
    """The address with its whole type. Types of all projects are searched, those of the home's own project first."""
    name, slash, key = address.partition("/")
    projects = dict.fromkeys(["", *(project_of(one["type"]) for one in reversed(types))])
    for project in projects:
        with contextlib.suppress(NotFound):
            return f"{resolve_type(name, types, project)}{slash}{key}"
    raise unknown(name)


def resolve_type(name: str, types: Sequence[Type], project: str) -> str:
    """The whole type in a project. Raises `NotFound`, and `UsageError` for an ambiguous name."""
    found = _with_name([one for one in types if project_of(one["type"]) == project], name)
    if not found:
        if name in WELL_KNOWN:
            return well_known(name, project)
        raise unknown(name)
    newest = [one for one in found if _version(one) == _version(found[-1])]
    meant = [one for one in newest if base_type(one["type"]) == name]
    meant = meant or [one for one in newest if name in _names(one)]
    if not meant and len(newest) > 1:
        shown = (" or ".join([*_names(one)[-1:], base_type(one["type"])]) for one in newest[:SHOWN_MAX])
        some = ", ".join(shown) + (", …" if len(newest) > SHOWN_MAX else "")
        raise UsageError(
            f"{len(newest)} agents are of the class {name}: {some}", hint="call one by its own name"
        )
    return str((meant or newest)[-1]["type"])


def unknown(name: str) -> NotFound:
    return NotFound(f"no agent type {name!r} is deployed", hint="see `aip agents list`")


def _with_name(types: Sequence[Type], name: str) -> Sequence[Type]:
    plain = [one for one in types if plain_type(one["type"]) == name]
    return (
        [one for one in types if one["type"] == name]
        or [one for one in types if base_type(one["type"]) == name or (one in plain and one.get("contained"))]
        or plain
        or [one for one in types if name in _names(one)]
    )


def _version(one: Type) -> str:
    """The pool, which all agents of a plan share that have the same code and isolation."""
    return str(one["type"]).partition("@")[2]


def _names(one: Type) -> Sequence[str]:
    """The names that plans give agents of this type."""
    return one.get("names") or ()
