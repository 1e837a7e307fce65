"""The agents and settings of a plan, for `platform(plan=…)`."""

from __future__ import annotations

import copy
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

from ..base.formats.amounts import OF_TRIGGER
from ..client.deployment.build import read_plan
from ..models.scripted import ScriptedModel
from ..orchestration.parse import parse
from ..orchestration.parse.agents import MODEL_AGENTS, OUTSIDE
from ..orchestration.plan import Plan
from ..runtime.guard.sessions import PLAN_SETTING
from ..runtime.turns.agent_type import AgentType
from .settings import Settings


@contextmanager
def opened(path: Path, given: Sequence[AgentType]) -> Iterator[tuple[list[AgentType], Settings]]:
    """Read a plan, and have its folder on the import path meanwhile. Raises `PlanInvalid`."""
    plan, folder = parse(read_plan(path), str(path)), path.resolve().parent
    untrusted = plan.labels.get(PLAN_SETTING, "")
    sys.path.insert(0, str(folder))
    try:
        settings = Settings(
            plan.is_explicit,
            plan.refuses_ungoverned,
            untrusted,
            plan.repeated_tools,
            _budget_of(plan),
            bool(plan.serves),
        )
        yield _kinds_of(plan, folder, given), settings
    finally:
        if str(folder) in sys.path:
            sys.path.remove(str(folder))


def _kinds_of(plan: Plan, folder: Path, given: Sequence[AgentType]) -> list[AgentType]:
    """The plan's agents under their names. A `given` one stands in for that of its name, and nothing outside is reached."""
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
            kinds[name].load()
    return list(kinds.values())


def _budget_of(plan: Plan) -> dict[str, int] | None:
    """The lowest limit of each unit. A test has one person, and its budget has no periods."""
    budget: dict[str, int] = {}
    for path, most in plan.limits.budget.items():
        if not path.startswith(OF_TRIGGER):
            unit = path.rpartition(".")[2]
            budget[unit] = min(most, budget.get(unit, most))
    return budget or None
