"""Lists the business keys that a plan or a class declares (semantics E15)."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator

from aip.base.ids import TOOLS_ONCE_PER, capability_name, plain_type
from aip.migrations.plans import stored_plan
from aip.orchestration.parse.agents import TOOL_SERVER
from aip.runtime.ports import KeyName, PlanKeys
from aip.runtime.terms import OF_FUNCTIONS

from .run_spec import RunSpec


def keys_of_plan(spec: RunSpec) -> Iterator[KeyName]:
    """Yield the key of each capability, whose name is empty if it has none, and the keys that the plan gives to tools."""
    agents = stored_plan(spec.plan_source, spec.plan_file).agents
    for agent, manifest in spec.manifests().items():
        kind, entry = plain_type(spec.types[agent]), agents.get(agent)
        for name, declared in manifest["capabilities"].items():
            by = tuple(declared.get("once_per", ()))
            key = declared.get("once_as") or f"{kind}.{name}"
            yield KeyName(key if by else "", kind, "", spec.plan, name, by)
        if entry is not None and entry.use == TOOL_SERVER:
            server = entry.config["name"]
            for tool, by in entry.config.get("once_per", {}).items():
                yield KeyName(f"{server}.{tool}", kind, server, spec.plan, tool, tuple(by))
        elif entry is not None:
            for tool, by in entry.config.get(TOOLS_ONCE_PER, {}).items():
                name = capability_name(tool)
                yield KeyName(OF_FUNCTIONS + name, kind, "", spec.plan, name, tuple(by))


def plan_keys(spec: RunSpec, application: str) -> PlanKeys:
    """`application` is the release of the application that embeds the platform, whose code all runs get."""
    release = hashlib.sha256((application or spec.bundle).encode() + spec.plan_source).hexdigest()[:16]
    return PlanKeys(release, tuple(key for key in keys_of_plan(spec) if key.name))


def freed_keys(new: RunSpec, old: RunSpec) -> list[str]:
    """Return the keys of the version `new` whose work the version `old` may do without them.

    This compares code with code, since the store cannot know what a canary or a failing update is about to store.
    """
    later, earlier = list(keys_of_plan(new)), list(keys_of_plan(old))
    kept, places = {(key.name, key.by) for key in earlier}, {(key.kind, key.capability) for key in earlier}
    may_be_renamed = places - {(key.kind, key.capability) for key in later}
    return sorted(
        {
            f"{key.name} by {', '.join(key.by)}"
            for key in later
            if key.name
            and (key.name, key.by) not in kept
            and (key.server or may_be_renamed or (key.kind, key.capability) in places)
        }
    )
