"""The dependencies in the pyproject.toml of deployed code, as a runtime environment of Ray."""

from __future__ import annotations

import tomllib
from dataclasses import replace
from importlib import metadata
from pathlib import Path

import msgspec
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from ..errors import PlanInvalid
from ..ids import OWN_CODE
from ..orchestration.plan import Isolation, Plan

PLATFORM = "agent-infrastructure-platform"  # Never passed to pip: on an index, this name is not ours.
INSTALLERS = frozenset({"pip", "uv", "conda", "py_executable", "image_uri"})


def with_dependencies(plan: Plan, folder: Path) -> Plan:
    """The plan, in which unsandboxed agents without packages of their own get those of the folder."""
    own = [one for one in plan.agents.values() if one.isolation is not Isolation.CONTAINER]
    own = [one for one in own if not one.use.startswith(OWN_CODE) and INSTALLERS.isdisjoint(one.runtime_env)]
    if not own or not (packages := to_install(folder / "pyproject.toml")):
        return plan
    changed = {one.name: replace(one, runtime_env={**one.runtime_env, "pip": packages}) for one in own}
    return replace(plan, agents={**plan.agents, **changed})


def to_install(file: Path) -> list[str]:
    """All requirements of a project, or none if this Python meets them. Raises `PlanInvalid`."""
    try:
        found = tomllib.loads(file.read_text("utf-8-sig")) if file.is_file() else {}
        project, sources = found.get("project", {}), found.get("tool", {}).get("uv", {}).get("sources", {})
        if "dependencies" in project.get("dynamic", ()):
            raise ValueError("they are dynamic")
        listed = map(Requirement, msgspec.convert(project.get("dependencies", []), list[str]))
        wanted = [one for one in listed if canonicalize_name(one.name) != PLATFORM]
        missing = {canonicalize_name(one.name) for one in wanted if not _is_met(one)}
        if private := missing.intersection(map(canonicalize_name, sources)):
            raise ValueError(f"pip does not read tool.uv.sources, and would fetch another {min(private)}")
    except (ValueError, TypeError, AttributeError, RecursionError, msgspec.ValidationError) as error:
        raise PlanInvalid(
            f"cannot install the dependencies of {file.name}: {error}",
            hint="list them in [project] dependencies, or for each agent as runtime_env: {pip: [...]}",
        ) from None
    return sorted(map(str, wanted)) if missing else []


def _is_met(one: Requirement) -> bool:
    if one.marker and not one.marker.evaluate():
        return True
    try:
        return not (one.url or one.extras) and one.specifier.contains(metadata.version(one.name), True)
    except metadata.PackageNotFoundError:
        return False
