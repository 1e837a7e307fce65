"""Chooses the folder for a test's memories, which is never a real data directory unless the test names one."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Sequence

from ..runtime.turns.agent_type import AgentType
from ..storage.settings import Home


def keep_memories(
    kinds: Sequence[AgentType], given: str | os.PathLike[str] | None, new_folder: Callable[[], str]
) -> None:
    """Set the data directory of the `Memory` agents among `kinds`.

    The first choice is the path `given`. The second is `AIP_HOME`, if no platform has run there. The last is `new_folder()`.
    """
    # If the module is not loaded, no class is a memory, so skip importing it.
    module = sys.modules.get("aip.memory.agent")
    memories = [kind for kind in kinds if module and kind.cls and issubclass(kind.cls, module.Memory)]
    if not memories:
        return
    home = Home.find(os.fspath(given) if given else _scratch_home() or new_folder())
    for kind in memories:
        cls = kind.load()
        kind.cls = type(cls.__name__, (cls,), {"__module__": cls.__module__, "_home_of_test": home})


def _scratch_home() -> Home | None:
    """Return `AIP_HOME` if it is set to a folder in which no platform has run. Tests set it to share memories."""
    home = Home.find()
    is_used = home.state.exists() or home.platform.exists()
    return home if os.environ.get("AIP_HOME") and not is_used else None
