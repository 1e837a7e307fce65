"""The agents and settings of a plan, for `platform(plan=…)`."""

from __future__ import annotations

import copy
import os
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path

from ..agent.base import manifest
from ..base.formats.amounts import OF_TRIGGER
from ..base.ids import SERVERS, type_name
from ..client.deployment.build import invalid, read_plan
from ..client.deployment.plan_rules import BESIDE, checked_rules
from ..migrations.versions import check_version
from ..models.scripted import ScriptedModel
from ..orchestration.parse import parse
from ..orchestration.parse.agents import MODEL_AGENTS, OUTSIDE
from ..orchestration.plan import Plan
from ..runtime.addresses import Service
from ..runtime.guard.sessions import PLAN_SETTING
from ..runtime.turns.agent_type import AgentType
from .settings import Settings


@contextmanager
def opened(
    path: Path, given: Sequence[AgentType], policy: str | os.PathLike[str] | None = None
) -> Iterator[tuple[list[AgentType], Settings]]:
    """Read a plan, and keep its folder on the import path during the block. Raises `PlanInvalid`.

    The test's environment variables and working folder take precedence over the plan's, so that a test keeps its own database.
    """
    plan, folder = parse(read_plan(path), str(path)), path.resolve().parent
    untrusted = plan.labels.get(PLAN_SETTING, "")
    added = {name: value for name, value in _variables_of(plan, folder).items() if name not in os.environ}
    os.environ.update(added)
    sys.path.insert(0, str(folder))
    try:
        kinds = _kinds_of(plan, folder, given)
        settings = Settings(
            plan.refuses_ungoverned,
            untrusted,
            plan.repeated_tools,
            _budget_of(plan),
            bool(plan.serves),
            _rules_of(plan, path, kinds, policy),
            _service_of(plan, kinds),
            plan.step_limits_s,
        )
        yield kinds, settings
    finally:
        for name in added:
            os.environ.pop(name, None)
        if str(folder) in sys.path:
            sys.path.remove(str(folder))


def _service_of(plan: Plan, kinds: Sequence[AgentType]) -> Service:
    """Describe the plan's agents for the resolver of addresses. A plan with tasks has no addresses `PLAN.NAME/KEY`."""
    classes = {
        kind.name: type_name(kind.load())
        for kind in kinds
        if kind.name in (plan.serves or plan.agents) and kind.name.partition(".")[0] not in SERVERS
    }
    return Service(plan.name if plan.serves else "", {name: name for name in classes}, classes=classes)


def _rules_of(
    plan: Plan, path: Path, kinds: Sequence[AgentType], policy: str | os.PathLike[str] | None
) -> bytes:
    """Return the plan's encoded rules.

    The names in the rules are checked, unless the test replaced an agent, since its stand-in may lack tools.
    """
    folder = path.resolve().parent
    if (
        plan.rules is None
        and policy is not None
        and Path(policy).resolve() in (folder, *(folder / name for name in BESIDE))
    ):
        return b""  # The test already enforces the plan's rules file, as its `policy`.
    manifests = None
    if plan.rules is not None:
        classes = {
            kind.name: kind.load()
            for kind in kinds
            if kind.name in plan.agents and kind.entry == plan.agents[kind.name].use
        }
        absent = {name: agent for name, agent in plan.agents.items() if name not in classes}
        if all(agent.use in MODEL_AGENTS | OUTSIDE for agent in absent.values()):
            manifests = {name: manifest(loaded) for name, loaded in classes.items()}
            manifests |= {name: {"type": name, "capabilities": {}, "open_ended": True} for name in absent}
    rules, problems = checked_rules(plan, str(path), folder, folder, manifests)
    if problems:
        raise invalid(str(path), problems)
    return rules


def _variables_of(plan: Plan, folder: Path) -> dict[str, str]:
    """Return the plan's environment variables, skipping missing secrets and `.env` files, which a test may not have."""
    if (declared := plan.environment) is None:
        return {}
    from ..client.deployment.environment import file_values
    from ..secret import PREFIX, is_reference

    files = tuple(name for name in declared.files or () if (folder / name).exists())
    variables = file_values(replace(declared, files=files), folder)
    for name, text in declared.env.items():
        if (value := os.environ.get(text.removeprefix(PREFIX)) if is_reference(text) else text) is not None:
            variables[name] = value
    return variables


def _kinds_of(plan: Plan, folder: Path, given: Sequence[AgentType]) -> list[AgentType]:
    """Return the plan's agent types, except tool servers and remote agents. A type in `given` replaces one of the same name."""
    kinds = {kind.name: copy.copy(kind) for kind in given}
    for name, agent in plan.agents.items():
        if agent.use in MODEL_AGENTS:
            model = kinds.setdefault(name, ScriptedModel(name))
            if isinstance(model, ScriptedModel):
                model.config = {
                    key: value or agent.config.get(key, value) for key, value in model.config.items()
                }
        elif name not in kinds and agent.use not in OUTSIDE:
            kinds[name] = AgentType(name, agent.use, str(folder), config=agent.config)
            check_version(manifest(kinds[name].load()).get("api_version"), name)
    return list(kinds.values())


def _budget_of(plan: Plan) -> dict[str, int] | None:
    """Return the plan's lowest limit for each unit, since a test has one person and no budget periods."""
    budget: dict[str, int] = {}
    for path, most in plan.limits.budget.items():
        if not path.startswith(OF_TRIGGER):
            unit = path.rpartition(".")[2]
            budget[unit] = min(most, budget.get(unit, most))
    return budget or None
