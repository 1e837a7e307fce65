"""Compares the business keys that two versions of a service declare (semantics E15)."""

from __future__ import annotations

from aip.base.ids import plain_type
from aip.orchestration.parse import parse
from aip.orchestration.parse.agents import TOOL_SERVER

from .run_spec import RunSpec


def freed_keys(old: RunSpec, new: RunSpec, *, is_automatic: bool = False) -> list[str]:
    """Return the business keys of `old` whose values could act again under `new`.

    A person gives a key up by a new name without a key. A change that `is_automatic` may not, since nobody has chosen it.
    """
    chosen = old if is_automatic else new
    if not parse(chosen.plan_source, chosen.plan_file).behaviours.keeps_business_keys:
        return []
    before, after = _declared(old), _declared(new)
    old_keys, new_keys = (set().union(*keys.values()) for keys in (before, after))
    may_be_renamed = new_keys - old_keys or (is_automatic and after.keys() - before.keys())
    at_risk = [keys for owner, keys in before.items() if owner in after or may_be_renamed]
    return sorted(set().union(*at_risk) - new_keys)


def _declared(spec: RunSpec) -> dict[str, set[str]]:
    """Return the names and arguments of the business keys that each capability and tool server of the plan declares."""
    keys: dict[str, set[str]] = {}
    for agent, manifest in spec.manifests().items():
        for name, declared in manifest["capabilities"].items():
            key = declared.get("once_as") or f"{plain_type(spec.types[agent])}.{name}"
            by = ", ".join(declared.get("once_per", ()))
            keys[f"{agent}.{name}"] = {f"{key} by {by}"} if by else set()
    for entry in parse(spec.plan_source, spec.plan_file).agents.values():
        if entry.use == TOOL_SERVER:
            server, tools = entry.config["name"], entry.config.get("once_per", {})
            keys[server] = {f"{server}.{tool} by {', '.join(by)}" for tool, by in tools.items()}
    return keys
