"""Compares the business keys that two versions of a service or class declare (semantics E15)."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from aip.base.ids import TOOLS_ONCE_PER, capability_name, plain_type
from aip.migrations.plans import stored_plan
from aip.orchestration.parse.agents import TOOL_SERVER
from aip.runtime.ports import KeyName
from aip.runtime.terms import OF_FUNCTIONS

from .run_spec import RunSpec

Declared = dict[str, set[str]]  # The names and arguments of the keys, by capability or tool server.


def freed_keys(old: RunSpec, new: RunSpec, *, is_automatic: bool = False) -> list[str]:
    """Return the business keys of the service `old` whose values could act again under `new`."""
    return freed_between(_of_plan(old), _of_plan(new), is_automatic=is_automatic)


def freed_between(before: Declared, after: Declared, *, is_automatic: bool = False) -> list[str]:
    """Return the keys of `before` whose values could act again under `after`.

    A person gives a key up by a new name without a key. A change that `is_automatic` may not, since nobody has chosen it.
    """
    old_keys, new_keys = (set().union(*keys.values()) for keys in (before, after))
    may_be_renamed = new_keys - old_keys or (is_automatic and after.keys() - before.keys())
    at_risk = [keys for owner, keys in before.items() if owner in after or may_be_renamed]
    return sorted(set().union(*at_risk) - new_keys)


def keys_of_type(kind: str, manifest: Mapping[str, Any], agent: str = "") -> Declared:
    keys: Declared = {}
    for name, declared in manifest["capabilities"].items():
        key = declared.get("once_as") or f"{plain_type(kind)}.{name}"
        by = ", ".join(declared.get("once_per", ()))
        keys[f"{agent}.{name}"] = {f"{key} by {by}"} if by else set()
    return keys


def keys_of_class(kind: str, manifest: Mapping[str, Any], plan: str = "") -> Iterator[KeyName]:
    """Yield the key of each capability of a class. Its name is empty if the capability has none."""
    for name, declared in manifest["capabilities"].items():
        by = tuple(declared.get("once_per", ()))
        key = declared.get("once_as") or f"{plain_type(kind)}.{name}"
        yield KeyName(key if by else "", plain_type(kind), "", plan, name, by)


def keys_of_plan(spec: RunSpec) -> Iterator[KeyName]:
    """Yield the keys of a plan's capabilities, as `keys_of_class` does, and those that it declares for tools."""
    agents = stored_plan(spec.plan_source, spec.plan_file).agents
    for agent, manifest in spec.manifests().items():
        kind, entry = plain_type(spec.types[agent]), agents.get(agent)
        yield from keys_of_class(kind, manifest, spec.plan)
        if entry is not None and entry.use == TOOL_SERVER:
            server = entry.config["name"]
            for tool, by in entry.config.get("once_per", {}).items():
                yield KeyName(f"{server}.{tool}", kind, server, spec.plan, tool, tuple(by))
        elif entry is not None:
            for tool, by in entry.config.get(TOOLS_ONCE_PER, {}).items():
                name = capability_name(tool)
                yield KeyName(OF_FUNCTIONS + name, kind, "", spec.plan, name, tuple(by))


def _of_plan(spec: RunSpec) -> Declared:
    keys: Declared = {}
    for agent, manifest in spec.manifests().items():
        keys |= keys_of_type(spec.types[agent], manifest, agent)
    for entry in stored_plan(spec.plan_source, spec.plan_file).agents.values():
        if entry.use == TOOL_SERVER:
            server, tools = entry.config["name"], entry.config.get("once_per", {})
            keys[server] = {f"{server}.{tool} by {', '.join(by)}" for tool, by in tools.items()}
    return keys
