"""The agent settings `knowledge` and `skills`, which name folders, and the setting `workspace`.

For each folder, AIP adds an agent to the plan that gives access to the files, such as `knowledge-handbook` for `knowledge:
./handbook`. That agent's capabilities are ordinary tools, so the guard, transcripts, sandboxes and remote nodes need no special
handling for folders. Likewise, one added agent provides all workspaces of a plan.
"""

from __future__ import annotations

import os
import re
import zlib
from collections.abc import Mapping
from typing import Any

from ..base.ids import SERVED_BY

# These schema markers distinguish AIP's fields from user-defined fields with the same names.
FOLDER: dict[str, Any] = {"x-aip-folder": True}
HAS_WORKSPACE: dict[str, Any] = {"x-aip-workspace": True}


def agent_name(setting: str, folder: str) -> str:
    """Return the name of the built-in agent that gives access to `folder`. `setting` is `knowledge` or `skills`.

    If `folder` is an absolute path, the name is built from its last component alone, since absolute paths differ between nodes.
    """
    path = os.path.normpath(folder)
    path = os.path.basename(path) if os.path.isabs(path) else path
    plain = "-".join(re.findall("[a-z0-9]+", path.lower()[-30:]))
    return f"{setting}-{plain}" if plain == path else f"{setting}-{plain}-{zlib.crc32(os.fsencode(path)):08x}"


def folders_of(kind: type, config: Mapping[str, Any]) -> dict[str, str]:
    """Map the settings `knowledge` and `skills` to their folders: from `config`, else from the agent class `kind`, else "".

    A setting that the class does not support is omitted.
    """
    fields, folders = getattr(getattr(kind, "Config", None), "model_fields", {}), {}
    for setting in SERVED_BY:
        if setting in fields and fields[setting].json_schema_extra == FOLDER:
            value = config.get(setting, getattr(kind, setting, None))
            is_path = isinstance(value, str | os.PathLike) and "\n" not in str(value)
            folders[setting] = str(value) if is_path else ""
    return folders


def workspace_of(kind: type, config: Mapping[str, Any]) -> bool | None:
    """Return whether `config`, or else the agent class `kind`, enables a workspace. None if the class has no such setting.

    A user's own attribute or `Config` field that merely has the name `workspace` does not count as this setting.
    """
    field = getattr(getattr(kind, "Config", None), "model_fields", {}).get("workspace")
    by_class = getattr(kind, "workspace", None) is True
    if field.json_schema_extra == HAS_WORKSPACE if field else by_class:
        return config.get("workspace", by_class) is True
    return None


def recalls(memory: object) -> bool:
    """Return whether the setting `memory` of an `LLMAgent`, as a mapping or an object, turns its long-term memory on."""
    given = memory if isinstance(memory, Mapping) else getattr(memory, "__dict__", {})
    return any(map(given.get, ("recall", "per_person", "consolidate")))
