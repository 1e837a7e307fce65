"""Preserves the state of long-lived built-in agents, such as an `LLMAgent` with a `key`, when AIP is updated.

The type name of such an agent contains the digest of AIP's code. Updating AIP therefore creates a new type without any state.
`aip upgrade` does not help, since it handles only users' classes.

Instead, the state is carried over when a plan first uses the new type. The new type is then registered as the successor of all
older types with the same settings. A user's class may need a migration, so its new version only gets a warning.

A type name also changes when `aip plan upgrade` moves a plan. If nothing else differs, the state is carried over in the same
way, also for a user's class.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import TYPE_CHECKING

import msgspec

from aip.actors.records.pool import PoolSpec
from aip.actors.records.run_spec import RunSpec

from ...base.ids import OWN_CODE, base_type, is_well_known, plain_type, project_of, project_of_pool, type_of
from ...migrations.moved_pools import as_moved

if TYPE_CHECKING:
    from ..connection import Connection


def continue_own_agents(platform: Connection, spec: RunSpec) -> None:
    """Let the built-in agents in `spec` that have a `key` inherit the state that they had under earlier versions of AIP.

    Any agent with a `key` inherits the state that it had before `aip plan upgrade`.
    """
    own = dict(_keyed(spec, are_own=True))
    keyed = own | dict(_keyed(spec, are_own=False))
    if not keyed:
        return
    standing = platform.get(platform.shard.standing())
    pools = platform.get(platform.orchestrator.declared())
    for kind, pool in keyed.items():
        older = [
            other
            for declared in reversed(pools)
            if (kind in own and _settings(declared) == _settings(pool))
            or (kind not in standing and _has_moved(kind, declared, pool))
            for other, entry in declared.types.items()
            if other != kind and base_type(other) == base_type(kind) and entry == pool.types[kind]
        ]
        if not older or base_type(kind) not in map(base_type, standing):
            continue
        in_charge, _ = platform.get(platform.shard.versions(successor=kind, older=older, share=100))
        if set(in_charge.values()) != {kind}:
            platform.get(platform.orchestrator.declare_pool(pool, {}, {kind: older}))
            platform.get(platform.shard.succeed(successor=kind, predecessors=older, by=spec.submitted_by))


def fresh_start_warnings(platform: Connection, spec: RunSpec) -> list[str]:
    """Return a warning for each agent with a `key` whose edited code is about to start without its state and effect records."""
    kinds = dict(_keyed(spec, are_own=False))
    standing, warnings = platform.get(platform.shard.standing()) if kinds else (), []
    for kind in (kind for kind in kinds if kind not in standing):
        versions = (other for other in standing if base_type(other) == base_type(kind))
        older = [other for other in versions if project_of(other) == project_of(kind)]
        upgrades = platform.get(platform.shard.upgrades()) if older else {}
        if any(other not in upgrades for other in older) and not any(
            _has_moved(kind, declared, kinds[kind])
            for declared in platform.get(platform.orchestrator.declared())
        ):
            warnings.append(
                f"the code of {plain_type(kind)} has changed, so its agents with a `key` start without their state, and "
                "may repeat effects under keys that they have used; run `aip upgrade` first to keep both"
            )
    return warnings


def _keyed(spec: RunSpec, *, are_own: bool) -> Iterator[tuple[str, PoolSpec]]:
    """Yield the type and pool of each agent that has a `key`: the built-in ones, or those of users.

    These agents are recognized by their absence from a pool's `warm` list, which names the agents that start with the run.
    """
    named = {kind for name, kind in spec.types.items() if not name.startswith(("models.", "tools."))}
    for use in spec.pools:
        for kind, entry in use.spec.types.items():
            is_own = (
                entry.startswith(OWN_CODE) and not use.spec.is_sandboxed and not is_well_known(f"{kind}/any")
            )
            if is_own == are_own and kind in named and kind not in map(type_of, use.warm):
                yield kind, use.spec
    for inner in spec.plans.values():
        yield from _keyed(inner, are_own=are_own)


def _has_moved(kind: str, before: PoolSpec, pool: PoolSpec) -> bool:
    """Return whether the pool `before` had the type `kind` of `pool` before `aip plan upgrade`, and is otherwise equal."""
    # The configuration of a sandboxed type names its code.
    former = f"{kind.partition('@')[0]}@{before.pool}"
    return (
        (before.types.get(former), before.configs.get(former)) == (pool.types[kind], pool.configs.get(kind))
        and (moved := as_moved(before, pool)) is not None
        and _settings(moved) == _settings(pool)
    )


def _settings(pool: PoolSpec) -> PoolSpec:
    """Return a pool's settings, without its code and its types."""
    project = project_of_pool(pool.pool)
    return msgspec.structs.replace(pool, pool=project, types={}, configs={}, names={}, outside=frozenset())
