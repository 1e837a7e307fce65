"""The rules for plans submitted over HTTP. They keep a plan's remote author from gaining access to this machine.

    kind of agent                             rule
    agents with `isolation: container`        allowed, since their code runs in a sandbox from its first import on
    AIP's built-in agents (`LLMAgent`, …)     allowed, since they run none of the author's code
    anything else                             allowed only if the platform's owner has permitted the project to use it

The rules also apply to nested plans. They are checked before any of the plan's code is imported. A plan submitted with a deploy
key (an access key for trusted code) is exempt from them.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Any

from ...base.ids import WORKSPACE_CLASS
from ...errors import NotFound, UsageError
from ...governance.projects import Project
from ...governance.projects.project import origin_of
from ...migrations.class_paths import current
from ...orchestration.parse import Problem
from ...orchestration.parse.vocabulary import CLOUD_KEYS
from ...orchestration.plan import AgentSpec, Isolation, Plan
from ...secret import resolve
from ...storage.settings import Home

OWN_AGENTS = frozenset(
    {
        "aip.memory:Memory",
        "aip.models:LLMAgent",
        "aip.models:ModelAgent",
        "aip.models.agent:ModelAgent",
        "aip.offers:Offer",
        "aip.protocols.a2a.remote_agent:RemoteAgent",
        "aip.protocols.mcp.tool_server:ToolServer",
        "aip.records:Records",
    }
)
ADDRESS_KEYS = ("url", "base_url")
_SECRET = re.compile(r"secret:([A-Za-z_][A-Za-z0-9_]*)")


def violations(plan: Plan, project: Project, *, has_code: bool) -> list[Problem]:
    """Return a problem for each thing in the plan that its project may not use."""
    problems = []
    for agent in plan.agents.values():
        place = agent.position
        for message, hint in _refused(agent, project, has_code):
            problems.append(Problem.at("plan.guest", place, message, hint))
    # The loop above has set `place` to an agent's position in the plan file. A plan with schedules or triggers always has an
    # agent.
    if feature := ("schedules" if plan.schedules else plan.triggers and "triggers"):
        problems.append(
            Problem("plan.guest", place.file, 1, 1, f"{feature} need a deploy key", "leave them out")
        )
    if plan.environment is not None:
        message = "env, env_file, workdir and scratch_files are for trusted code"
        hint = "pass settings as `config`, or ask the platform's owner for a deploy key"
        problems.append(Problem.at("plan.guest", plan.environment.position, message, hint))
    return problems


def missing_secrets(plan: Plan, home: Home) -> Iterator[Problem]:
    """Yield a problem for each missing secret that the plan's models or tools need.

    A plan submitted with a deploy key skips the other checks of this module, but not this one.
    """
    for agent in (spec for spec in plan.agents.values() if spec.use in OWN_AGENTS):
        at, used = agent.position, [agent.config.get(key) for key in ("api_key", "headers", "env")]
        for name in sorted({name for text in _texts(used) for name in _SECRET.findall(text)}):
            try:
                resolve(f"secret:{name}", home)
            except NotFound:
                message = f"{agent.name} needs the secret {name}, which the platform lacks"
                yield Problem.at("plan.missing", at, message, f"aip secret set {name}")


def _refused(agent: AgentSpec, project: Project, has_code: bool) -> Iterator[tuple[str, str]]:
    name = agent.name
    if current(agent.use) == WORKSPACE_CLASS:
        if not project.allows("workspace"):
            yield "a workspace would start programs on the platform", _grant(project, "workspace")
        return
    if agent.image and not project.allows(f"image:{agent.image}"):
        yield (
            f"{name} names the image {agent.image}, which is not this project's",
            _grant(project, f"image:{agent.image}"),
        )
    if agent.runtime_env:
        yield f"{name}.runtime_env runs code outside of a sandbox", "leave it out"
    if agent.use not in OWN_AGENTS and agent.isolation is not Isolation.CONTAINER:
        if not project.allows(f"agent:{agent.use}"):
            yield (
                f"{name} would run {agent.use} outside of a sandbox",
                "write isolation: container; or ask the platform's owner for a deploy key, or to grant an installed agent",
            )
        elif has_code:
            yield (
                f"{name} is installed on the platform, and code beside the plan could take its name",
                "submit the plan without code, or write isolation: container",
            )
    if "command" in agent.config and agent.use in OWN_AGENTS:
        yield f"{name} would start a program on the platform", "call a tool server by its url"
    for secret in sorted({secret for text in _texts(agent.config) for secret in _SECRET.findall(text)}):
        if not project.allows(f"secret:{secret}"):
            yield (
                f"{name} names the secret {secret}, which is not this project's",
                _grant(project, f"secret:{secret}"),
            )
    key = str(agent.config.get("api_key"))
    if key in CLOUD_KEYS and not project.allows(key):
        yield f"{name} would use the platform's credentials for {key}", _grant(project, key)
    for connector in agent.effects:
        if not project.allows(f"connector:{connector}"):
            yield (
                f"{name} names the connector {connector}, which is not this project's",
                _grant(project, f"connector:{connector}"),
            )
    if agent.use in OWN_AGENTS:
        for url in (agent.config[key] for key in ADDRESS_KEYS if key in agent.config):
            try:
                origin = origin_of(str(url))
            except UsageError as error:
                yield f"{name}: {error.message}", error.hint
                continue
            if not project.allows(f"origin:{origin}"):
                yield (
                    f"{name} would call {origin} from the platform's own network",
                    _grant(project, f"origin:{origin}"),
                )


def _grant(project: Project, use: str) -> str:
    return f"its owner grants it with: aip project grant {project.name} {use}"


def _texts(value: Any) -> Iterator[str]:
    """Yield every string in a configuration, including dictionary keys."""
    if isinstance(value, str):
        yield value
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from _texts(key)
            yield from _texts(item)
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _texts(item)
