"""Finds what new code leaves behind: the timers of removed agents, and the records of another kind of capability or key."""

from __future__ import annotations

from typing import TYPE_CHECKING

from aip.actors.records.declared_keys import freed_between, freed_keys, keys_of_type
from aip.actors.records.run_spec import RunSpec, read_spec

from ...base.ids import base_type, name_of
from ...errors import UsageError
from ...runtime.transcripts.transcript import StepsDiverged

if TYPE_CHECKING:
    from aip.actors.records.deployed_types import TypeRecord

    from ..connection import Connection

SEARCHED_MAX = 1_000  # The number of scheduled messages among which the timers are searched.


def timer_warnings(platform: Connection, run: str) -> list[str]:
    """Return a warning for each removed agent of the service `run` that has, or may have, timers or sleeping work."""
    spec = read_spec(platform.home, run)
    if not (removed := sorted(spec.earlier.keys() - spec.types.keys())):
        return []
    rows = platform.get(platform.broker.messages(spec.project, "scheduled", SEARCHED_MAX))
    names = {name_of(row[side].partition("/")[2], run) for row in rows for side in ("sender", "recipient")}
    return [
        f"{spec.plan} no longer has the agent {name}, but any timers and sleeping work of that agent go on; "
        "find them with `aip messages list --state scheduled`, and end them with `aip messages cancel`"
        for name in removed
        if name in names or len(rows) == SEARCHED_MAX
    ]


def kind_warnings(old: RunSpec, new: RunSpec) -> list[str]:
    """Return a warning for each capability that can no longer read the records of its work (semantics W36, E15)."""
    before, after = (
        {
            f"{agent}.{name}": (declared.get("effect"), declared.get("durable"), keys[f"{agent}.{name}"])
            for agent, manifest in spec.manifests().items()
            for keys in [keys_of_type(spec.types[agent], manifest, agent)]
            for name, declared in manifest["capabilities"].items()
        }
        for spec in (old, new)
    )
    changed = {name: (before[name], terms) for name, terms in after.items() if name in before}
    return [
        f"{name} has changed its `effect=` or `durable=`, so work that a crash has just cut off may act again; "
        "give a capability a new name when you change these"
        for name, (was, now) in changed.items()
        if was[0] != now[0] or bool(now[1]) < bool(was[1])
    ] + [
        f"{name} has changed its `once_per=` or the name of its key, so a value that it has done may act again; "
        "keep both as they were, with the same order, or make sure that no old value comes again"
        for name, (was, now) in changed.items()
        if was[2] and was[2] != now[2]
    ]


def check_business_keys(old: RunSpec, new: RunSpec, subject: str) -> None:
    """Raise `StepsDiverged` if `new` replaces a business key of `old`, or keeps its work without it (semantics E15)."""
    _refuse_freed(freed_keys(old, new), subject)


def check_keys_of_types(old: TypeRecord, new: TypeRecord, *, is_canary: bool = False) -> None:
    """Do as `check_business_keys` for agents outside of runs. If `new` `is_canary`, `old` goes on beside it."""
    before, after = (keys_of_type(version.name, version.manifest) for version in (old, new))
    _refuse_freed(freed_between(before, after), new.name)
    if is_canary and (added := freed_between(after, before, is_automatic=True)):
        raise UsageError(
            f"{new.name} cannot be a canary, since the other agents would ignore its new business key {'; '.join(added)}",
            hint="add the key in an upgrade without --share and --watch",
        )


def check_keys_of_deployment(platform: Connection, new: TypeRecord) -> None:
    """Do as `check_keys_of_types` for a class that is deployed without an upgrade, since its plain name then leads to `new`."""
    standing = platform.get(platform.shard.standing())
    versions = [
        record
        for record in platform.get(platform.registry.manifests())
        if record.name in standing and base_type(record.name) == base_type(new.name)
    ]
    if versions:
        check_keys_of_types(versions[-1], new)


def _refuse_freed(keys: list[str], subject: str) -> None:
    if keys:
        raise StepsDiverged(
            f"{subject} would no longer find what was done once under {'; '.join(keys)}, and could do that again",
            hint="keep `once_per` with its arguments, also in a rollback, and the names of a tool and its server; "
            "give a renamed capability or class its old name as `once_as`; to give a key up, let the capability or server "
            "take a new name without a key, or run an application's release with `aip deployment pin`",
            replayed=0,
        )
