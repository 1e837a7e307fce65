"""Turns the dependencies in the pyproject.toml of deployed code into a Ray runtime environment."""

from __future__ import annotations

import json
import tomllib
from dataclasses import replace
from importlib import metadata
from pathlib import Path
from typing import Any

import msgspec
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from ...base.ids import OWN_CODE
from ...errors import PlanInvalid
from ...orchestration.plan import Isolation, Plan

# Never pass this name to pip: we do not own it on any package index.
PLATFORM = "agent-infrastructure-platform"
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
        pyproject = tomllib.loads(file.read_text("utf-8-sig")) if file.is_file() else {}
        project, sources = (
            pyproject.get("project", {}),
            pyproject.get("tool", {}).get("uv", {}).get("sources", {}),
        )
        listed = map(Requirement, _listed_in(project))
        wanted = [needed for needed in listed if canonicalize_name(needed.name) != PLATFORM]
        missing = {canonicalize_name(needed.name) for needed in wanted if not _is_met(needed)}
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
    except (KeyError, metadata.PackageNotFoundError):
        raise ValueError(
            "the dependencies are dynamic, and cannot be read because the project is not installed"
        ) from None


def _is_met(wanted: Requirement, extra: str = "", entered: frozenset[tuple[str, str]] = frozenset()) -> bool:
    """Return whether the requirement `wanted` is installed, in the right version, from the right URL and with its extras.

    `extra` names the package extra that listed `wanted`, if any. `entered` holds the (package, extra) pairs already visited,
    because extras may form a cycle.
    """
    if wanted.marker and not wanted.marker.evaluate({"extra": extra}):
        return True
    try:
        installed = metadata.distribution(wanted.name)
    except metadata.PackageNotFoundError:
        return False
    if not wanted.specifier.contains(installed.version, True):
        return False
    if wanted.url and wanted.url not in _urls_of(installed):
        return False
    extras = {(canonicalize_name(wanted.name), name) for name in wanted.extras} - entered
    optional = (
        [needed for needed in map(Requirement, installed.requires or ()) if needed.marker] if extras else []
    )
    return all(_is_met(needed, name, entered | extras) for _, name in extras for needed in optional)


def _urls_of(installed: metadata.Distribution) -> set[str]:
    """Return the equivalent forms of the URL from which a package was installed, per its direct_url.json (PEP 610)."""
    origin = json.loads(installed.read_text("direct_url.json") or "{}")
    url, vcs = origin.get("url", ""), origin.get("vcs_info")
    fragment = f"#subdirectory={origin['subdirectory']}" if "subdirectory" in origin else ""
    if vcs is None:
        return {url + fragment}
    requested = f"@{vcs['requested_revision']}" if "requested_revision" in vcs else ""
    return {f"{vcs['vcs']}+{url}{revision}{fragment}" for revision in (requested, f"@{vcs['commit_id']}")}
