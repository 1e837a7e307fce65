"""Refuses a plan that declares a feature whose extra the slim distribution lacks.

    the plan declares                                              extra
    an entry of `tools`, or an MCP server in `use`                 mcp
    an A2A agent in `use`                                          a2a
    AIP's memory in `use`                                          memory
    `knowledge`, or a `memory` that recalls, in config or class    memory
    `api_key: cloud:NAME`                                          NAME

What only an agent's code uses, such as `ctx.memory`, raises `ExtraMissing` when that code runs.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from typing import Any

from ...base.ids import SERVED_BY, WELL_KNOWN
from ...base.system.extras import lacks, missing
from ...orchestration.parse import Problem
from ...orchestration.parse.agents import MODEL_AGENTS, REMOTE_AGENT, TOOL_SERVER
from ...orchestration.parse.vocabulary import CLOUD_KEYS
from ...orchestration.plan import AgentSpec, Plan

BY_CLASS = {
    TOOL_SERVER: "mcp",
    REMOTE_AGENT: "a2a",
    WELL_KNOWN["memory"]: "memory",
    SERVED_BY["knowledge"]: "memory",
}


def missing_extras(plan: Plan, manifests: Mapping[str, Mapping[str, Any]]) -> list[Problem]:
    """Return a problem for each missing extra. Call it first without `manifests`, since reading those imports the packages."""
    return [
        Problem.at("plan.extra", agent.position, error.message, error.hint)
        for name, agent in plan.agents.items()
        for extra, key in _needs(agent, manifests.get(name))
        if lacks(extra)
        for error in [missing(extra, f"{name}{key}")]
    ]


def _needs(agent: AgentSpec, manifest: Mapping[str, Any] | None) -> Iterator[tuple[str, str]]:
    """Yield each extra that an agent needs, with the setting that needs it."""
    if agent.use in BY_CLASS:
        yield BY_CLASS[agent.use], ""
    if agent.use in MODEL_AGENTS and (key := agent.config.get("api_key")) in CLOUD_KEYS:
        yield key.partition(":")[2], ": `api_key`"
    # `LLMAgent` is the only class of AIP with the setting `knowledge`, and it also has the setting `memory`.
    if manifest and "knowledge" in (folders := manifest.get("folders", {})):
        from ...agent.folders import recalls  # Imported late: other plans are checked without `aip.agent`.

        if agent.config.get("knowledge", folders["knowledge"]):
            yield "memory", ": `knowledge`"
        if recalls(agent.config["memory"]) if "memory" in agent.config else manifest.get("recalls"):
            yield "memory", ": `memory`"
