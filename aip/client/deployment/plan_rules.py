"""Reads the rules that a plan names or contains, and checks them against its tools."""

from __future__ import annotations

import os
import pkgutil
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from ...base.formats.amounts import OF_TRIGGER, unit_name, unit_of
from ...base.ids import PLAN_SETTING, SERVED_BY, WORKSPACE, WORKSPACE_CLASS
from ...errors import AIPError
from ...migrations.plans import stored_plan
from ...orchestration.parse import Problem, parse
from ...orchestration.plan import Plan, Position, RulesSpec

if TYPE_CHECKING:
    from aip.actors.records.run_spec import RunSpec

    from ...governance.policy.plan_rules import PlanRules
    from ...governance.policy.rules_file import RulesFile

# If a plan's folder has a file with one of these names, the plan must use it or explicitly decline it.
BESIDE = ("rules.yaml", "rules.yml")
CODE = "plan.rule"
UNKNOWN_HINT = (
    "correct the name; write a tool of an MCP server as tools.SERVER.TOOL; "
    "list the tools of frameworks and the names of ctx.effect under `runtime_tools`"
)

Manifests = Mapping[str, Mapping[str, Any]]
# Yields the plans that a plan's tasks and schedules run, directly or indirectly, with the manifests of their agents.
InnerPlans = Callable[[], Iterable[tuple[Plan, Manifests]]]


def unused_rules(plan: Plan, file: str, folder: Path) -> list[Problem]:
    """Return a problem for each unused rules file in the plan's folder. A plan with `rules: []` opts out of this check."""
    if plan.rules is not None and plan.rules.inline == []:
        return []
    named = os.path.normpath(plan.rules.file) if plan.rules else ""
    at = plan.rules.position if plan.rules else Position(file, 1, 1)
    return [
        Problem.at(
            CODE,
            at,
            f"{name} lies beside the plan, and the plan does not bring it into force",
            f"merge {name} into the plan's rules, or rename it"
            if plan.rules
            else f"add `rules: {name}` to the plan; or `rules: []` if the file is for `aip policy reload` or another plan",
        )
        for name in BESIDE
        if name != named and (folder / name).is_file()
    ]


def inner_files(plan: Plan) -> list[str]:
    """Return the files of the plans that this plan's tasks and schedules run, relative to its own."""
    tasks = (*plan.tasks.values(), *plan.closing.values())
    files = *(task.plan for task in tasks), *(schedule.plan for schedule, _ in plan.schedules)
    return [file for file in dict.fromkeys(files) if file]


def inner_plans(specs: Iterable[RunSpec]) -> Iterator[tuple[Plan, Manifests]]:
    """Yield the plans of these specifications and of their sub-plans, with the manifests of their agents."""
    for spec in specs:
        yield stored_plan(spec.plan_source, spec.plan_file), spec.manifests()
        yield from inner_plans(spec.plans.values())


def unbound_schedules(plan: Plan, file: str, folder: Path) -> Iterator[Problem]:
    """Yield a problem for each budget unit, data label or `untrusted` setting of a service that a scheduled plan lacks."""
    for name in dict.fromkeys(schedule.plan for schedule, _ in plan.schedules):
        from ...runtime.guard.sessions import declared_data  # Imported late: few plans have schedules.

        try:
            scheduled = parse((folder / name).read_bytes(), name)
        except AIPError, OSError:
            continue  # The check of the schedule reports this fault.
        at = Position(file, 1, 1)
        for unit in sorted(_limited_units(plan) - _limited_units(scheduled)):
            message = f"this service's budget does not bind the runs of {name}, which have no limit of {unit}"
            yield Problem.at(CODE, at, message, f"add `limits: {{budget: {{{unit}: AMOUNT}}}}` to {name}")
        for label in sorted({*declared_data(plan.labels)} - {*declared_data(scheduled.labels)}):
            message = f"this service's data label `{label}` does not bind the runs of {name}"
            yield Problem.at(CODE, at, message, f"add it to `metadata.labels.data` in {name}")
        own, other = (each.labels.get(PLAN_SETTING, "").strip() for each in (plan, scheduled))
        if own and other not in (own, "deny") and not (own == "approval" and other):
            message = (
                f"this service's `untrusted` setting does not bind the runs of {name}, whose own is laxer"
            )
            yield Problem.at(CODE, at, message, f"write the same `untrusted` setting in {name}")


def _limited_units(plan: Plan) -> set[str]:
    """Return the units that the plan's budget limits, or that each of its tasks with work limits."""
    units = {unit_of(limit) for limit in plan.limits.budget if not limit.startswith(OF_TRIGGER)}
    budgets = [set(task.budget) for task in (*plan.tasks.values(), *plan.closing.values()) if not task.gate]
    return set(map(unit_name, units | set.intersection(*budgets or [set()])))


def checked_rules(
    plan: Plan,
    file: str,
    folder: Path,
    root: Path,
    manifests: Manifests | None,
    inner: InnerPlans | None = None,
) -> tuple[bytes, list[Problem]]:
    """Return the encoded `PlanRules` of a plan in `folder` (empty if it has none), and the problems with those rules.

    A rules file must be inside `root`. If `manifests` is None, tool names are not checked. They are not checked either if
    the rules bind other plans and `inner` is None, since a name may be one of theirs.
    """
    problems = [*unused_rules(plan, file, folder), *unbound_schedules(plan, file, folder)]
    if plan.rules is None or plan.rules.inline == []:
        return b"", problems
    from aip.actors.guard.rule_conditions import check_book

    try:
        rules, runtime_tools = _opened(plan, folder, root).for_plan(
            plan.name, plan.labels.get(PLAN_SETTING, "")
        )
        check_book(rules.book())
    except AIPError as error:
        return b"", [*problems, Problem.at(CODE, plan.rules.position, error.message, error.hint)]
    plans = [] if manifests is None else [(plan, manifests)]
    unknown = list(_unknown(plans, rules, runtime_tools)) if plans else []
    if unknown and inner_files(plan):
        unknown = list(_unknown([*plans, *inner()], rules, runtime_tools)) if inner else []
    for message in unknown:
        fault, _, cure = message.partition("; ")
        problems.append(Problem.at(CODE, plan.rules.position, fault, cure or UNKNOWN_HINT))
    return rules.encode(), problems


def misread_effects(plan: Plan, folder: Path, plans: InnerPlans) -> list[Problem]:
    """Return a warning for each rule that reads `args.NAME` where it may name a `ctx.effect`. The rules must be valid.

    `plans` yields this plan and its inner plans. Only `runtime_tools` says which names may be those of effects.
    """
    if plan.rules is None or plan.rules.inline == []:
        return []
    from aip.actors.guard.rule_needs import Needs

    from ...governance.policy.rules import restricts

    rules, runtime_tools = _opened(plan, folder, folder).for_plan(
        plan.name, plan.labels.get(PLAN_SETTING, "")
    )
    needs = Needs(rules.book())
    reads = [
        (rule, name)
        for rule in rules.rules
        for name in sorted(needs.of(rule).of_call - needs.of(rule).of_effect)
    ]
    if not reads or not runtime_tools:
        return []
    agents = [((name, known["type"]), known) for _, manifests in plans() for name, known in manifests.items()]
    problems = []
    for rule, argument in reads:
        for listed in runtime_tools:
            effect = listed.rpartition(".")[2]
            named = [
                known["capabilities"]
                for names, known in agents
                if not known["open_ended"]
                and restricts([listed], names, effect)
                and restricts(rule.capability, names, effect)
            ]
            if _may_misread(named, argument):
                message = (
                    f"if {effect} is a ctx.effect, the rule {rule.name} cannot see its `{argument}`: "
                    f"`args.{argument}` belongs to the call that the agent is handling"
                )
                hint = f"write `effect.args.{argument}` for the effect's argument, or `call.args.{argument}` for the call's"
                problems.append(Problem.at(CODE, plan.rules.position, message, hint))
    return list(dict.fromkeys(problems))


def _may_misread(agents: Sequence[Mapping[str, Any]], argument: str) -> bool:
    """Return whether `args.ARGUMENT` is doubtful in a rule on a runtime tool of agents with these capabilities."""
    performers = [
        described for capabilities in agents for described in capabilities.values() if described.get("calls")
    ]
    if any(argument in described["input"].get("properties", ()) for described in performers):
        return True
    # An agent with `ask` may have a framework's tool of that name, whose arguments `args` does hold. If the name is an effect's
    # after all, no call has the argument, and the rule denies the effect.
    return bool(performers) and not any("ask" in capabilities for capabilities in agents)


def rules_to_name(plan: Plan, folder: Path) -> str | list[Any] | None:
    """Return the `rules` value that `aip plan upgrade` gives a plan without one, or None if it needs none.

    The value is the name of the rules file in `folder`. If that file is invalid, it is `[]`, which means "no rules".
    """
    if not (name := next((name for name in BESIDE if (folder / name).is_file()), "")):
        return None
    named = replace(plan, rules=RulesSpec(Position("", 1, 1), name, None, {}))
    # The problems of the plan's schedules say nothing about the rules file.
    return [] if checked_rules(replace(named, schedules=()), "", folder, folder, None)[1] else name


def _opened(plan: Plan, folder: Path, root: Path) -> RulesFile:
    from ...governance.policy.decision import BundleRejected
    from ...governance.policy.rules_file import BYTES_MAX, InlineRules, RulesFile

    assert plan.rules is not None
    if not (name := plan.rules.file):
        return InlineRules(Path(plan.rules.position.file).name, plan.rules.inline, plan.rules.lines)
    path = Path(os.path.abspath(folder / name))
    if Path(name).is_absolute() or not path.is_relative_to(os.path.abspath(root)):
        raise BundleRejected(
            f"the rules file {name} is outside the plan's folder",
            hint="move it into the plan's folder or a subfolder",
        )
    try:
        with path.open("rb") as opened:
            return RulesFile(name, opened.read(BYTES_MAX + 1), is_of_plan=True)
    except OSError as error:
        raise BundleRejected(
            f"cannot read the rules {name}: {error.strerror}",
            hint="check that the path is relative to the plan, and that no ignore file excludes it",
        ) from None


def _unknown(
    plans: Iterable[tuple[Plan, Manifests]], rules: PlanRules, runtime_tools: Sequence[str]
) -> Iterator[str]:
    from aip.actors.guard.rule_names import KnownTool, unknown_names

    tools = list[KnownTool]()
    agents = (
        (plan, name, manifest)
        for plan, manifests in plans
        for name, manifest in (*_added_agents(plan, manifests), *manifests.items())
    )
    for plan, name, manifest in agents:
        names = name, manifest["type"]
        capabilities: dict[str, Mapping[str, Any]] = dict(manifest["capabilities"])
        allowed = plan.agents[name].config.get("allow") if name.startswith("tools.") else None
        if allowed and not any("*" in tool for tool in allowed):
            capabilities |= {tool: {} for tool in allowed}
        elif manifest[
            "open_ended"
        ]:  # This agent's tools are known only at run time, so accept every tool that the rules name for it.
            capabilities |= {tool: {} for tool in _tools_named(rules, name)}
        # A capability may have the name of the `ctx.effect` in it, so a name can be listed twice.
        tools += [KnownTool(names, tool, {}) for tool in runtime_tools if "." not in tool]
        tools += [KnownTool(names, tool, described) for tool, described in capabilities.items()]
    declared = (tool.rpartition(".") for tool in runtime_tools if "." in tool)
    return unknown_names(
        rules.book(), [*tools, *(KnownTool((agent,), tool, {}) for agent, _, tool in declared)]
    )


def _added_agents(plan: Plan, manifests: Manifests) -> Iterator[tuple[str, Mapping[str, Any]]]:
    """Yield the name and manifest of each agent that AIP adds to the plan for `knowledge`, `skills` or `workspace`.

    Agents that are already in `manifests` are skipped.
    """
    from ...agent.base import manifest
    from ...agent.folders import agent_name
    from .folders import named_folders

    uses = {
        agent_name(setting, folder): SERVED_BY[setting]
        for _, setting, folder in named_folders(plan, manifests)
    }
    if any(
        plan.agents[name].config.get("workspace", known.get("workspace")) for name, known in manifests.items()
    ):
        uses[WORKSPACE] = WORKSPACE_CLASS
    return (
        (name, manifest(pkgutil.resolve_name(use))) for name, use in uses.items() if name not in manifests
    )


def _tools_named(rules: PlanRules, agent: str) -> Iterator[str]:
    from aip.actors.guard.rule_names import patterns_of

    for _, pattern in patterns_of(rules.book()):
        if pattern.startswith(f"{agent}."):
            yield pattern.removeprefix(f"{agent}.").replace("*", "any")
        elif pattern in (agent, "tools.*", "*"):
            yield "any"
