"""Describes the running services for the resolver of addresses (`aip/runtime/addresses.py`)."""

from __future__ import annotations

from collections.abc import Sequence

from msgspec.structs import replace

from aip.base.ids import served_parts
from aip.migrations.agent_keys import former_addresses
from aip.migrations.stored_code import has_v1_code
from aip.orchestration.machine.run_lifecycle import BY_KILL_ORDER, ENDED
from aip.orchestration.stored_runs import last_view
from aip.runtime.addresses import Service
from aip.storage.settings import Home

from .old_releases import OldRelease
from .old_work import in_force
from .pool import service_pool_name
from .run_spec import Addresses, RunSpec


def service_of(spec: RunSpec) -> Service:
    types = {name: spec.types[name] for name in spec.serves}
    keyed = [name for name, kind in spec.types.items() if name not in types and kind in types.values()]
    addresses: tuple[str, ...] = ()
    if keyed:
        from aip.migrations.plans import stored_plan  # Imported late: the import is slow and rarely needed.

        plan = stored_plan(spec.plan_source, spec.plan_file)
        own = map(Addresses(spec, plan).of, keyed)
        addresses = tuple(address for agent in own for address in (agent, *former_addresses(agent)))
    pool = service_pool_name(spec.project, spec.plan)
    service = Service(
        spec.plan,
        types,
        spec.run,
        pool,
        addresses,
        limits=spec.message_limits,
        awaits_update=has_v1_code(spec),
    )
    return with_old_work(service, in_force(spec))


def with_old_work(service: Service, releases: Sequence[OldRelease]) -> Service:
    old_work: dict[str, dict[str, str]] = {}
    unlike: dict[str, tuple[str, ...]] = {}
    for old in releases:
        others = tuple(kind for kind, is_alike in old.later.items() if not is_alike)
        unlike |= {kind: others for pool in old.pools for kind in pool.types}
        for message, key in ((message, key) for message, keys in old.work.items() for key in keys):
            old_work.setdefault(key, {}).setdefault(message, old.types[served_parts(f"/{key}")[1]])
    return replace(service, old_work=old_work, unlike=unlike)


def rests_paused(home: Home, run: str) -> bool:
    """Return whether the run has left its process while a person had paused it."""
    try:
        view = last_view(home, run)
    except ValueError:  # A power cut can tear the view, which is not synced.
        return False
    return (
        view is not None
        and view["state"] == "paused"
        and view.get("moved_by") not in (BY_KILL_ORDER, "budget")
    )


def rests_ended(home: Home, run: str) -> bool:
    """Return whether the run had ended when it last left its process."""
    try:
        return (view := last_view(home, run)) is not None and view["state"] in ENDED
    except ValueError:
        return False  # The view is torn.
