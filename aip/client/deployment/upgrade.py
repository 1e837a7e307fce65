"""Gives new code to existing agents and runs: `aip upgrade`, and `aip resume` or `aip retry` with `--code current`.

**Long-lived agents** belong to no run. They move to the new version of their class with their checkpoints (semantics A6), in
three steps:

    1. The new version's pool is declared, and one of its cells starts. Messages still go to the old version.
    2. The checkpoint shard records the new version as the successor. It gets new messages, while running turns finish.
    3. The new version is registered. A plain type name (one without a code digest) then resolves to it.

One of the two versions always handles messages. If an upgrade stops half-way, running it again completes it. Stopping is safe
at any point. Before step 2, no name resolves to the new version. After step 2, the shard redirects requests for an old version
to the new version.

An upgrade can be limited to a *share* of the agents, which makes the new version a canary.
`aip/runtime/state/version_routing.py` chooses those agents. Plain type names still resolve to the old version, and the shard
redirects each request to its agent's version.

A *rollback* performs the steps of an upgrade in the other direction. It needs no source code, because both versions are already
deployed.

**A run** always keeps its plan, because its journal was written for that plan. By default it also keeps its code.
`with_current_code` rebuilds the run's agents from the plan's folder (semantics A6″). Finished tasks stay finished, and agents
keep their checkpoints and the record of their effects. `with_current_code` raises an error, and changes nothing, if

    an attempt is running under the old code,
    the plan's file was edited (changing comments or the description, or removing finished tasks, is allowed),
    `aip plan check` would find a problem in the plan with the new code, or
    the new code changes the parameters of a capability that the run still has to call.
"""

from __future__ import annotations

import logging
import time
from collections.abc import Container, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import msgspec

from aip.actors.records.declared_keys import freed_keys
from aip.actors.records.pool import PoolSpec, is_sandboxed
from aip.actors.records.run_spec import RunSpec, read_spec, renamed
from aip.actors.runs.service_update import updated

from ...base.formats.json_schema import same
from ...base.ids import base_type, project_of, project_of_pool
from ...errors import NotFound, PlatformUnavailable, UsageError
from ...governance.projects import ProjectStore
from ...migrations.plans import documents_to_compare, stored_plan
from ...orchestration.graph import edges, order
from ...orchestration.machine.run_lifecycle import ENDED, RunState, TaskState
from ...orchestration.parse import Problem
from ...orchestration.plan import Isolation, Plan
from ...results.deployment import UpgradeRow
from ...results.runs import RunView, TaskView
from ...runtime.state.version_routing import ALL
from ...runtime.transcripts.transcript import StepsDiverged
from ...storage.settings import DEFAULT_LIMITS, Home
from .build import invalid, prepare, read_plan, single
from .orphans import Orphans
from .update_check import check_release, class_spec

if TYPE_CHECKING:
    from ..connection import Connection

# On a cluster, a new cell may have to wait for a machine. The old version keeps serving meanwhile.
START_WITHIN_S = 120.0
POLL_EVERY_S = 0.2
WATCHED_SHARE = 10  # The default percentage of agents that get the new code in a monitored canary upgrade.
# Idle agents move to a new version within this time. An agent that takes longer counts as busy.
IDLE_GONE_S = 1.0
EDITS_NAMED_MAX = 10  # The maximum number of edited keys that one error message lists.
ENDING = frozenset({RunState.COMPENSATING, RunState.CLOSING})
# The JSON Schema keywords that do not affect validation.
ANNOTATIONS = ("title", "description", "default", "examples")

Json = dict[str, Any]


# Agents outside of runs -----------------------------------------------------------------------------------------------


class Version(NamedTuple):
    """The new version of a class, and the types of its older versions, newest first."""

    spec: PoolSpec
    manifests: dict[str, Json]
    older: list[str]

    @property
    def kind(self) -> str:
        return next(iter(self.spec.types))


class WatchFor(NamedTuple):
    """The options for monitoring a canary, which is a new version that runs only some of the agents.

    If the canary is rolled back and `before` is set, those agents get back their state from before the upgrade.
    """

    duration_s: float
    before: bool = False


def upgrade(
    platform: Connection,
    folder: Path,
    entry: str,
    *,
    drain: bool,
    share: int = ALL,
    watch: WatchFor | None = None,
    project: str = "",
    by: str = "",
    force: bool = False,
    pools: list[PoolSpec] | None = None,
) -> list[UpgradeRow]:
    """Upgrade the agents of one class (`module:Class`), or of every class in the folder. Return one row per class.

    The agents belong to `project`, or to the default project. `by` is the person who requests the upgrade. With `pools`,
    only the agents of those pools move.

    `share` is the percentage of agents that move to the new version at first. Below 100, the new version is called a canary.
    With `watch`, the canary's turns are monitored. Their outcomes decide whether the remaining agents move too
    (`aip/runtime/state/canary.py`).

    Raises `NotFound` if none of the classes is deployed, and `UsageError` if a class already has a canary of another version.
    Without `force`, it raises `StepsDiverged` if a class does not fit what is stored (`update_check.py`).
    """
    if not 1 <= share <= ALL:
        raise UsageError(f"{share} % is not a valid share of the agents", hint="give 1 to 100")
    if watch is not None and (share == ALL or watch.duration_s <= 0):
        raise UsageError(
            "watching a canary needs a positive duration, and a share that leaves agents on both versions",
            hint="give a share below 100 %, and a duration such as 10m",
        )
    pools = pools or _pools_of(platform, project)
    entries = [entry] if entry else _deployed_entries(platform, folder, pools)
    # Prepare the new versions of all classes before upgrading any, so that an error in one class changes nothing.
    standing = platform.get(platform.shard.standing())
    versions = [_version(platform.home, folder, name, pools, project, standing) for name in entries]
    for new in versions:
        spec = class_spec(new.spec, new.kind, new.manifests[new.kind], folder)
        running = _class_specs(platform, pools, [kind for kind in new.older if kind in standing])[:1]
        subject = f"the upgrade of {base_type(new.kind)} is refused, since it"
        for warning in check_release(platform.home, spec, running, subject, force=force).warnings:
            logging.getLogger("aip.submit").warning("%s", warning)
        if share < ALL and running and (added := freed_keys(spec, running[0])):
            raise UsageError(
                f"{new.kind} cannot be a canary, since the other agents would ignore its new business key {'; '.join(added)}",
                hint="add the key in an upgrade without --share and --watch",
            )
    charges = [platform.get(platform.shard.versions(new.kind, new.older, share)) for new in versions]
    rows = [
        _upgrade(platform, version, charge, pools, share, watch, by)
        for version, charge in zip(versions, charges, strict=True)
    ]
    _await_idle(platform, rows, drain)
    return rows


def take_back(
    platform: Connection,
    folder: Path,
    entry: str,
    *,
    before: bool,
    drain: bool,
    project: str = "",
    by: str = "",
) -> list[UpgradeRow]:
    """Roll back the last upgrade of the class `entry`, or of every class in `folder` if `entry` is "". Return a row per class.

    The agents keep their current state or, if `before` is set, get their state from before the upgrade. Raises `NotFound` if
    there is no version to roll back to.
    """
    pools = _pools_of(platform, project)
    upgrades = platform.get(platform.shard.upgrades())
    previous = {
        kind: upgrades[kind].before
        for pool in pools
        for kind, use in _entries(pool).items()
        if kind in upgrades and (use == entry if entry else _is_in(folder, use))
    }
    if not previous:
        raise NotFound(
            f"{entry or folder} has no upgrade that could be rolled back",
            hint="a rollback is possible until a day after all agents have moved; after that, upgrade to the older code",
        )
    for spec in _class_specs(platform, pools, [*previous.values()]):
        if (lost := Orphans(platform.home, spec, None).keys()).items:
            raise StepsDiverged(f"the rollback is refused, since it {lost}", hint=lost.cure)
    rows = [_take_back(platform, pools, new, old, before, by) for new, old in previous.items()]
    _await_idle(platform, rows, drain)
    return rows


def _class_specs(platform: Connection, pools: list[PoolSpec], kinds: list[str]) -> list[RunSpec]:
    manifests = {record.name: record.manifest for record in platform.get(platform.registry.manifests())}
    by_kind = {kind: pool for pool in pools for kind in pool.types}
    return [
        class_spec(by_kind[kind], kind, manifests[kind])
        for kind in kinds
        if kind in manifests and kind in by_kind
    ]


def _pools_of(platform: Connection, project: str) -> list[PoolSpec]:
    """Return the pools of a project. Raises `NotFound` if there is no such project."""
    if project:
        ProjectStore(platform.home).page().project(project)
    pools = platform.get(platform.orchestrator.declared())
    return [pool for pool in pools if project_of_pool(pool.pool) == project and not pool.rehearses]


def deployed_alone(platform: Connection, entry: str) -> list[PoolSpec]:
    """Return the pools in which the class `entry` was deployed without a plan, oldest first."""
    return [pool for pool in _pools_of(platform, "") if not pool.names and entry in _entries(pool).values()]


def _await_idle(platform: Connection, rows: list[UpgradeRow], drain: bool) -> None:
    """Wait until the idle agents have moved to the new version or, with `drain`, until all agents have."""
    until = time.monotonic() + IDLE_GONE_S
    while any(row["at_work"] for row in rows) and (drain or time.monotonic() < until):
        time.sleep(POLL_EVERY_S)
        for row in rows:
            row["at_work"] = platform.get(platform.shard.staying(row["from"]))


def _deployed_entries(platform: Connection, folder: Path, pools: list[PoolSpec]) -> list[str]:
    """Return the classes in this folder that have agents outside of runs."""
    standing = platform.get(platform.shard.standing())
    entries = {entry for pool in pools for kind, entry in _entries(pool).items() if kind in standing}
    here = sorted(entry for entry in entries if _is_in(folder, entry))
    if not here:
        raise NotFound(
            f"nothing to upgrade: no class in {folder} has agents outside of runs",
            hint="name a class: aip upgrade module:Class; `aip agents list` shows the agents in memory",
        )
    return here


def _entries(pool: PoolSpec) -> dict[str, str]:
    """Map each agent type of a pool to its `module:Class`. For a sandboxed type, this is the class inside the sandbox.

    Types that have a `config` from a plan belong to that plan, and are left out.
    """
    entries = {}
    for kind, entry in pool.types.items():
        config = pool.configs.get(kind, {})
        if is_sandboxed(entry):
            entry, config = config["entry"], config["config"]
        if not config:
            entries[kind] = entry
    return entries


def _not_deployed(name: str, hint: str) -> NotFound:
    return NotFound(f"no agent {name!r} is deployed, so there is nothing to upgrade", hint=hint)


def _is_in(folder: Path, entry: str) -> bool:
    module = folder.joinpath(*entry.partition(":")[0].split("."))
    return module.with_suffix(".py").is_file() or (module / "__init__.py").is_file()


def _version(
    home: Home,
    folder: Path,
    entry: str,
    pools: list[PoolSpec],
    project: str = "",
    standing: Container[str] = (),
) -> Version:
    """Prepare the new version of the class `entry`.

    `standing` names the agent types that have long-lived agents (agents outside of runs). Several of these types may be
    versions of `entry`. The new version copies the isolation and resources of the newest such version.
    """
    deployed = [(kind, pool) for pool in pools for kind, use in _entries(pool).items() if use == entry]
    kind, like = next(((kind, pool) for kind, pool in reversed(deployed) if kind in standing), ("", None))
    if like is None and project:
        # Only a plan says whether a project's code must be sandboxed. So a plan must have deployed this class before.
        raise _not_deployed(entry, f"a plan of {project} deploys it: give the agent a key")
    last = like or (deployed[-1][1] if deployed else None)
    isolation = Isolation(last.isolation) if last else Isolation.CELL
    image = str(like.configs[kind].get("image", "")) if like and is_sandboxed(like.types[kind]) else ""
    spec, new_manifests = single(home, folder, entry, isolation, project, like, image)
    new = next(iter(spec.types))
    # Find the older versions by `module:Class`, since two classes may share a type name. Fall back to the type name, in case
    # the class has moved to another module.
    kinds = [kind for kind, _ in deployed] or [
        kind for pool in pools for kind in pool.types if base_type(kind) == base_type(new)
    ]
    if not kinds:
        raise _not_deployed(base_type(new), f"the first call deploys it: aip agents call {entry}.CAPABILITY")
    return Version(spec, new_manifests, [kind for kind in reversed(kinds) if kind != new])


def _upgrade(
    platform: Connection,
    version: Version,
    charge: tuple[dict[str, str], str],
    pools: list[PoolSpec],
    share: int,
    watch: WatchFor | None,
    by: str,
) -> UpgradeRow:
    new, older, spec, (seen, beside) = version.kind, version.older, version.spec, charge
    row = _row(new, older, share if beside else ALL)
    if not older:
        return row
    get, registry = platform.get, platform.registry
    get(platform.orchestrator.declare_pool(spec, {}, {new: older}))
    _start_cell(platform, new, spec.pool)
    # A project's agent types can be called only from plans. `in_plans_only` records that restriction in the registry.
    in_plans_only, manifest = bool(project_of(new)), version.manifests[new]
    if beside:
        _let_precede(platform, pools, beside, [new])
        get(registry.declare(new, spec.pool, manifest, in_plans_only, behind=beside))
    row["moved"], row["kept"] = get(platform.shard.succeed(new, older, share, seen, watch=watch, by=by))
    if not beside:
        # Unregister and then register `new`, so that it becomes the newest version even if it was registered before.
        get(registry.retract(new))
        if in_plans_only:
            get(registry.declare(new, spec.pool, manifest, in_plans_only))
        else:
            get(platform.orchestrator.declare_pool(spec, version.manifests))
    row["at_work"] = platform.get(platform.shard.staying(older))
    return row


def _take_back(
    platform: Connection, pools: list[PoolSpec], new: str, old: str, before: bool, by: str
) -> UpgradeRow:
    row = _row(old, [new], ALL)
    _start_cell(platform, old, _let_precede(platform, pools, old, [new]))
    # First make `old` the registry's newest version. Messages for `old` are still redirected to `new` until `take_back` below.
    platform.get(platform.registry.make_newest(name=old))
    row["moved"], row["kept"] = platform.get(platform.shard.take_back(successor=new, before=before, by=by))
    row["at_work"] = platform.get(platform.shard.staying([new]))
    return row


def _row(to: str, older: list[str], share: int) -> UpgradeRow:
    return {
        "agent": base_type(to),
        "from": older,
        "to": to,
        "share": share,
        "moved": 0,
        "kept": 0,
        "at_work": 0,
    }


def _let_precede(platform: Connection, pools: list[PoolSpec], kind: str, others: list[str]) -> str:
    """Let the deployed agent type `kind` take messages addressed to the types in `others`.

    Return the id of the pool that hosts `kind`.
    """
    pool = next(pool for pool in pools if kind in pool.types)
    platform.get(platform.orchestrator.declare_pool(pool, {}, {kind: others}))
    return pool.pool


def _start_cell(platform: Connection, kind: str, pool: str) -> None:
    platform.get(platform.orchestrator.wake(address=f"{kind}/any"))
    until = time.monotonic() + START_WITHIN_S
    while not platform.get(platform.orchestrator.membership()).pools.get(pool):
        if time.monotonic() > until:
            raise PlatformUnavailable(
                f"no cell of {kind} started within {START_WITHIN_S:g} s; the old version stays in charge",
                hint="see `aip status`",
            )
        time.sleep(POLL_EVERY_S)


# Runs -----------------------------------------------------------------------------------------------------------------


def with_current_code(
    home: Home, view: RunView, retried: str = "", density: int = DEFAULT_LIMITS.density
) -> RunSpec | None:
    """Return the run's spec, rebuilt with the code that is now in the plan's folder, or None if that code is unchanged.

    `retried` names the task that the caller is about to retry, if any.

    Raises `UsageError` or `PlanInvalid` if the new code does not fit the run.
    """
    if retried and not _has_ended(view["tasks"].get(retried)):
        return None  # The task has not ended, so the retry will be refused anyway.
    spec = read_spec(home, view["run"])
    root = spec
    while root.parent:
        root = read_spec(home, root.parent)
    folder = Path(root.code_from)
    if not root.code_from or not folder.is_dir():
        raise UsageError(
            f"the code of run {spec.run} has no folder on this machine: {root.code_from or 'it was uploaded through a gateway'}",
            hint="submit the plan again",
        )
    if view["in_flight"] or view["state"] in ENDING:
        raise UsageError(
            f"cannot change the code while run {spec.run} is {view['state']} and has {view['in_flight']} running attempts",
            hint=f"pause it and wait until they have finished: aip pause {spec.run}",
        )
    plan = stored_plan(spec.plan_source, spec.plan_file)
    remaining = _remaining_tasks(view["tasks"], plan, retried)
    file = folder / (spec.plan_file if spec.parent else Path(spec.plan_file).name)
    _refuse_edits(remaining, plan, spec.plan_source, file)
    new = prepare(home, root.plan_source, root.plan_file, folder, None, density=density, earlier=root)
    if spec.parent:
        if (inner := _sub_plan(new, spec.plan_file)) is None:
            raise UsageError(
                f"{root.plan_file} no longer runs {spec.plan_file}", hint="submit the plan again"
            )
        new = msgspec.structs.replace(inner, demand=spec.demand)
    if problems := list(_changed_arguments(remaining, spec.manifests(), new.manifests())):
        raise invalid(spec.plan_file, problems)
    if _types_of(new) == _types_of(spec):
        return None
    history = updated(spec, new) if spec.serves else None
    return msgspec.structs.replace(
        spec,
        types=new.types,
        pools=[renamed(use, new.run, spec.run) for use in new.pools],
        plans=new.plans,
        rules=new.rules,
        demand=new.demand,
        predecessors=history.predecessors if history else _older_types(spec, new),
        earlier=history.earlier if history else {},
        on_trial=None,
    )


def children_with_current_code(home: Home, run: str, tasks: Sequence[str], density: int) -> Iterator[RunSpec]:
    """Yield the specs of the child runs that a retry of `tasks` resumes, rebuilt as by `with_current_code`."""
    from aip.actors.records.made_effects import current_children, has_made_effects

    from ...orchestration.stored_runs import stored_run

    for child in current_children(home, run, tasks):
        view = stored_run(home, child)
        if view["state"] == "succeeded" or view["state"] not in ENDED:
            continue
        unfinished = [name for name, task in view["tasks"].items() if task["state"] != "succeeded"]
        # All tasks that have not succeeded will run again, so their calls must fit the new code.
        pending = {name: {**view["tasks"][name], "state": "pending"} for name in unfinished}
        try:
            fresh = with_current_code(
                home, cast("RunView", {**view, "tasks": view["tasks"] | pending}), "", density
            )
        except UsageError:
            if has_made_effects(home, child):
                raise
            continue  # The plan was edited, so the parent replaces this child.
        yield from [fresh] if fresh else []
        yield from children_with_current_code(home, child, unfinished, density)


def _sub_plan(spec: RunSpec, file: str) -> RunSpec | None:
    found = (inner if inner.plan_file == file else _sub_plan(inner, file) for inner in spec.plans.values())
    return next(filter(None, found), None)


def _remaining_tasks(tasks: Mapping[str, TaskView], plan: Plan, retried: str) -> dict[str, TaskView]:
    """Return the tasks that have yet to run, or will run again."""
    again = {retried}
    for name in order(edges(plan)):
        if again.intersection(plan.tasks[name].needs):
            again.add(name)
    return {
        name: task
        for name, task in tasks.items()
        if name in again or not _has_ended(task) or (retried and name not in plan.tasks)
    }


def _has_ended(task: TaskView | None) -> bool:
    return task is not None and TaskState(task["state"]).terminal


def _refuse_edits(remaining: Mapping[str, TaskView], plan: Plan, submitted: bytes, file: Path) -> None:
    """Raise `UsageError` if the plan's file has edits, which the run would ignore."""
    if not file.is_file():
        raise UsageError(f"the plan {file} is gone", hint="restore it, or submit another plan")
    source = read_plan(file)
    current = stored_plan(source, str(file))  # The file is only compared, so it need not have been upgraded.
    gone = [name for name in remaining if name in plan.tasks and name not in current.tasks]
    if gone:
        raise UsageError(
            f"{file.name} lacks tasks that have yet to run: {', '.join(gone)}",
            hint="a run's plan cannot change: restore the tasks, or submit the edited plan as a new run",
        )
    old, new = documents_to_compare(submitted, source, str(file))
    for name, task in plan.tasks.items():
        if name not in current.tasks and task.compensate is None:
            del old["tasks"][name]  # Removing a finished task without `compensate` is not an edit.
    edits = [key for key in _edited_keys(old, new) if key != "metadata.description"]
    if edits:
        more = f" and {len(edits) - EDITS_NAMED_MAX} more" if len(edits) > EDITS_NAMED_MAX else ""
        has_limits = any(key.startswith("limits") for key in edits)
        budget = "; `aip resume --budget` changes its budget" if has_limits else ""
        raise UsageError(
            f"{file.name} was edited since the run was submitted: {', '.join(edits[:EDITS_NAMED_MAX])}{more}",
            hint=f"update the plan too: aip submit {file} --update"
            if plan.serves
            else f"a run's plan cannot change: undo these edits, or submit the edited plan as a new run{budget}",
        )


def _edited_keys(old: Json, new: Json, prefix: str = "") -> Iterator[str]:
    """Yield the paths of the keys that were added, removed or changed. Values are omitted because they may be confidential."""
    for key in {**old, **new}:
        if isinstance(old.get(key), dict) and isinstance(new.get(key), dict):
            yield from _edited_keys(old[key], new[key], f"{prefix}{key}.")
        elif key not in old or key not in new or not same(old[key], new[key]):
            yield prefix + key


def _changed_arguments(
    remaining: Mapping[str, TaskView], old: Mapping[str, Json], new: Mapping[str, Json]
) -> Iterator[Problem]:
    """Yield a problem for each task in `remaining` whose capability has incompatible parameters in the new code.

    `old` and `new` map agent names to manifests. Only the schemas are compared; argument values are checked at run time.
    """
    for name, task in remaining.items():
        agent, capability = task["agent"], task["capability"]
        if agent is None or capability is None:
            continue  # The task is an approval gate, or its agent is chosen at run time.
        before = old[agent]["capabilities"].get(capability)
        now = new[agent]["capabilities"].get(capability)
        if before is None or before == now:
            # Skip an unchanged capability. Also skip an undeclared capability (`before` is None), which has no schema to
            # compare.
            continue
        for change in ["is gone"] if now is None else _schema_changes(before["input"], now["input"]):
            file, line, column = task["position"].rsplit(":", 2)
            yield Problem(
                "plan.contract",
                file,
                int(line),
                int(column),
                f"task {name}: {agent}.{capability} {change}",
                "restore the arguments that the run was written for, or submit the plan again",
            )


def _schema_changes(before: Json, now: Json) -> Iterator[str]:
    old, new = before.get("properties", {}), now.get("properties", {})
    for name in old.keys() - new.keys():
        yield f"no longer takes {name!r}"
    for name in sorted(set(now.get("required", ())) - set(before.get("required", ()))):
        yield f"now requires {name!r}"
    for name in sorted(old.keys() & new.keys()):
        if _validation_of(old[name]) != _validation_of(new[name]):
            yield f"takes another type of {name!r}"


def _validation_of(schema: Any) -> Any:
    if not isinstance(schema, dict):
        return schema
    return {key: value for key, value in schema.items() if key not in ANNOTATIONS}


def _types_of(spec: RunSpec) -> Any:
    """Return the source, rules and agent types of a spec's plan and sub-plans, as one value for comparing two specs."""
    inner = {path: _types_of(inner) for path, inner in spec.plans.items()}
    return spec.plan_source, spec.rules, spec.types, inner


def _older_types(spec: RunSpec, new: RunSpec) -> dict[str, list[str]]:
    """Map each new type to its older types, newest first. A run may get new code more than once."""
    by_type: dict[str, list[str]] = {}
    for name, kind in new.types.items():
        # A newly added agent has no older type. Default to its new type `kind`, which is filtered out below.
        last = spec.types.get(name, kind)
        older = [last, *spec.predecessors.get(last, ())]
        by_type[kind] = list(dict.fromkeys(old for old in (*by_type.get(kind, ()), *older) if old != kind))
    return {kind: older for kind, older in by_type.items() if older}
