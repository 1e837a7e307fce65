"""Name resolution: finds the deployed type that a name such as `greeter/ada` means.

These meanings of a name are tried in order, and the newest matching version is used:

    name                     meaning
    greeter                  a class that has no configuration, or that runs in a sandbox
    greeter                  a class that a plan has configured
    greeter                  the name that a plan gives an agent, of any class
    greeter.1a2b3c4d         one configuration of a class
    greeter.1a2b3c4d@5e6f…   one version of that configuration
    memory                   AIP's own agent of that name, deployed or not (`aip.base.ids.WELL_KNOWN`)

A plan may have several agents of the matching class. The name then means the agent that has exactly this name in the plan.
Without such an agent, the name is ambiguous.

The functions here are pure. Their parameter `types` is the registry's list of deployed types, oldest first
(`deployed_types.py`).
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
    """Return the address with its fully qualified type. All projects are searched, the default project first."""
    name, slash, key = address.partition("/")
    projects = dict.fromkeys(["", *(project_of(entry["type"]) for entry in reversed(types))])
    for project in projects:
        with contextlib.suppress(NotFound):
            return f"{resolve_type(name, types, project)}{slash}{key}"
    raise unknown(name)


def resolve_type(name: str, types: Sequence[Type], project: str) -> str:
    """Resolve a name to its fully qualified type in a project. Raises `NotFound`, or `UsageError` if it is ambiguous."""
    matches = _with_name([entry for entry in types if project_of(entry["type"]) == project], name)
    if not matches:
        if name in WELL_KNOWN:
            return well_known(name, project)
        raise unknown(name)
    newest = [entry for entry in matches if _version(entry) == _version(matches[-1])]
    meant = [entry for entry in newest if base_type(entry["type"]) == name]
    meant = meant or [entry for entry in newest if name in _names(entry)]
    if not meant and len(newest) > 1:
        raise _ambiguous(name, newest)
    return str((meant or newest)[-1]["type"])


def resolve_offered(name: str, plan: str, types: Sequence[Type], project: str) -> str:
    """Resolve the agent of an offer like `resolve_type`, and only among the types of `plan` if that is set.

    Without `plan`, raise `UsageError` if the name means different types in different plans. Otherwise any plan could take
    over the sales of another by bringing a newer agent of that name.
    """
    by_plan: dict[str, list[Type]] = {}
    for entry in (entry for entry in types if project_of(entry["type"]) == project):
        for known, names in entry["plans"].items():
            by_plan.setdefault(known, []).append({**entry, "names": names})
    meant = {known: found[-1]["type"] for known, own in by_plan.items() if (found := _with_name(own, name))}
    if not plan and len(set(meant.values())) > 1:
        raise UsageError(
            f"ambiguous offer: agents named {name} come from the plans {', '.join(sorted(meant))}",
            hint=f"the seller chooses one plan: aip project offer PROJECT NAME {name}.CAPABILITY --plan {min(meant)}",
        )
    return resolve_type(name, by_plan.get(plan, ()) if plan else types, project)


def unknown(name: str) -> NotFound:
    return NotFound(f"no agent type {name!r} is deployed", hint="see `aip agents list`")


def _ambiguous(name: str, types: Sequence[Type]) -> UsageError:
    labels = (" or ".join([*_names(entry)[-1:], base_type(entry["type"])]) for entry in types[:SHOWN_MAX])
    choices = ", ".join(labels) + (", …" if len(types) > SHOWN_MAX else "")
    return UsageError(
        f"ambiguous name: {len(types)} agents are of the class {name}: {choices}",
        hint="call one by its own name",
    )


def _with_name(types: Sequence[Type], name: str) -> Sequence[Type]:
    plain = [entry for entry in types if plain_type(entry["type"]) == name]
    return (
        [entry for entry in types if entry["type"] == name]
        or [
            entry
            for entry in types
            if base_type(entry["type"]) == name or (entry in plain and entry.get("contained"))
        ]
        or plain
        or [entry for entry in types if name in _names(entry)]
    )


def _version(entry: Type) -> str:
    """Return the version: the part of a type's name after `@`.

    Two agents of a plan have the same version if they have the same code and isolation setting.
    """
    return str(entry["type"]).partition("@")[2]


def _names(entry: Type) -> Sequence[str]:
    """Return the names that plans give to agents of this type."""
    return entry.get("names") or ()
