"""Adds the workspace agent to a plan. All of the plan's agents that set `workspace: true` share this agent."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

from aip.actors.sandboxed import host_features

from ...agent.folders import agent_name
from ...base.ids import WORKSPACE, WORKSPACE_CLASS
from ...compute.sandbox.commands.client import require_commands
from ...orchestration.parse import Problem
from ...orchestration.plan import AgentSpec, Isolation, Plan, Restart


def with_workspace(
    plan: Plan, users: list[str], manifests: Mapping[str, Mapping[str, Any]]
) -> tuple[Plan, list[Problem]]:
    """Return the plan with a workspace agent for the agents in `users`, and any problems. Raises `HostFeatureMissing`."""
    require_commands(host_features())
    agents, problems, skills = dict(plan.agents), [], {}
    for agent in (plan.agents[name] for name in users):
        at, folders = agent.position, manifests[agent.name].get("folders")
        if agent.isolation is Isolation.CONTAINER and "workspace" not in agent.config:
            message = f"agents.{agent.name}: sandboxed code cannot give itself a workspace"
            problems.append(
                Problem(
                    "plan.value",
                    at.file,
                    at.line,
                    at.column,
                    message,
                    "add `workspace: true` to its `config`",
                )
            )
        folder = (
            agent.config.get("skills", folders["skills"])
            if isinstance(folders, dict) and "skills" in folders
            else ""
        )
        if folder and (served := plan.agents.get(agent_name("skills", str(folder)))):
            skills[served.name] = served.config.get("version", "")
            agents[served.name] = replace(served, config={**served.config, "has_workspace": True})
    if WORKSPACE in agents:
        at, message = (
            agents[WORKSPACE].position,
            f"agents.{WORKSPACE}: this name is that of the plan's workspace",
        )
        problems.append(Problem.at("plan.value", at, message, "rename the agent"))
    spec = AgentSpec(WORKSPACE, WORKSPACE_CLASS, 1, 1, Isolation.CELL, None, None, None, {}, Restart(), at)
    agents[WORKSPACE] = replace(spec, config={"skills": skills} if skills else {})
    return replace(plan, agents=agents), problems
