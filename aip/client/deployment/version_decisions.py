"""Finds the lines of a plan at which `aip/v3` behaves otherwise than older versions, for `aip plan upgrade`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from ...orchestration.parse import Problem
from ...orchestration.parse.agents import ANY_TOOL, MODEL_AGENTS, REMOTE_AGENT, TOOL_SERVER
from ...orchestration.plan import Plan
from .memory_settings import shares_memory
from .plan_rules import unbound_schedules

CODE = "plan.version"


def refusals(plan: Plan, path: Path) -> Iterator[Problem]:
    """Yield a problem for each setting that an older version accepts with a warning, and `aip/v3` refuses."""
    from ...models.llm_settings import NOT_SHARED, SHARED

    yield from unbound_schedules(plan, str(path), path.parent)
    for name, agent in plan.agents.items():
        if shares_memory(plan, agent.config.get("memory")):
            yield Problem.at(
                CODE, agent.position, SHARED % (name, agent.config["memory"]["name"]), NOT_SHARED
            )


def decisions(plan: Plan) -> Iterator[Problem]:
    """Yield a problem for each line at which `aip/v3` may hold or stop work that has gone on so far."""
    for agent in plan.agents.values():
        if agent.use == TOOL_SERVER and ANY_TOOL not in agent.config.get("effects", ()):
            message = (
                f"each tool of {agent.name} is now an effect, so a retry after its error waits for a person"
            )
            yield Problem.at(CODE, agent.position, message, "list the tools that only read under `safe`")
        elif agent.use == TOOL_SERVER and "repeat_after_errors" not in agent.config:
            message = f"a retry after an error of {agent.name} now waits for a person"
            yield Problem.at(CODE, agent.position, message, "decide such doubts with `aip effects`")
        elif agent.use == REMOTE_AGENT:
            message = (
                f"each call of {agent.name} is now an effect, so a retry after its error waits for a person"
            )
            yield Problem.at(
                CODE, agent.position, message, "list the skills that only read under `config.safe`"
            )
    if model := next((agent for agent in plan.agents.values() if agent.use in MODEL_AGENTS), None):
        message = "a model's second equal call of a tool that acts now waits for an approval"
        yield Problem.at(CODE, model.position, message, "give each tool that is meant to repeat `may_repeat`")
    for name, task in plan.tasks.items():
        if task.compensate:
            message = f"{name} can be undone, so its effects may no longer have keys that outlast it"
            yield Problem.at(CODE, task.position, message, "give them keys from `ctx.key`, or none")
    if plan.rules and plan.rules.inline != [] and plan.schedules:
        message = "a scheduled plan can no longer be submitted by hand, which escaped these rules"
        yield Problem.at(CODE, plan.rules.position, message, "start it with `aip schedule run`")
