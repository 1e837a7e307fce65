"""Updates a service: its run continues with a new plan and new code (semantics R14).

    step                                                          result
    1  The cells of the new version start.                        The old version still serves, so a failure changes nothing.
    2  The run's specification is replaced in one write.          If the run's process restarts, it loads the new version.
    3  The checkpoint shard journals each agent type's successor. Each agent finishes its turn, then moves over with its state.
    4  The run journals the new plan, and uses it for new calls.  The run's process and the calls in flight continue.
    5  The service's public agent names are declared again.       The cells of the old version end when they are empty.

The orchestrator drives these steps. If it crashes after step 2, the run's process completes steps 3 and 4. The next start of
the run completes step 5.

An update matches old and new agents by their names in the plan. An agent's class or configuration may change.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import msgspec

from aip.base.ids import WORKSPACE, base_type, is_well_known
from aip.runtime.state.version_routing import role
from aip.storage.settings import Home

from ..records.pool import service_pool_name
from ..records.run_spec import RunSpec, address_of, renamed

# The number of older versions per agent that a run's specification lists. The checkpoint shard normally knows all versions. The
# list lets the shard catch up if it missed an update.
VERSIONS_KEPT = 3


def updated(known: RunSpec, new: RunSpec) -> RunSpec:
    """Return a service's next specification, from its current one (`known`) and the submitted update (`new`)."""
    earlier = dict(known.earlier)
    # Skip models: a model has no state, and its successor would have to wait for the old one's longest answer.
    stateful = {name: kind for name, kind in known.types.items() if not name.startswith("models.")}
    for name, last in stateful.items():
        older = dict.fromkeys((last, *earlier.get(name, known.predecessors.get(last, ()))))
        earlier[name] = [kind for kind in older if kind != new.types.get(name)][:VERSIONS_KEPT]
    # Agents that were spawned at run time have no name in the plan, so they are matched by type. If the new plan still uses
    # their type, they keep it. Otherwise they move to the type that replaces it.
    successors = {old: new.types[name] for name, old in reversed(stateful.items()) if name in new.types}
    predecessors: dict[str, list[str]] = {}
    for old, kind in successors.items():
        if old not in new.types.values():
            predecessors.setdefault(kind, []).append(old)
    usd_micro = new.demand.usd_micro
    if usd_micro is not None:  # A person may have raised the budget.
        usd_micro = max(usd_micro, known.demand.usd_micro or 0)
    return msgspec.structs.replace(
        new,
        run=known.run,
        pools=[renamed(use, new.run, known.run) for use in new.pools],
        submitted_by=known.submitted_by,
        submitted_at=known.submitted_at,
        idempotency_key=known.idempotency_key,
        demand=msgspec.structs.replace(new.demand, usd_micro=usd_micro),
        predecessors=predecessors,
        earlier={name: older for name, older in earlier.items() if older},
        updated_by=new.submitted_by,
        # Keep the last rollback's record, since its message retries and its notification may still be pending.
        rollback=known.rollback,
        changed_s=known.changed_s,
    )


def successions(spec: RunSpec, has_ended: bool = False) -> Iterator[tuple[str, list[str]]]:
    """Yield the address prefix of each of the run's agents, with the prefixes of the older versions whose state it inherits.

    Until it has ended, a service also inherits from its earlier runs. See `aip/runtime/state/version_routing.py`.
    """
    stateful = {
        name: kind for name, kind in spec.types.items() if spec.serves and not name.startswith("models.")
    }
    pools = [service_pool_name(spec.project, spec.plan)] if spec.serves and not has_ended else []
    for name, kind in stateful.items():
        older = [
            f"{old}/{spec.run}.{name}" for old in spec.earlier.get(name, spec.predecessors.get(kind, ()))
        ]
        yield f"{kind}/{spec.run}.{name}", [*older, *(role(pool, name) for pool in pools)]
    # Agents that were spawned at run time have no name in the plan, so their role is their type.
    models = {kind for name, kind in spec.types.items() if name not in stateful}
    deployed = (kind for use in spec.pools for kind in use.spec.types if kind not in models)
    for kind in dict.fromkeys((*spec.predecessors, *stateful.values(), *deployed)):
        older = [f"{old}/{spec.run}" for old in spec.predecessors.get(kind, ())]
        yield f"{kind}/{spec.run}", [*older, *(role(pool, f"type={base_type(kind)}") for pool in pools)]


def older_types(spec: RunSpec) -> dict[str, list[str]]:
    """Map each agent type of a service to the older versions of that type.

    The cells of an older version may forward messages to the current version.
    """
    by_type = {kind: list(older) for kind, older in spec.predecessors.items()}
    for name, kind in spec.types.items():
        if older := spec.earlier.get(name):
            by_type[kind] = list(dict.fromkeys([*by_type.get(kind, ()), *older]))
    return by_type


def keyed_successions(known: RunSpec, fresh: RunSpec) -> dict[str, list[str]]:
    """Map each new agent type in `fresh` to the type in `known` that it replaces, for agents that have a `key` in the plan.

    Such an agent has a fixed address that belongs to no run.
    """
    by_type = {}
    for name in keyed_agents(fresh):
        old = known.types.get(name)
        if name in keyed_agents(known) and old and old not in fresh.types.values() and not is_well_known(old):
            by_type[fresh.types[name]] = [old]
    return by_type


def keyed_agents(spec: RunSpec) -> list[str]:
    """Return the names of a service's agents that have a `key` in the plan."""
    others = {*spec.serves, *spec.folders(), WORKSPACE}
    return [name for name in spec.types if name not in others and not name.startswith(("models.", "tools."))]


def edited_tool_servers(home: Home, known: RunSpec, fresh: RunSpec) -> Iterator[str]:
    """Yield the addresses of tool servers whose command refers to a file that differs between `known` and `fresh`.

    Such an edit does not change a server's agent type, so the update would not otherwise restart the server.
    """
    before, now = (
        {k: c for use in spec.pools for k, c in use.spec.configs.items()} for spec in (known, fresh)
    )
    for name, kind in fresh.types.items():
        if name.startswith("tools.") and "packed" in now.get(kind, ()) and kind in before:
            old, new = (home.code / configs[kind].get("packed", "") for configs in (before, now))
            if any(_content(old / word) != _content(new / word) for word in now[kind]["command"]):
                yield address_of(kind, fresh.run, name, 0)


def _content(file: Path) -> bytes | None:
    try:
        return file.read_bytes() if file.is_file() else None
    except OSError, ValueError:  # Most words of a command are not paths.
        return None
