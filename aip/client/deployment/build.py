"""Turns a plan into a `RunSpec` for the orchestrator: checks it, packs its code by digest, and groups its agents into pools.

Agents share a pool, and therefore processes, if they share code, environment, isolation, resources and node. A plan's code is
the folder that contains the plan. That code never shares a pool with AIP's built-in agents (`use: aip.…`), such as models and
tool servers. Only the processes of built-in agents resolve secrets.

    isolation    where code is inspected   code that the pool imports       class that the pool runs   configuration of that class
    cell         in a separate process     the plan's code                  the class in `use:`        `config:`
    process      in a separate process     the plan's code                  the class in `use:`        `config:`
    container    in a sandbox              AIP only: `code_root` is ""      `aip.actors.sandboxed`     what to run in the sandbox

Code with `isolation: container` is never imported outside a sandbox. A machine that cannot run sandboxes refuses the plan
(`HostFeatureMissing`).

The modules for sandboxes and effects are imported only when a plan needs them. This keeps checking a plan fast.

If two agents have the same class but different configurations, they get different type names (`writer.3f2a9c01@…`). Two
different classes may also have the same name, which is common with agent frameworks. The first of them in a bundle keeps the
plain type name, and the others get a hash suffix.
"""

from __future__ import annotations

import hashlib
import os
import random
import tempfile
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from aip.actors.records.pool import OF_PLAN, PoolSpec
from aip.actors.records.run_spec import PoolUse, RunSpec, Submitter, address_of, keys_of
from aip.actors.root.well_known import well_known_pool

from ...base.formats.amounts import dollars
from ...base.ids import OWN_CODE, SERVED_BY, WELL_KNOWN, WORKSPACE, council_of, new_id
from ...base.system.sized_cache import SizedCache
from ...compute.bundle import pack, removed_if_refused, send_to_holder, warn_once
from ...compute.inspection import Setup
from ...errors import NotFound, PlanInvalid, UsageError
from ...governance.projects import Demand
from ...migrations.plans import stored_plan
from ...migrations.versions import check_version
from ...orchestration.egress import is_egress
from ...orchestration.parse import Problem, agents, check, parse, resolve_inputs
from ...orchestration.parse.check import unclear_conditions, unknown_connectors
from ...orchestration.plan import USD_MICRO, AgentSpec, Isolation, Plan, Position, Restart, TaskSpec
from ...runtime import codec
from ...storage.settings import DEFAULT_LIMITS, Home
from .copy_warnings import copy_warnings
from .demand import demand_of
from .memory_settings import check_memories
from .plan_extras import missing_extras
from .plan_rules import checked_rules, inner_plans

if TYPE_CHECKING:
    from ...compute.environment import Environment
    from ...orchestration.schedules import Schedule
from .plan_code import Code, digest_of_value, embedded_code, in_sandboxes, own_code

NESTED_MAX = 8  # The maximum depth of plans that run other plans. Each level holds a waiting process.
LLM_AGENTS = ("aip:LLMAgent", "aip.models:LLMAgent", "aip.models.llm_agent:LLMAgent")
SANDBOXES_PER_CELL = 50  # Each sandbox takes two processes and 22 MiB, so a full cell takes about 1 GiB.
# The limit on containerized agents per cell. Each container takes five processes and 80 MiB.
IMAGES_PER_CELL = 15
PASSED_BYTES_MAX = 32 << 10  # The size of the cache of plans that have passed their check: 1,024 digests.
RECORDS = "aip.records:Records"
OFFER = "aip.offers:Offer"
PUBLISHED_PLAN = "aip.actors.published_plan:PublishedPlan"
# The agent classes that must run on the cluster's head node, because only that node has the secrets and the runs' files.
AT_CONTROL = agents.MODEL_AGENTS | agents.OUTSIDE | {RECORDS, OFFER, PUBLISHED_PLAN}

Rule = Callable[[Plan], Iterable[Problem]]
"""Returns a problem for each thing in a plan that its project forbids. It runs before any of the plan's code is inspected."""

Inspect = Callable[[str, list[str], dict[str, Any]], dict[str, Any]]
"""Takes a bundle's digest, a list of classes and a runtime environment, and returns the manifests of the classes."""

_passed: SizedCache[bytes, bool] = SizedCache(PASSED_BYTES_MAX)


def is_own(use: str) -> bool:
    return use.startswith(OWN_CODE)


def inspect_contained(folder: Path, entries: Sequence[str], image: str = "") -> dict[str, dict[str, Any]]:
    """Return the manifest of each entry (`module:Class`), importing it in a sandbox or, if `image` is set, a container."""
    with tempfile.TemporaryDirectory(prefix="aip-inspect-") as scratch:
        _, bundle = pack(folder, Path(scratch))  # Packing leaves out files that are not part of the code.
        return in_sandboxes(bundle, entries, image)


@contextmanager
def _storing_code() -> Iterator[None]:
    """Raise `DiskFull` if the data directory has no room for a bundle or its manifests."""
    try:
        yield
    except OSError as error:
        # This import is deferred because every import delays a submission.
        from ...runtime.journal.disk_space import is_no_room, typed

        if is_no_room(error):
            raise typed(error) from None
        raise


@_storing_code()
def prepare(
    home: Home,
    source: bytes,
    file: str,
    folder: Path,
    inputs: Mapping[str, Any] | None,
    *,
    idempotency_key: str = "",
    by: str = "",
    rank_by: str = "measured",
    project: str = "",
    submitter: Submitter | None = None,
    rule: Rule = lambda _: (),
    density: int = DEFAULT_LIMITS.density,
    earlier: RunSpec | None = None,
    bundled: Callable[[], tuple[str, Path]] | None = None,
    trusted: Inspect | None = None,
    is_confined: bool = False,
    environment: Environment | None = None,
) -> RunSpec:
    """Check a plan with its code and inputs, and build the spec of a run.

    All errors are found before the platform is contacted.

    If `inputs` is None, the plan is only checked and the spec cannot be run. The agents' pools belong to `project`. `rule`
    checks the plan and each sub-plan against the project's restrictions, and returns the problems. `density` is the number of
    agents per process, unless the plan sets its own.

    `earlier` is the same run's previous spec, if the run is getting new code. Models keep their prices from that spec, and
    otherwise get the current catalogue prices.

    `bundled` returns the digest and path of code that is already stored. If it is given, `folder` is not packed. `trusted` is
    for code that was uploaded with a deploy key. It reads that code's manifests with the code's dependencies installed.

    `is_confined` is set for a rehearsal: the code is imported only in a sandbox, and schedules are omitted. If a service
    schedules this plan, `environment` is that service's environment.
    """
    plan = _parsed(source, file, earlier)
    resolved = {} if inputs is None else resolve_inputs(plan, inputs, Path.cwd())
    if inputs is not None:
        keys_of(plan, resolved)  # Raise errors about names here, not during the run.
    now = time.time()
    run = new_id("r", now, random.Random(os.urandom(16)))
    embedded = embedded_code(home, folder.resolve())
    if bundled:
        bundle = Code(*bundled(), application_folder=embedded.application_folder if embedded else None)
    else:
        bundle = embedded or Code(*pack(folder, home.code, is_whole=bool(submitter or project)))
    bundle = bundle._replace(is_confined=is_confined)
    owner = Owner(project, rule, density, trusted)
    root = folder.resolve()
    outer = (root / Path(file).name,)
    is_local = not (submitter or project)
    if is_local and not (bundled or embedded):
        for warning in copy_warnings(plan, root):
            warn_once(f"warning: {file}: {warning}")
    with removed_if_refused(home, bundle.digest):
        bundle = _admitted(home, plan, file, root, bundle._replace(environment=environment), rule, is_local)
        templates: list[tuple[bytes, RunSpec | None]] = []
        common = {"submitter": submitter, "bundled": lambda: (bundle.digest, bundle.root), **owner._asdict()}
        common["environment"] = bundle.environment
        for declared, values in () if is_confined else plan.schedules:
            name = f"{project}.{plan.name}.{declared.name}".lstrip(".")
            named = msgspec.structs.replace(declared, name=name, created_at=now, project=project)
            template, named = prepare_schedule(home, folder / declared.plan, values, named, by, **common)
            templates.append((msgspec.msgpack.encode(named), template))
        scheduled = [template for _, template in templates if template]
        spec = _spec(
            home, run, plan, source, file, folder, bundle, outer, owner, earlier, is_local, scheduled
        )
        if problems := _slots_over_budget(plan, spec.demand):
            raise invalid(file, problems)
        if plan.tables and inputs is not None:
            from ...orchestration.parse.tables import with_tables

            files = root if is_local else bundle.root
            resolved, warnings = with_tables(plan, resolved, spec.manifests(), files, reads_paths=is_local)
            for warning in warnings:
                warn_once(f"warning: {warning}")
        if plan.triggers:
            from .schedule import of_triggers

            templates += [
                (msgspec.msgpack.encode(schedule), None)
                for schedule in of_triggers(plan, spec, project, by, now)
            ]
        if home.has_database:
            from .unreplicated_data import refuse_data

            refuse_data(file, spec)
    # A worker checks its application's plan before it has a holder, and deploys that plan only as the holder.
    if not (bundled and embedded):
        send_to_holder(home, bundle.digest)
    return msgspec.structs.replace(
        spec,
        triggers=plan.triggers,
        schedules=templates,
        inputs=codec.encode_record(resolved),
        submitted_by=by,
        submitted_at=now,
        idempotency_key=idempotency_key,
        rank_by=rank_by,
        project=project,
        submitter=submitter,
        code_from="" if project else str(root),
        bundle=bundle.digest,
    )


def _parsed(source: bytes, file: str, earlier: RunSpec | None) -> Plan:
    """Parse a plan, as a stored one if it is the text that the run's `earlier` spec has."""
    is_stored = earlier is not None and earlier.plan_source == source
    return stored_plan(source, file) if is_stored else parse(source, file)


class Owner(NamedTuple):
    """The project that owns a plan, and the limits that the project places on the plan."""

    project: str
    rule: Rule
    density: int  # The number of agents per process, unless the plan sets it.
    trusted: Inspect | None = None


def prepare_schedule(
    home: Home,
    plan_path: Path,
    inputs: Mapping[str, Any],
    schedule: Schedule,
    by: str,
    density: int,
    **more: Any,
) -> tuple[RunSpec, Schedule]:
    """Return the template for a schedule's runs, and the schedule that refers to it. `more` is passed to `prepare`."""
    from .schedule import check_schedule

    source, folder = read_plan(plan_path), plan_path.resolve().parent
    resolved, named = check_schedule(plan_path, source, inputs, schedule, by)
    spec = prepare(home, source, str(plan_path), folder, resolved, by=by, density=density, **more)
    return spec, msgspec.structs.replace(named, template=spec.run)


def _admitted(
    home: Home, plan: Plan, file: str, folder: Path, code: Code, rule: Rule, is_local: bool
) -> Code:
    """Check the plan with `rule`, and return a copy of `code` that carries the plan's environment variables and working folder.

    If the plan declares no environment, `code` keeps the environment of the parent plan. Raises `PlanInvalid` if `rule` finds
    problems.
    """
    if refused := list(rule(plan)):
        raise invalid(file, refused)
    path = str(folder / Path(file).name) if is_local else file
    environment, setup = code.environment, Setup(path)
    if plan.environment is not None:
        from .environment import refuse_local_files, stored_environment

        if not is_local:
            refuse_local_files(plan.environment)
        environment = stored_environment(home, plan.environment, folder, code.digest)
    if environment is not None:
        setup = Setup(path, environment.variables(home), environment.workdir, environment.scratch_files)
    return code._replace(environment=environment, setup=setup)


def _spec(
    home: Home,
    run: str,
    plan: Plan,
    source: bytes,
    file: str,
    folder: Path,
    bundle: Code,
    outer: tuple[Path, ...],
    owner: Owner,
    earlier: RunSpec | None,
    is_local: bool,
    scheduled: Sequence[RunSpec] = (),
) -> RunSpec:
    """Build the spec of a plan and of its sub-plans, without inputs. `outer` holds the files of the enclosing plans."""
    plan, problems = _with_prices(plan, earlier)
    if owner.trusted:
        from .dependencies import with_dependencies

        plan = with_dependencies(plan, bundle.root)
    if lacking := missing_extras(plan, {}):
        raise invalid(file, lacking)
    manifests = manifests_of(home, plan, bundle, owner.trusted)
    for name, manifest in manifests.items():
        check_version(manifest.get("api_version"), plan.agents[name].use)
    problems += missing_extras(plan, manifests)
    problems += [*_check_once(plan, manifests), *_unknown_connectors(home, plan), *_misplaced(plan, bundle)]
    problems += not_well_known(plan)
    problems += _unknown_councils(home, plan, owner.project)
    plans: dict[str, RunSpec] = {}
    for task in (*plan.tasks.values(), *plan.closing.values()):
        if task.plan is None:
            continue
        path = (outer[-1].parent / task.plan).resolve()
        problem = _sub_plan_problem(plan, task, path, folder, outer)
        if problem:
            problems.append(Problem.at("plan.subplan", task.position, *problem))
        elif task.plan not in plans:
            text, name = read_plan(path), str(path.relative_to(folder.resolve()))
            before = earlier.plans.get(task.plan) if earlier else None
            inner = _parsed(text, name, before)
            if plan.refuses_ungoverned:
                inner = replace(inner, refuses_ungoverned=True)
            if inner.repeated_tools is None:
                inner = replace(inner, repeated_tools=plan.repeated_tools)
            if inner.step_limits_s is None:
                inner = replace(inner, step_limits_s=plan.step_limits_s)
            if inner.serves:
                message = f"{task.plan} has no tasks: a run of it serves calls and does not end"
                hint = "submit it by itself, and call its agents"
                problems.append(Problem.at("plan.subplan", task.position, message, hint))
            code = _admitted(home, inner, name, path.parent, bundle, owner.rule, is_local)
            plans[task.plan] = _spec(
                home, run, inner, text, name, folder, code, (*outer, path), owner, before, is_local
            )
        if not problem and task.budget:
            from .model_settings import uncounted_searches

            # The task's budget limits the child run, which needs a share of it for each plan that it runs in turn.
            inner = stored_plan(plans[task.plan].plan_source, plans[task.plan].plan_file)
            problems += [
                Problem.at("plan.subplan", nested.position, *short)
                for nested in (*inner.tasks.values(), *inner.closing.values())
                if nested.plan and (short := _missing_share(nested, task.budget))
            ] + uncounted_searches(inner, task.budget)
    here, root, serves = outer[-1].parent, outer[0].parent, plan.serves
    is_in_place = False
    if bundle.application_folder is not None:
        from ...compute.application_files import is_left_out

        # The bundle has the rules and folders of the application's own plans. Any other plan reads them from the real folder.
        is_in_place = outer[0].is_file() and is_left_out(
            bundle.root, outer[0].relative_to(bundle.application_folder)
        )
    if any("folders" in manifest for manifest in manifests.values()):
        from .folders import with_folder_agents

        plan, more = with_folder_agents(
            plan,
            manifests,
            None if is_in_place else bundle.root,
            here.relative_to(root),
            root if is_local else None,
        )
        problems += more
    workspace_defaults = {
        name: manifest["workspace"] for name, manifest in manifests.items() if "workspace" in manifest
    }
    if users := [
        name
        for name, has in workspace_defaults.items()
        if plan.agents[name].config.get("workspace", has) is True
    ]:
        from .workspace import with_workspace

        plan, more = with_workspace(plan, users, manifests)
        problems += [*more, *owner.rule(replace(plan, agents={WORKSPACE: plan.agents[WORKSPACE]}))]
    if added := {name: agent for name, agent in plan.agents.items() if name not in manifests}:
        manifests |= manifests_of(home, replace(plan, agents=added), bundle)
    bound = None if bundle.is_confined else lambda: inner_plans([*plans.values(), *scheduled])
    files = root if is_in_place else bundle.root
    rules, of_rules = checked_rules(plan, file, files / here.relative_to(root), files, manifests, bound)
    if problems := problems + of_rules:
        raise invalid(file, problems)
    check_memories(plan, file, manifests)
    packed = Path(bundle.digest, here.relative_to(root))
    # Uploaded code lies in a temporary folder, so substitute a fixed path. Each tool server's type name includes a hash of this
    # path, and must stay the same when the plan is updated.
    if owner.trusted:
        here = home.code / "uploaded" / plan.name
    types, pools = _pools(_with_folders(plan, here, packed), run, bundle, manifests, owner.project)
    return RunSpec(
        run=run,
        plan_source=source,
        plan_file=file,
        inputs=b"",
        types=types,
        pools=pools,
        submitted_by="",
        submitted_at=0.0,
        plans=plans,
        plan=plan.name,
        serves=serves,
        chat_approvals=plan.chat_approvals,
        rolls_back=plan.rolls_back,
        retry_after_update_s=plan.retry_after_update_s or 0.0,
        message_limits={name: limits for name in serves if (limits := plan.agents[name].message_limits)},
        rules=rules or msgspec.UNSET,
        demand=demand_of(plan, types, pools, [inner.demand for inner in plans.values()], owner.density),
    )


def _check_once(plan: Plan, manifests: Mapping[str, dict[str, Any]]) -> list[Problem]:
    """Run `check`, unless the same plan text has already passed with the same manifests and configurations (including prices)."""
    configs = [agent.config for agent in plan.agents.values()]
    key = hashlib.sha256(repr((plan.digest, configs, manifests)).encode()).digest()
    if _passed.get(key):
        return []
    if not (problems := check(plan, manifests)):
        _passed.put(key, True, len(key))
    return problems


def _with_prices(plan: Plan, earlier: RunSpec | None) -> tuple[Plan, list[Problem]]:
    """Return the plan with its models' prices filled in, and any problems.

    A model that is defined identically in `earlier` keeps the prices and settings that it had there.
    """
    models = agents.models_of(plan.agents.values())
    if not models:
        return plan, []
    from .model_settings import with_prices

    unchanged = {}
    if earlier is not None:
        written = stored_plan(earlier.plan_source, earlier.plan_file).agents
        configs = {kind: config for use in earlier.pools for kind, config in use.spec.configs.items()}
        same = (
            model.name
            for model in models
            if model.name in written and written[model.name].config == model.config
        )
        unchanged = {name: configs[earlier.types[name]] for name in same}
    return with_prices(plan, time.time(), unchanged)


def _with_folders(plan: Plan, folder: Path, packed: Path) -> Plan:
    """Return the plan with two paths added to the config of each tool server that has a `command`.

    `folder` is the plan's folder, and `packed` is that folder's copy in the bundle.
    """
    places = {"folder": str(folder), "packed": str(packed)}
    servers = {
        name: replace(agent, config={**agent.config, **places})
        for name, agent in plan.agents.items()
        if agent.use == agents.TOOL_SERVER and "command" in agent.config
    }
    return replace(plan, agents={**plan.agents, **servers}) if servers else plan


def _unknown_councils(home: Home, plan: Plan, tenant: str) -> list[Problem]:
    """Return a problem for each approval task whose council (a group of voters) is unknown or not open to `tenant`."""
    problems = []
    for task in plan.tasks.values():
        if task.gate is not None and (name := council_of(task.gate.approvers)):
            from ...consensus.council.store import CouncilStore

            try:
                CouncilStore(home).council(name, tenant)
            except NotFound as error:
                problems.append(Problem.at("plan.value", task.position, error.message, error.hint))
    return problems


def _unknown_connectors(home: Home, plan: Plan) -> list[Problem]:
    """Return a problem for each connector in an agent's `effects` that effects.yaml does not define. Raises `EffectsInvalid`."""
    if not any(agent.effects for agent in plan.agents.values()):
        return []
    from ...governance.effects.configuration import FILE_NAME, parse_yaml

    file = home.root / FILE_NAME
    return list(unknown_connectors(plan, parse_yaml(file.read_bytes()).connectors if file.exists() else ()))


def _misplaced(plan: Plan, code: Code) -> list[Problem]:
    """Return a problem for each agent that sets `node` although it must run on the cluster's control node."""
    has_workdir = bool(code.environment and code.environment.workdir)
    return [
        Problem.at(
            "plan.value",
            agent.position,
            f"agents.{agent.name}.node: {agent.use} runs on the control node only",
            "leave node out" if agent.use in AT_CONTROL else "leave node out, or the plan's workdir",
        )
        for agent in plan.agents.values()
        if agent.node
        and (agent.use in AT_CONTROL or (has_workdir and not is_own(agent.use) and not is_contained(agent)))
    ]


def _slots_over_budget(plan: Plan, demand: Demand) -> list[Problem]:
    """Return a problem if the machines that the run needs (`demand`) could cost its whole budget, at the plan's `slot_price`."""
    budget = plan.limits.budget.get(USD_MICRO)
    if demand.bid is None or budget is None:
        return []
    from ...governance.projects.slot_market import most

    if (slots := most(demand)) < budget:
        return []
    (kind,) = plan.limits.slot_price
    at = next(agent.position for agent in plan.agents.values() if agent.node == kind)
    message = (
        f"the run takes {demand.on(kind).slots} slots of {kind}, which may cost {dollars(slots)} until its deadline, "
        f"and limits.budget has {dollars(budget)} for everything"
    )
    hint = "lower limits.slot_price, limits.deadline or the agents' `density`, or raise limits.budget.usd"
    return [Problem.at("plan.value", at, message, hint)]


def not_well_known(plan: Plan) -> list[Problem]:
    """Return a problem for each invalid declaration of a memory agent.

    All plans share the memory agents. A plan must therefore give such an agent a `key`, and no settings of its own.
    """
    problems = []
    for agent in plan.agents.values():
        if agent.use not in WELL_KNOWN.values():
            continue
        plain = replace(_plain(agent.name, agent.use), position=agent.position, key=agent.key)
        if agent.key is None:
            message, hint = f"agents.{agent.name} lacks its key", 'such as key: "${{ inputs.user }}"'
            problems.append(Problem.at("plan.missing", agent.position, message, hint))
        elif agent != plain:
            message = f"agents.{agent.name}: all plans share {agent.use}, which takes nothing but use and key"
            problems.append(Problem.at("plan.value", agent.position, message, "remove the rest"))
    return problems


def _sub_plan_problem(
    plan: Plan, task: TaskSpec, path: Path, folder: Path, outer: tuple[Path, ...]
) -> tuple[str, str] | None:
    """Return an error message and a hint if the task cannot run the sub-plan at `path`, or else None."""
    if not path.is_relative_to(folder.resolve()):
        return f"{task.plan} is outside {folder}", "move it beside this plan, or below it"
    if not path.is_file():
        return f"there is no plan at {path}", "paths are relative to the plan that names them"
    if path in outer:
        return f"{task.plan} runs itself again", "remove the cycle: such a plan never ends"
    if len(outer) >= NESTED_MAX:
        return (
            f"plans are nested deeper than {NESTED_MAX} levels",
            "run some of the inner plans from an outer one",
        )
    if any("." in limit for limit in plan.limits.budget):
        return (
            f"task {task.name} runs another plan, which this plan's limits by period would not cover",
            "move per_day, per_month and per_person to the inner plan",
        )
    return _missing_share(task, plan.limits.budget)


def _missing_share(task: TaskSpec, units: Iterable[str]) -> tuple[str, str] | None:
    """Return an error message and a hint if a task that runs another plan has no budget in one of the limited `units`."""
    if short := sorted(unit for unit in units if unit not in task.budget):
        return (
            f"task {task.name} runs another plan and has no share of the budget: {', '.join(short)}",
            f"set its share: tasks.{task.name}.budget",
        )
    return None


def manifests_of(
    home: Home, plan: Plan, bundle: Code, inspect: Inspect | None = None
) -> dict[str, dict[str, Any]]:
    """Return the manifest of each agent, by its name in the plan."""
    contained = {(agent.image, agent.use) for agent in plan.agents.values() if is_contained(agent)}
    uses = {agent.use for agent in plan.agents.values() if not is_contained(agent)}
    # Inspect sandboxed agents first, so that a machine without sandboxes fails before any of the plan's code has run.
    in_sandbox = {
        image: bundle.contained_manifests(home, sorted(use for at, use in contained if at == image), image)
        for image in sorted({image for image, _ in contained})
    }
    builtin = sorted(filter(is_own, uses))
    manifests = own_code().manifests(home, builtin) if builtin else {}
    for agent in plan.agents.values():
        if inspect and agent.runtime_env and agent.use not in manifests:
            alike = {other.use for other in plan.agents.values() if other.runtime_env == agent.runtime_env}
            manifests |= inspect(
                bundle.digest, sorted(alike - manifests.keys()), _task_environment(agent, bundle)
            )
    manifests |= bundle.manifests(home, sorted(uses - manifests.keys()))
    return {
        name: (in_sandbox[agent.image] if is_contained(agent) else manifests)[agent.use]
        for name, agent in plan.agents.items()
    }


def _task_environment(agent: AgentSpec, code: Code) -> dict[str, Any]:
    """Return the Ray runtime environment for inspecting an agent. Ray logs it, so it contains only references to secrets."""
    if code.environment is None:
        return dict(agent.runtime_env)
    from ...compute.environment import OF_TASK

    variables = {
        **agent.runtime_env.get("env_vars", {}),
        OF_TASK: msgspec.json.encode(code.environment).decode(),
    }
    return {**agent.runtime_env, "env_vars": variables}


def is_contained(agent: AgentSpec) -> bool:
    return agent.isolation is Isolation.CONTAINER


def _plain(name: str, use: str, isolation: Isolation = Isolation.CELL) -> AgentSpec:
    """Return an agent spec with default settings."""
    return AgentSpec(name, use, 1, 1, isolation, None, None, None, {}, Restart(), Position("", 1, 1))


def invalid(file: str, problems: list[Problem]) -> PlanInvalid:
    plain = [msgspec.to_builtins(problem) for problem in problems]
    return PlanInvalid(f"{file} has {len(problems)} problem(s)", problems=plain)


def read_plan(plan_path: Path) -> bytes:
    """Read a plan file, up to one byte over the size limit, so that the parser can reject an oversized plan."""
    try:
        with plan_path.open("rb") as file:
            return file.read(DEFAULT_LIMITS.plan_bytes_max + 1)
    except OSError as error:
        raise UsageError(f"cannot read {plan_path}: {error.strerror}") from None


@_storing_code()
def single(
    home: Home,
    folder: Path,
    entry: str,
    isolation: Isolation | str,
    project: str = "",
    like: PoolSpec | None = None,
    image: str = "",
) -> tuple[PoolSpec, dict[str, dict[str, Any]]]:
    """Return the pool and the manifest for a single class that is deployed without a plan.

    `like` is the pool of an older version, from which the new pool takes its resources and placement.
    """
    if isolation not in list(Isolation):
        raise UsageError(f"isolation={isolation!r} is invalid: write one of {', '.join(Isolation)}")
    code = embedded_code(home, folder.resolve()) or Code(*pack(folder, home.code))
    # Convert `isolation` to the enum, because it is later compared with `is`. The plain string "container" would fail that
    # test, and the code would be imported outside a sandbox.
    agent = _plain("", entry, Isolation(isolation))
    if like is not None and like.environment:
        from ...compute.environment import Environment, store_values

        environment = Environment(**like.environment)
        setup = Setup("", environment.variables(home), environment.workdir, environment.scratch_files)
        # Copy the `env_file` values to the new bundle, or they are deleted with the old one.
        if environment.file_secret:
            values = Environment(file_secret=environment.file_secret).variables(home)
            environment = msgspec.structs.replace(
                environment, file_secret=store_values(home, code.digest, values)
            )
        code = code._replace(environment=environment, setup=setup)
    if like is not None:
        agent = replace(
            agent,
            density=like.density or None,
            cpu=like.cpu or None,
            memory_bytes=like.memory_bytes or None,
            runtime_env=like.runtime_env,
            restart=Restart(like.strategy, like.restarts_max, like.window_s),
            image=image,
            node=like.node,
        )
    with removed_if_refused(home, code.digest):
        if is_contained(agent):
            manifest = code.contained_manifests(home, [entry], image)[entry]
        else:
            manifest = code.manifests(home, [entry])[entry]
        check_version(manifest.get("api_version"), entry)
    spec = _pool_of(agent, code, project, like=like)
    for message, hint in unclear_conditions(manifest):
        raise UsageError(f"{entry}: {message}", hint=hint)
    kind = _kind(agent, manifest["type"], spec.pool, code)
    entry, config = _class_and_config(agent, code, manifest)
    configs = {kind: config} if config else {}
    send_to_holder(home, code.digest)
    return msgspec.structs.replace(spec, types={kind: entry}, configs=configs), {kind: manifest}


def single_own(name: str, use: str, config: Mapping[str, Any]) -> PoolSpec:
    """Return the pool for AIP's built-in class `use`, deployed without a plan as the type `name`."""
    agent = replace(_plain(name, use), config=config)
    spec = _pool_of(agent, own_code(), "")
    kind = _kind(agent, name, spec.pool, own_code())
    return msgspec.structs.replace(spec, types={kind: use}, configs={kind: dict(config)})


def _pools(
    plan: Plan, run: str, bundle: Code, manifests: Mapping[str, dict[str, Any]], project: str
) -> tuple[dict[str, str], list[PoolUse]]:
    types: dict[str, str] = {}
    uses: dict[str, PoolUse] = {}
    for name, agent in plan.agents.items():
        code = own_code() if is_own(agent.use) else bundle
        # Agents with the same `together` value run on one node. All plans in a folder get the same value, for two reasons. They
        # share processes, and a plan shares files with its sub-plans.
        together = (
            f"{project}/{bundle.digest[:12]}" if plan.together and code is bundle and not agent.data else ""
        )
        has_plans_rules = code is bundle or agent.use in LLM_AGENTS
        spec = _pool_of(agent, code, project, together, plan if has_plans_rules else None)
        pool = spec.pool
        kind = types[name] = _kind(agent, manifests[name]["type"], pool, code)
        use = uses.get(pool) or PoolUse(spec, {})
        entry, config = _class_and_config(agent, code, manifests[name])
        more = msgspec.structs.replace(
            spec,
            types={kind: entry},
            configs={kind: config} if config else {},
            names={kind: (name,)},
            outside=frozenset({kind}) if is_egress(agent.use, agent.config) else frozenset(),
        )
        uses[pool] = PoolUse(
            use.spec.joined(more),
            {**use.manifests, kind: manifests[name]},
            (*use.dedicated, *_dedicated(agent, kind, run)),
            (*use.warm, *_warm(agent, kind, run)),
        )
    return types, list(uses.values())


def _kind(agent: AgentSpec, base: str, pool: str, code: Code) -> str:
    if not is_contained(agent):
        config = agent.config
        if agent.use == agents.TOOL_SERVER:
            # The type name includes a hash of the config, and a tool server loses its recorded effects if that name changes. So
            # leave out the path `packed`, which changes with every edit in the plan's folder. Also leave out `session: shared`,
            # since it is the default.
            config = {
                key: value
                for key, value in config.items()
                if key != "packed" and (key, value) != ("session", "shared")
            }
        configured = f".{digest_of_value(config)[:8]}" if config else ""
        kind = f"{base}{configured}@{pool}"
        if code.claim(kind, agent.use):
            return kind
    # The manifest of sandboxed code is untrusted, and could claim another class's type name. So always add a digest to the
    # name.
    return f"{base}.{digest_of_value([agent.use, agent.config, *filter(None, [agent.image])])[:8]}@{pool}"


def _class_and_config(
    agent: AgentSpec, code: Code, manifest: Mapping[str, Any]
) -> tuple[str, dict[str, Any]]:
    """Return the `module:Class` and configuration that run `agent`. For a sandboxed agent, the class is AIP's wrapper."""
    if not is_contained(agent):
        return agent.use, dict(agent.config)
    from aip.actors.sandboxed import sandboxed_entry

    limits = {} if agent.memory_bytes is None else {"memory_bytes": agent.memory_bytes}
    return sandboxed_entry(agent.use, code.root, manifest, agent.config, limits, agent.image)


def _pool_of(
    agent: AgentSpec, code: Code, project: str, together: str = "", like: Plan | PoolSpec | None = None
) -> PoolSpec:
    """Return the pool for an agent.

    `like` is the plan, or an older pool, from which the new pool takes settings such as `repeated_tools`.
    """
    if agent.use in WELL_KNOWN.values() or (agent.use in SERVED_BY.values() and not is_contained(agent)):
        return well_known_pool(project)
    environment = None if is_contained(agent) else code.environment
    has_workdir = bool(environment and environment.workdir)
    spec = PoolSpec(
        "",
        {},
        "" if is_contained(agent) else str(code.folder or ""),
        agent.density or _density(agent),
        agent.isolation.value,
        agent.cpu or 0.0,
        agent.memory_bytes or 0,
        dict(agent.runtime_env),
        agent.restart.strategy,
        agent.restart.max,
        agent.restart.within_s,
        at_control=agent.use in AT_CONTROL or bool(agent.data) or has_workdir,
        environment=msgspec.to_builtins(environment) or msgspec.UNSET,
        data=agent.data or msgspec.UNSET,
        node=agent.node,
        together="" if has_workdir else together,
        has_plan_rules=_has_plan_rules(agent, like) or msgspec.UNSET,
        refuses_ungoverned=bool(like and like.refuses_ungoverned) or msgspec.UNSET,
        repeated_tools=msgspec.UNSET if like is None or like.repeated_tools is None else like.repeated_tools,
        step_limits_s=(like.step_limits_s if like else None) or msgspec.UNSET,
        **(OF_PLAN if isinstance(like, Plan) else like.salt if like else {}),
    )
    return _named(code, spec, project)


def _has_plan_rules(agent: AgentSpec, like: Plan | PoolSpec | None) -> bool:
    """Return whether a plan's policy rules apply to `agent`.

    `like` is the source of the agent's pool settings: a plan, an older pool, or None. Only a plan can have rules. An agent with
    a `key` is exempt, since it also serves callers outside the plan.
    """
    return isinstance(like, Plan) and agent.key is None and like.rules is not None and like.rules.inline != []


def _density(agent: AgentSpec) -> int:
    if not is_contained(agent):
        # 0 stands for the platform's default number of agents per process. This value is hashed into the pool's id. Returning
        # the real number would change that id whenever the default changes.
        return 0
    return IMAGES_PER_CELL if agent.image else SANDBOXES_PER_CELL


def _named(code: Code, spec: PoolSpec, project: str) -> PoolSpec:
    """Return `spec` with its pool id set. The id is `project`, if any, followed by a hash of the code and the pool's settings."""
    bare = msgspec.structs.replace(
        spec, pool="", types={}, code_root="", configs={}, names={}, outside=frozenset()
    )
    digest = digest_of_value([code.digest, bare])[:12]
    return msgspec.structs.replace(spec, pool=f"{project}.{digest}" if project else digest)


def _warm(agent: AgentSpec, kind: str, run: str) -> list[str]:
    """Return the addresses of the replicas of `agent` that start with the run.

    An agent with a `key` has none: it is shared between runs, and starts on its first message.
    """
    replicas = range(agent.replicas_min) if agent.key is None else ()
    return [address_of(kind, run, agent.name, replica) for replica in replicas]


def _dedicated(agent: AgentSpec, kind: str, run: str) -> list[str]:
    if agent.isolation is not Isolation.PROCESS:
        return []
    return [address_of(kind, run, agent.name, replica) for replica in range(agent.replicas_max)]
