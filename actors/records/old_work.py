"""Decides which agents of a service's old releases (`old_releases.py`) may finish work beside its present one. It does no I/O."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from aip.base.ids import plain_type

from .old_releases import OldRelease
from .run_spec import RunSpec


def hindrance(old: OldRelease, name: str, new: RunSpec) -> str:
    """Return why the agent `name` of the release `old` cannot finish work beside the release `new`, or ""."""
    if name not in old.types:
        return "its agent is reentrant, or is no agent that the service's callers address by a key"
    if name not in new.serves or plain_type(new.types[name]) != plain_type(old.types[name]):
        return "the update removes its agent, or gives it a class of another name"
    if new.types[name] == old.types[name]:
        return "the update does not change its agent's code"
    if new.manifests()[name].get("reentrant"):
        return "the update makes its agent reentrant"
    if added := _keys(new) - old.keys:
        return f"the old code would act without the new business key {min(added)}"
    return ""


def leaving(running: RunSpec, now: float) -> OldRelease:
    """Describe the running release of a service, with no work yet."""
    manifests = running.manifests()
    # A reentrant agent may wait for a call to itself, which the other release could not answer meanwhile.
    types = {name: running.types[name] for name in running.serves if not manifests[name].get("reentrant")}
    return OldRelease(running.bundle, now, types, [use.spec for use in running.pools], _keys(running))


def _keys(spec: RunSpec) -> frozenset[str]:
    from .declared_keys import keys_of_plan  # Imported late: the parser of plans is slow to import.

    return frozenset(f"{key.name} by {', '.join(key.by)}" for key in keys_of_plan(spec) if key.name)


def in_force(spec: RunSpec) -> list[OldRelease]:
    """Return a service's old releases, without the agents whose present code no update has compared with them."""
    return [
        old.only({name for name in old.types if spec.types.get(name) in old.later}, old.work)
        for old in spec.old_releases
    ]


def carried(releases: Iterable[OldRelease], known: RunSpec, fresh: RunSpec) -> tuple[OldRelease, ...]:
    """Return what remains of these releases after an update from `known` to `fresh`."""
    remaining = []
    for old in releases:
        # A release in between may have given the state another meaning, so a difference lasts.
        later = {
            fresh.types[name]: old.later.get(known.types[name], True)
            and old.state_shapes.get(name) == fresh.state_shapes.get(name, "")
            for name in old.types
            if not hindrance(old, name, fresh)
        }
        names = {name for name in old.types if fresh.types.get(name) in later}
        remaining.append(replace(old.only(names, old.work), later=old.later | later))
    return tuple(old for old in remaining if old.work or (old.types and not old.is_settled))
