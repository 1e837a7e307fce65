"""Turns the dependencies in the pyproject.toml of deployed code into a Ray runtime environment."""

from __future__ import annotations

import tomllib
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import Any

import msgspec
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from ...base.formats.text_file import decoded
from ...base.ids import OWN_CODE
from ...base.system.extras import SLIM, WHOLE
from ...base.system.requirements import is_met
from ...errors import PlanInvalid
from ...orchestration.plan import Isolation, Plan

INSTALLERS = frozenset({"pip", "uv", "conda", "py_executable", "image_uri"})


def with_dependencies(plan: Plan, folder: Path) -> Plan:
    """Return the plan with the folder's dependencies added to each unsandboxed agent that lists no packages itself."""
    agents = [agent for agent in plan.agents.values() if agent.isolation is not Isolation.CONTAINER]
    agents = [
        agent
        for agent in agents
        if not agent.use.startswith(OWN_CODE) and INSTALLERS.isdisjoint(agent.runtime_env)
    ]
    if not agents or not (packages := to_install(folder / "pyproject.toml")):
        return plan
    changed = {
        agent.name: replace(agent, runtime_env={**agent.runtime_env, "pip": packages}) for agent in agents
    }
    return replace(plan, agents={**plan.agents, **changed})


def to_install(file: Path) -> list[str]:
    """Return all of a project's requirements if any is missing, or else an empty list. Raises `PlanInvalid`."""
    try:
        pyproject = tomllib.loads(decoded(file.read_bytes())) if file.is_file() else {}
        project, sources = (
            pyproject.get("project", {}),
            pyproject.get("tool", {}).get("uv", {}).get("sources", {}),
        )
        listed = map(Requirement, _listed_in(project))
        # Never pass AIP's names to pip: we do not own them on any package index.
        wanted = [needed for needed in listed if canonicalize_name(needed.name) not in (WHOLE, SLIM)]
        missing = {canonicalize_name(needed.name) for needed in wanted if not is_met(needed)}
        if private := missing.intersection(map(canonicalize_name, sources)):
            raise ValueError(
                f"pip does not read tool.uv.sources, and would fetch a different package named {min(private)}"
            )
    except (ValueError, TypeError, AttributeError, RecursionError, msgspec.ValidationError) as error:
        raise PlanInvalid(
            f"cannot install the dependencies of {file.name}: {error}",
            hint="list them in [project] dependencies, or for each agent as runtime_env: {pip: [...]}",
        ) from None
    return sorted(map(str, wanted)) if missing else []


def _listed_in(project: dict[str, Any]) -> list[str]:
    """Return the requirements of a `[project]` table. Dynamic requirements are known only if the project is installed."""
    if "dependencies" not in project.get("dynamic", ()):
        return msgspec.convert(project.get("dependencies", []), list[str])
    try:
        return metadata.requires(project["name"]) or []
    except KeyError, metadata.PackageNotFoundError:
        raise ValueError(
            "the dependencies are dynamic, and cannot be read because the project is not installed"
        ) from None
