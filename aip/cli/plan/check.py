"""`aip plan check | graph | schema`, and the helpers with which other commands read and check a plan file.

A plan's code never runs in this process. Its agents' capabilities are read in a child process, or in a sandbox for agents with
`isolation: container`.
"""

from __future__ import annotations

import os
import time
from collections.abc import Iterator, Mapping
from dataclasses import asdict, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...errors import AIPError, NotFound, PlanInvalid, UsageError, from_record
from ...migrations.versions import check_version
from ...storage import stores
from ...storage.settings import DATABASE_URL, DEFAULT_LIMITS
from ..framework import text
from ..framework.arguments import collect_inputs, input_option
from ..framework.command import Command, chosen_output
from ..framework.output import DrawnPlanInvalid, show_value
from ..framework.session import Client, Session, current_session

if TYPE_CHECKING:
    from ...client.deployment.plan_rules import InnerPlans, Manifests
    from ...compute.inspection import Setup
    from ...governance.policy.rules import RuleBook
    from ...orchestration.parse import Problem
    from ...orchestration.plan import Plan

PLAN = click.Path(path_type=Path)


def read_file(path: Path) -> bytes:
    """Read a plan file, up to one byte past the size limit so that the parser can reject an oversized file."""
    try:
        with path.open("rb") as file:
            return file.read(DEFAULT_LIMITS.plan_bytes_max + 1)
    except FileNotFoundError:
        raise NotFound(
            f"there is no plan at {path}", hint="write one with `aip init`, or name another file"
        ) from None
    except IsADirectoryError:
        raise UsageError(f"{path} is a folder", hint=f"name the plan in it: {path / 'plan.yaml'}") from None
    except PermissionError:
        raise UsageError(f"you have no permission to read {path}") from None


def parse_file(path: Path) -> Plan:
    """Parse a plan. Raises `DrawnPlanInvalid` with all problems."""
    from ...orchestration.parse import parse

    source = read_file(path)
    try:
        return parse(source, str(path), DEFAULT_LIMITS)
    except PlanInvalid as error:
        raise DrawnPlanInvalid(error, source) from None


def check_file(path: Path, client: Client, outer: Setup | None = None) -> Plan:
    """Parse a plan, and check its calls against the capabilities of its agents."""
    from ...base.ids import WELL_KNOWN
    from ...orchestration.parse import check

    plan = parse_file(path)
    with_prices(plan, path)
    if any(agent.use in WELL_KNOWN.values() for agent in plan.agents.values()):
        from ...client.deployment.build import not_well_known

        if problems := not_well_known(plan):
            raise refusal(path, "does not match its agents", problems)
    setup = _setup(plan, path, outer)
    problems = check(plan, by_agent := manifests(plan, path, client, setup))
    if any("folders" in manifest for manifest in by_agent.values()):
        from ...client.deployment.folders import with_folder_agents

        problems += with_folder_agents(plan, by_agent, path.parent, Path(), path.parent)[1]
    if problems:
        raise refusal(path, "does not match its agents", problems)
    check_rules(plan, path, by_agent, lambda: _inner_plans(plan, path, path, client, setup, {path.resolve()}))
    for file in (path.with_name(schedule.plan) for schedule, _ in plan.schedules):
        # Skip a sub-plan that is a service: submission rejects it, and checking it could recurse.
        if not parse_file(file).serves:
            check_file(file, client, setup)
    return plan


def _inner_plans(
    plan: Plan, path: Path, root: Path, client: Client, outer: Setup, seen: set[Path]
) -> Iterator[tuple[Plan, Manifests]]:
    """Yield each plan that this plan runs and that is not in `seen`, with the manifests of its agents.

    The code of all these plans is imported from the folder of the outermost plan, `root`.
    """
    from ...client.deployment.plan_rules import inner_files

    for file in ((path.parent / name).resolve() for name in inner_files(plan)):
        if file not in seen and file.is_file():
            seen.add(file)
            inner = parse_file(file)
            setup = _setup(inner, file, outer)
            yield inner, manifests(inner, root, client, setup)
            yield from _inner_plans(inner, file, root, client, setup, seen)


def check_rules(plan: Plan, path: Path, known: Manifests | None, inner: InnerPlans | None = None) -> None:
    """Raise `DrawnPlanInvalid` if a plan's policy rules are invalid.

    `known` maps the plan's agents to their manifests. If it is None, the tool names in the rules are not checked.
    """
    from ...client.deployment.plan_rules import checked_rules

    if problems := checked_rules(plan, str(path), path.parent, path.parent, known, inner)[1]:
        raise refusal(path, "does not match its rules", problems)


def _setup(plan: Plan, path: Path, outer: Setup | None = None) -> Setup:
    """Return the setup for importing a plan's code. A sub-plan without its own environment uses `outer`, its parent's setup."""
    from ...compute.inspection import Setup

    setup = (outer or Setup(""))._replace(plan_file=str(path.absolute()))
    if (declared := plan.environment) is None:
        return setup
    from ...client.deployment.environment import known_values, workdir_of

    return setup._replace(
        variables=known_values(declared, path.parent, current_session().home),
        workdir=setup.workdir if setup.is_embedded else workdir_of(declared, path.parent),
        scratch_files=declared.scratch_files,
    )


def refusal(path: Path, fault: str, problems: list[Problem]) -> DrawnPlanInvalid:
    message = f"{path} {fault}: {text.count(len(problems), 'problem')}"
    return DrawnPlanInvalid(
        PlanInvalid(message, problems=[asdict(problem) for problem in problems]), read_file(path)
    )


def has_models(plan: Plan) -> bool:
    """Return whether a plan uses any model, so that callers can avoid importing the model modules."""
    from ...orchestration.parse.agents import models_of

    return bool(models_of(plan.agents.values()))


def with_prices(plan: Plan, path: Path) -> Plan:
    """Return the plan with current model prices. Raises `DrawnPlanInvalid` for unknown models or unsupported settings."""
    if not has_models(plan):
        return plan
    from ...client.deployment import model_settings

    priced, problems = model_settings.with_prices(plan, time.time(), {})
    if problems:
        raise refusal(path, "has models that cannot run", problems)
    return priced


def model_warnings(session: Session, plan: Plan, *, runs_here: bool = True) -> list[Problem]:
    """Return warnings about costs that budgets would not count, and about missing API keys if the plan runs locally."""
    if not has_models(plan):
        return []
    from ...client.deployment.model_settings import (
        incomplete_prices,
        unbounded_models,
        unnamed_keys,
        unused_prefixes,
    )
    from .models import missing_keys

    keys = missing_keys(plan, session.home) if runs_here and not session.is_remote else ()
    prices = incomplete_prices(plan, time.time())
    return [*keys, *unnamed_keys(plan), *unused_prefixes(plan), *prices, *unbounded_models(plan)]


def rules_in_force(session: Session) -> RuleBook | None:
    """Return the rules of the local platform's active policy, or None if they are unavailable."""
    if session.is_remote or not stores.POLICY.at(session.home).exists():
        return None
    from ...governance.policy.rollout import active_bundle
    from ...governance.policy.rules import RuleBook

    try:
        bundle = active_bundle(session.home)
    except AIPError:
        return None  # An unreadable policy is not the plan's fault. `aip policy show` reports the error.
    return None if bundle is None else RuleBook(bundle.data)


def rule_warnings(session: Session, plan: Plan, path: Path, outer: Setup | None = None) -> list[Problem]:
    """Return warnings for rules of the active policy that look like misspellings of this plan's capabilities."""
    if (book := rules_in_force(session)) is None or book.is_empty:
        return []
    from ...governance.policy.rule_typos import KnownAgent, typos
    from ...orchestration.parse import Problem

    agents = [
        KnownAgent((name, manifest["type"]), [*manifest["capabilities"], *_listed_tools(plan, name)])
        for name, manifest in manifests(plan, path, session.client, _setup(plan, path, outer)).items()
    ]
    return [
        Problem.at("plan.rule", plan.agents[typo.agent].position, typo.message, typo.suggestion)
        for typo in typos(book, agents)
    ]


def effect_warnings(session: Session, plan: Plan, path: Path, outer: Setup | None = None) -> list[Problem]:
    """Return warnings for the plan's rules that seem to read an effect's arguments, and read those of its call."""
    from ...client.deployment.plan_rules import misread_effects

    def plans() -> Iterator[tuple[Plan, Manifests]]:
        setup = _setup(plan, path, outer)
        yield plan, manifests(plan, path, session.client, setup)
        yield from _inner_plans(plan, path, path, session.client, setup, {path.resolve()})

    return misread_effects(plan, path.parent, plans)


def _listed_tools(plan: Plan, name: str) -> list[str]:
    allowed = plan.agents[name].config.get("allow") if name.startswith("tools.") else None
    return [tool for tool in allowed or () if "*" not in tool]


def manifests(
    plan: Plan, path: Path, client: Client, setup: Setup | None = None
) -> Mapping[str, Mapping[str, Any]]:
    """Return the manifest of each agent, which lists its capabilities, by the agent's name in the plan."""
    _check_extras(plan, path, {})
    folder = path.absolute().parent
    contained = {name: agent for name, agent in plan.agents.items() if agent.isolation == "container"}
    others = {name: agent.use for name, agent in plan.agents.items() if name not in contained}
    # Inspect sandboxed agents first: if no sandbox is available, none of the plan's code may run.
    by_image = {}
    for image in sorted({agent.image for agent in contained.values()}):
        uses = sorted({agent.use for agent in contained.values() if agent.image == image})
        by_image[image] = client.inspect_contained(folder, uses, image)
    setup = setup or _setup(plan, path)
    by_entry = client.inspect_code(folder, sorted(set(others.values())), setup) if others else {}
    by_agent = {name: by_image[agent.image][agent.use] for name, agent in contained.items()} | {
        name: by_entry[use] for name, use in others.items() if use in by_entry
    }
    for name, manifest in by_agent.items():
        check_version(manifest.get("api_version"), plan.agents[name].use)
    _check_extras(plan, path, by_agent)
    return by_agent


def _check_extras(plan: Plan, path: Path, known: Manifests) -> None:
    """Raise `DrawnPlanInvalid` if the plan would run in this installation, and needs an extra that it lacks."""
    from ...client.deployment.plan_extras import missing_extras

    if (problems := missing_extras(plan, known)) and not current_session().is_remote:
        raise refusal(path, "cannot run in this installation", problems)


def _checked_inputs(
    plan: Plan, path: Path, given: Mapping[str, Any], known: Manifests
) -> tuple[dict[str, int], list[Problem]]:
    """Check the given inputs and the defaults of tables. Return the number of rows of each table, and warnings."""
    from ...orchestration.parse import Problem, resolve_inputs
    from ...orchestration.parse.tables import with_tables

    optional = replace(
        plan, inputs={name: replace(spec, required=False) for name, spec in plan.inputs.items()}
    )
    values, said = with_tables(plan, resolve_inputs(optional, given), known, path.parent, reads_paths=True)
    rows = {name: len(values[name]) for name in plan.tables if values[name] is not None}
    parts = (line.rpartition("; ") for line in said)
    return rows, [
        Problem.at("check.unused", plan.inputs[plan.tables[0]].position, what, hint)
        for what, _, hint in parts
    ]


def _is_embedded(session: Session, plan: Plan) -> bool:
    """Return whether an application has run this plan on the state, or the state is a database without a run of it."""
    if session.is_remote:
        return False
    if any(session.home.code.glob(f"*.embedded-{plan.name}")):
        from ...compute.application_files import PARTIAL_FILE

        return any(session.home.code.glob(f"*/{PARTIAL_FILE}"))  # A move to Ray removes these files.
    return bool(os.environ.get(DATABASE_URL, "").strip()) and plan.name not in _running(session)


def _running(session: Session) -> set[str]:
    """Return the names of the plans that have unfinished runs."""
    from aip.actors.records.unfinished import unfinished_runs

    return {run.plan for run in unfinished_runs(session.home)}


def _has_run(session: Session, plan: Plan, is_embedded: bool) -> bool:
    """Return whether the state may hold something of this plan."""
    from ...storage import stores

    if session.is_remote or not stores.CHECKPOINTS.at(session.home).exists():
        return False
    from ...orchestration.stored_runs.index import RunIndex
    from ...orchestration.stored_runs.listing import RunList

    return is_embedded or bool(RunList(RunIndex(session.home).rows, session.home).of_plan(plan.name, 1))


def _against_store(session: Session, path: Path, is_embedded: bool) -> tuple[int, list[Problem]]:
    """Return how much waiting work was replayed, and warnings. Raises `StepsDiverged` if the release does not fit."""
    from ...orchestration.parse import Problem

    if is_embedded:
        from ...client.embedded.release_check import check_in_process

        outcome = check_in_process(session.home, path)
        if outcome.error is not None:
            raise from_record(outcome.error)
        replayed, warnings = outcome.replayed, outcome.warnings
    else:
        from ...client.deployment.build import prepare, read_plan
        from ...client.deployment.update_check import check_release, runs_of

        spec = prepare(session.home, read_plan(path), str(path), path.resolve().parent, None)
        replayed, warnings = check_release(session.home, spec, runs_of(session.home, spec), "the release")
    return replayed, [Problem("check.replay", str(path), 1, 1, warning, "") for warning in warnings]


@click.command(
    "check",
    cls=Command,
    examples="""
    aip plan check plan.yaml
    aip plan check plan.yaml -i claims=claims.csv
    aip plan check plan.yaml -o json
    aip plan check plan.yaml --embedded --home .aip
    """,
)
@click.argument("path", metavar="PLAN", type=PLAN)
@click.option(
    "--embedded/--no-embedded",
    default=None,
    help="Import the code as its application does: in place, from this folder, with files such as .env "
    "(default: if an application has run the plan on this state, or a database is named that has no run of it).",
)
@input_option("An input to check, such as a table with all its rows; repeatable.")
@click.option("--no-code", is_flag=True, help="Check only the file, not the capabilities of its agents.")
@click.option(
    "--clean-env", is_flag=True, help="Import the code without the variables that this shell exports."
)
def check(
    session: Session,
    path: Path,
    no_code: bool,
    clean_env: bool = False,
    embedded: bool | None = None,
    inputs: tuple[tuple[str, str], ...] = (),
) -> None:
    """Check a plan and every call in it, and show its models with their prices.

    If the plan has run here, this also checks the new code against its stored work, states, keys, sums and timers.

    Warnings do not change the exit code. Examples are a task that may receive null, and a model whose key is not set.
    """
    from ...orchestration.graph import critical_path, first_ready
    from ...orchestration.parse import render
    from ...orchestration.parse.check import cautions, unknown_connectors, unused_keys

    plan, setup, replayed = parse_file(path), None, 0
    if no_code:
        _check_extras(plan, path, {})
        check_rules(plan, path, None)
    else:
        from ...compute.inspection import Setup

        embedded = _is_embedded(session, plan) if embedded is None else embedded
        setup = Setup("", workdir=os.getcwd() * embedded, is_clean=clean_env, is_embedded=embedded)
        check_file(path, session.client, setup)
    warnings = [*unused_keys(plan), *cautions(plan), *model_warnings(session, plan)]
    tables: dict[str, int] = {}
    if inputs or plan.tables:
        known = {} if no_code else manifests(plan, path, session.client, _setup(plan, path, setup))
        tables, found = _checked_inputs(plan, path, collect_inputs(inputs), known)
        warnings += found
    for find in () if no_code else (rule_warnings, effect_warnings):
        warnings += find(session, plan, path, setup if embedded else None)
    if is_stored := not no_code and _has_run(session, plan, bool(embedded)):
        replayed, found = _against_store(session, path, bool(embedded))
        warnings += found
    if plan.schedules or plan.triggers:
        from ...orchestration.parse.schedules import cron_warnings

        warnings += cron_warnings(plan)
    if plan.triggers:
        from ...orchestration.parse.triggers import trigger_warnings

        warnings += trigger_warnings(plan)
    models: dict[str, Any] = {}
    lines = [f"{name}: {text.count(rows, 'row')}" for name, rows in tables.items()]
    if has_models(plan):
        from .models import described, model_lines

        models = described(plan, with_prices(plan, path))
        lines += model_lines(models)
    if any(agent.effects for agent in plan.agents.values()):
        from ..effects import configured_connectors

        warnings += unknown_connectors(plan, configured_connectors(session))
    longest, _ = critical_path(plan)
    result = {
        "plan": plan.name,
        "digest": plan.digest,
        "tasks": len(plan.tasks),
        "agents": len(plan.agents),
        "starts_with": first_ready(plan),
        "longest_chain": longest,
        "models": models,
        "warnings": [asdict(warning) for warning in warnings],
        **({"rows": tables} if tables else {}),
    }
    if plan.serves and not no_code and (embedded or is_stored):
        result["replayed"] = replayed
        session.say(f"replayed {text.count(replayed, 'piece')} of waiting work")
    if warnings and not session.machine:
        session.say(render(warnings, read_file(path)))
    tasks, agents = text.count(len(plan.tasks), "task"), text.count(len(plan.agents), "agent")
    line = f"{plan.name}: {tasks}, {agents}, longest chain {len(longest)}: no problem found"
    line += f", {text.count(len(warnings), 'warning')}" if warnings else ""
    show_value(session, result, lambda: session.write("\n".join([*lines, text.line(line)])))


@click.command("schema", cls=Command, examples="aip plan schema > plan.schema.json")
def schema() -> None:
    """Print the JSON Schema of plan.yaml, for editors."""
    from ...orchestration.parse.plan_schema import plan_schema

    current_session().write(text.pretty_json(plan_schema()))


@click.command(
    "graph",
    cls=Command,
    outputs=["text", "mermaid", "dot"],
    output_help="How to draw the graph, or the format of its data.",
    examples="""
    aip plan graph plan.yaml
    aip plan graph plan.yaml -o mermaid
    aip plan graph plan.yaml -o dot
    """,
)
@click.argument("path", metavar="PLAN", type=PLAN)
@click.option(
    "--format", "form", type=click.Choice(["tree", "mermaid", "dot"]), default="tree", help="The same as -o."
)
def graph(session: Session, path: Path, form: str) -> None:
    """Draw the dependencies of a plan's tasks, with the critical path."""
    from ...orchestration import graph as graphs

    drawings = {
        "tree": graphs.as_text,
        "text": graphs.as_text,
        "mermaid": graphs.as_mermaid,
        "dot": graphs.as_dot,
    }
    draw = drawings[chosen_output() or form]
    plan = parse_file(path)
    longest, _ = graphs.critical_path(plan)
    result = {
        "plan": plan.name,
        "needs": {name: list(needs) for name, needs in graphs.edges(plan).items()},
        "critical_path": longest,
    }
    show_value(session, result, lambda: session.write(draw(plan).rstrip("\n")))
