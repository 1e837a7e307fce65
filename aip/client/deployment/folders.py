"""Adds the agents that serve `knowledge` and `skills` to a plan (`aip/agent/folders.py`).

Both settings name a folder. A folder next to the plan is read from the bundle, the packed copy of the plan's code. Each version
of a service therefore has its own documents.

Any other folder is read from its original location. Only a plan submitted on this machine may name such a folder, and sandboxed
code never may.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from ...agent.folders import agent_name
from ...base.ids import SERVED_BY
from ...compute.bundle import SKIPPED, warn_once
from ...compute.knowledge import SETTING, seal_documents
from ...documents.encrypted import documents_below
from ...documents.folder import documents_in, skipped_in, version_of
from ...errors import UsageError
from ...orchestration.parse import Problem
from ...orchestration.plan import AgentSpec, Isolation, Plan, Restart


def with_folder_agents(
    plan: Plan,
    manifests: Mapping[str, Mapping[str, Any]],
    bundle: Path | None,
    below: Path,
    source: Path | None,
) -> tuple[Plan, list[Problem]]:
    """Return the plan with an agent for each knowledge or skills folder, and any problems.

    `below` is the plan's folder within the bundle. `source` is the bundle's original folder, or None for an upload to a
    gateway. Without a `bundle`, all folders are read in place.
    """
    agents, problems = dict(plan.agents), []
    for agent, setting, folder in named_folders(plan, manifests):
        name, at, is_of_plan = agent_name(setting, folder), agent.position, setting in agent.config
        is_trusted = is_of_plan or agent.isolation is not Isolation.CONTAINER
        try:
            config = _config(setting, below / folder, bundle, source if is_trusted else None)
            spec = AgentSpec(
                name, SERVED_BY[setting], 1, 1, Isolation.CELL, None, None, None, {}, Restart(), at
            )
            if agents.setdefault(name, replace(spec, config=config)).config != config:
                raise UsageError(
                    f"this folder's agent would be named {name}, but another folder or agent is called that too",
                    hint="rename one of them",
                )
        except UsageError as error:
            message = f"agents.{agent.name}: {setting}: {folder[:200]!r}: {error.message}"
            if is_of_plan or name in agents:
                problems.append(Problem.at("plan.value", at, message, error.hint))
            else:  # The class attribute may not be meant as a folder at all, so only warn.
                warn_once(f"warning: {message}; {error.hint}")
    return replace(plan, agents=agents), problems


def named_folders(
    plan: Plan, manifests: Mapping[str, Mapping[str, Any]]
) -> Iterator[tuple[AgentSpec, str, str]]:
    for name, agent in plan.agents.items():
        defaults = manifests.get(name, {}).get("folders")
        for setting in SERVED_BY:
            if isinstance(defaults, dict) and setting in defaults:
                folder = agent.config.get(setting, defaults[setting])
                if folder and isinstance(folder, str):
                    yield agent, setting, folder


def _config(setting: str, path: Path, bundle: Path | None, source: Path | None) -> dict[str, Any]:
    try:
        if bundle is not None and (config := _of_copy(setting, path, bundle, source)):
            return config
        if source is not None and (source / path).is_dir():
            return {"folder": str((source / path).resolve()), **_contents(source / path, source / path)}
    except OSError as error:
        raise UsageError(
            f"cannot read the folder: {error}", hint="check its name and its permissions"
        ) from None
    raise UsageError("there is no such folder", hint="give a folder's path, relative to the plan")


def _of_copy(setting: str, path: Path, bundle: Path, source: Path | None) -> dict[str, Any] | None:
    bundle = bundle.resolve()
    # An agent's class may give an absolute path into the bundle, such as `Path(__file__).parent / "handbook"`. Use only the
    # part of `path` below the bundle's folder.
    packed = Path(os.path.normpath(bundle / str(path).rpartition(f"/{bundle.name}/")[2]))
    if packed.is_relative_to(bundle) and (packed.is_dir() or documents_below(packed)):
        # Packing the code normally encrypts a knowledge folder's files. It misses them if the agent computes the folder's
        # name, or if encryption was enabled later. So encrypt them here.
        if setting == SETTING and packed.is_dir():
            for warning in seal_documents(bundle, [packed.relative_to(bundle)]).warnings:
                warn_once(warning)
        original = None if source is None else source / packed.relative_to(bundle)
        return {"folder": str(packed.relative_to(bundle.parent)), **_contents(packed, original)}
    return None


def _contents(served: Path, original: Path | None) -> dict[str, Any]:
    skipped = skipped_in(original, documents_in(served), SKIPPED) if original and original.is_dir() else {}
    return {"version": version_of(served), **({"skipped": skipped} if skipped else {})}
