"""Carries the states and effect records of a plan's agents with a `key` over to their new code (semantics A6).

The type of such an agent has the digest of its code, so each edit makes a new type, and so does an update of AIP for its own
classes. A plan that is submitted makes that type the successor of its earlier versions with the same class and `config`, as
`aip upgrade` does. That includes a return to earlier code. A canary and the version beside it stay as they are.

A version of a user's class is an earlier one only if a plan of the same name, from the same folder or of the same application has
used it. Unrelated plans may well have a class of the same name, and must not see each other's states. They may
even have one name. So a plan is refused until a person forces it, if its name's last run came from another folder that still has
that plan, and this plan's text differs.

An agent with another class or `config` may be another agent, and other plans may share the earlier one. So its state stays, and
the submission is refused until a person forces it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import suppress
from functools import cache
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from aip.actors.records.pool import PoolSpec
from aip.actors.records.run_spec import RunSpec, read_spec

from ...base.ids import OWN_CODE, base_type, is_well_known, plain_type, project_of, project_of_pool
from ...errors import AIPError, NotFound
from ...migrations.plans import stored_plan
from ...storage.settings import Home

if TYPE_CHECKING:
    from ..connection import Connection

LEAVES = "would start agents with a `key` without their states and effect records"
KEEP = "keep their class with its module, and their `config`"
AFRESH = "to start afresh, add --force to `aip submit`, or pass force=True"


def continue_keyed_agents(
    platform: Connection, spec: RunSpec, *, force: bool = False, is_update: bool = False
) -> None:
    """Let the agents in `spec` that have a `key` inherit from their earlier versions. Raises `StepsDiverged`.

    The update of a running service moves the agents of users' classes itself, once the new version has started.
    """
    if not (keyed := dict(_keyed(spec))):
        return
    standing = platform.get(platform.shard.standing())
    pools = platform.get(platform.orchestrator.declared())

    def is_left(kind: str) -> bool:
        return kind in standing and not platform.get(platform.shard.successors([f"{kind}/any"]))[0]

    @cache
    def latest_run(plan: str) -> str:
        return platform.get(platform.orchestrator.latest_run(spec.project, plan))

    @cache
    def plans_by_type() -> dict[str, set[str]]:
        return {row["type"]: set(row["plans"]) for row in platform.get(platform.registry.types())}

    def is_related(kind: str, pool: PoolSpec) -> bool:
        home, own = platform.home, {inner.plan for inner in with_inner(spec)}
        plans = plans_by_type().get(kind, set())
        if own & plans or _applications(home, _code(kind, pool)) & _applications(home, spec.bundle):
            return True
        # A type from an earlier format names no plans, and a plan may have been renamed in its folder.
        return any(
            kind in dict(_keyed(last)) if plan in own else last.code_from == spec.code_from != ""
            for plan in plans or own
            if (last := _stored_spec(home, latest_run(plan)))
        )

    if is_update and _is_serving(platform.home, spec):
        keyed = {
            kind: pool
            for kind, pool in keyed.items()
            if _is_own(kind, pool) or kind not in spec.types.values()
        }
    elif not force and (left := left_behind(platform.home, spec, latest_run(spec.plan), is_left)):
        raise _refusal(f"{LEAVES}: {'; '.join(left)}", f"{KEEP}; {AFRESH}")
    elif not force and (file := namesake(platform.home, spec, latest_run(spec.plan), is_left)):
        raise _refusal(
            f"would take over the agents with a `key` of the plan {spec.plan} in {file}",
            "if that is another plan, change `metadata.name`; if this is its next version, add --force to `aip submit`, "
            "or pass force=True",
        )
    for kind, pool in keyed.items():
        older = _older(kind, pool, pools, is_related)
        if not older or base_type(kind) not in map(base_type, standing):
            continue
        if kind in platform.get(platform.shard.canaries()):
            continue
        in_charge, _ = platform.get(platform.shard.versions(successor=kind, older=older))
        if set(in_charge.values()) != {kind}:
            older = [other for other in dict.fromkeys((*in_charge.values(), *older)) if other != kind]
            platform.get(platform.orchestrator.declare_pool(pool, {}, {kind: older}))
            platform.get(platform.shard.succeed(successor=kind, predecessors=older, by=spec.submitted_by))


def _refusal(harm: str, hint: str) -> AIPError:
    from ...runtime.transcripts.transcript import StepsDiverged

    return StepsDiverged(f"the submission is refused, since it {harm}", hint=hint)


def namesake(home: Home, spec: RunSpec, last_run: str, is_left: Callable[[str], bool]) -> Path | None:
    """Return the file of a plan with this name that may be unrelated, and whose stored agents this one would get."""
    last = _stored_spec(home, last_run)
    if last is None or last.plan_source == spec.plan_source or _applications(home, spec.bundle):
        return None
    own = {(base_type(kind), pool.types[kind]) for kind, pool in _keyed(spec) if not _is_own(kind, pool)}
    is_shared = any(
        (base_type(kind), pool.types[kind]) in own and is_left(kind) for kind, pool in _keyed(last)
    )
    file = Path(last.code_from, Path(last.plan_file).name)
    return file if is_shared and last.code_from not in ("", spec.code_from) and file.exists() else None


def _is_serving(home: Home, spec: RunSpec) -> bool:
    from aip.actors.records.unfinished import unfinished_runs

    return any(
        run.serves and (run.project, run.plan) == (spec.project, spec.plan) for run in unfinished_runs(home)
    )


def _older(
    kind: str, pool: PoolSpec, pools: Sequence[PoolSpec], is_related: Callable[[str, PoolSpec], bool]
) -> list[str]:
    """Return the other versions of a type, the newest first.

    Two plans may run one class in pools with different settings, and then have separate agents. So another pool's settings
    count as an edit only if no version has the same ones, and if the code or the plan's `apiVersion` has changed too.
    """
    versions = {
        other: declared
        for declared in reversed(pools)
        for other, entry in declared.types.items()
        if (base_type(other), project_of(other), entry)
        == (base_type(kind), project_of(kind), pool.types[kind])
        and other != kind
        and not declared.rehearses
        and (_is_own(kind, pool) or is_related(other, declared))
    }
    return [other for other, declared in versions.items() if _settings(declared) == _settings(pool)] or [
        other
        for other, declared in versions.items()
        if declared.names and (_code(other, declared) != _code(kind, pool) or declared.salt != pool.salt)
    ]


def _code(kind: str, pool: PoolSpec) -> str:
    return Path(pool.configs[kind]["code_root"] if pool.is_sandboxed else pool.code_root).name


def left_behind(home: Home, spec: RunSpec, last_run: str, is_left: Callable[[str], bool]) -> list[str]:
    """Name the agents with a `key` whose class or `config` has changed since the plan's last run.

    `is_left` says whether a type has stored agents, and no successor.
    """
    keyed = {kind: pool for kind, pool in _keyed(spec) if not _is_own(kind, pool)}
    if not keyed or (last := _stored_spec(home, last_run)) is None or last.bundle == spec.bundle:
        return []
    before = {kind: pool.types[kind] for kind, pool in _keyed(last) if is_left(kind)}
    kept = {(base_type(kind), pool.types[kind]) for kind, pool in keyed.items()}
    left = [
        f"{name}, which was {plain_type(old)}"
        for name, old in last.types.items()
        if old in before and spec.types.get(name) in keyed and (base_type(old), before[old]) not in kept
    ]
    if not left or last.code_from == spec.code_from:
        return left
    from ...compute.application_files import selection_of

    # Each release of an application may lie in a new folder.
    return left if selection_of(home.code / spec.bundle) else []


def _stored_spec(home: Home, run: str) -> RunSpec | None:
    with suppress(NotFound):  # The run was just removed.
        return read_spec(home, run) if run else None
    return None


def _applications(home: Home, bundle: str) -> set[str]:
    """Return the marks of the applications that have had this code (`embedded/application.py`)."""
    return {mark.name.partition(".")[2] for mark in home.code.glob(f"{bundle}.embedded-*")}


def keyed_names(spec: RunSpec) -> list[str]:
    """Return the names of a plan's agents that have a `key`."""
    agents = stored_plan(spec.plan_source, spec.plan_file).agents
    return [name for name, agent in agents.items() if agent.key is not None]


def with_inner(spec: RunSpec | None) -> Iterator[RunSpec]:
    """Yield a plan, and those that its tasks and schedules run."""
    if spec is not None:
        yield spec
        for inner in (*spec.plans.values(), *(template for _, template in spec.schedules)):
            yield from with_inner(inner)


def _keyed(spec: RunSpec) -> Iterator[tuple[str, PoolSpec]]:
    """Yield the type and pool of each agent that has a `key`, also in the plans that this one runs."""
    for inner in with_inner(spec):
        for kind in (inner.types[name] for name in keyed_names(inner)):
            if not is_well_known(f"{kind}/any"):
                yield kind, next(use.spec for use in inner.pools if kind in use.spec.types)


def _is_own(kind: str, pool: PoolSpec) -> bool:
    return pool.types[kind].startswith(OWN_CODE) and not pool.is_sandboxed


def _settings(pool: PoolSpec) -> PoolSpec:
    """Return a pool's settings, without its code and its types."""
    project = project_of_pool(pool.pool)
    return msgspec.structs.replace(
        pool,
        pool=project,
        code_root="",
        together=pool.together and "same",
        types={},
        configs={},
        names={},
        outside=frozenset(),
    )
