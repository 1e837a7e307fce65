"""Creates the agents that serve other agents' `knowledge`, `skills` and `workspace` settings, in a test without a plan."""

from __future__ import annotations

import os
import sys
from collections.abc import Sequence
from pathlib import Path

from ..agent.folders import agent_name, folders_of, workspace_of
from ..base.ids import SERVED_BY, WORKSPACE, WORKSPACE_CLASS
from ..documents.folder import version_of
from ..errors import UsageError
from ..runtime.turns.agent_type import AgentType


def with_folder_agents(kinds: Sequence[AgentType]) -> list[AgentType]:
    """Return `kinds` plus the built-in agents that serve their `knowledge`, `skills` and `workspace` settings.

    A configured folder is looked up relative to the agent's source file, then to its parent folders, then to the current one.
    """
    result = list(kinds)
    for kind in kinds:
        for setting, folder in folders_of(kind.cls or object, kind.config).items():
            name, module = agent_name(setting, folder), kind.cls.__module__
            if not folder or any(other.name == name for other in result):
                continue
            file = "" if module.startswith("aip.") else getattr(sys.modules.get(module), "__file__", "")
            places = (root / folder for root in (*Path(file or "").parents, Path.cwd()))
            if path := next(filter(os.path.isdir, places), None):
                config = {"folder": str(path.resolve()), "version": version_of(path)}
                result.append(AgentType(name, SERVED_BY[setting], config=config))
            elif setting in kind.config:
                raise UsageError(
                    f"the setting `{setting}` is invalid: there is no folder {folder}",
                    hint="give its full path",
                )
    if users := [kind for kind in kinds if workspace_of(kind.cls or object, kind.config)]:
        folders = (folders_of(kind.cls or object, kind.config).get("skills") for kind in users)
        names = {agent_name("skills", folder) for folder in folders if folder}
        skills = [kind for kind in result if kind.name in names]
        for skill in skills:
            skill.config = {**skill.config, "has_workspace": True}
        result.append(
            AgentType(
                WORKSPACE,
                WORKSPACE_CLASS,
                config={"skills": {skill.name: skill.config["version"] for skill in skills}},
            )
        )
    return result
