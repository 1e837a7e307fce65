"""Imports the OpenAI Agents SDK.

Trap: the SDK's import name is `agents`. A module `agents.py` beside a plan shadows it, which `sdk` reports.
"""

from __future__ import annotations

import functools
import importlib
import importlib.metadata
from pathlib import Path
from typing import Any

from ..errors import UsageError
from .errors import missing

DISTRIBUTION = "openai-agents"


@functools.cache
def sdk() -> Any:
    """Return the SDK's module. Raise `Unavailable` if it is not installed, or `UsageError` if another module shadows it."""
    try:
        installed = importlib.metadata.distribution(DISTRIBUTION).locate_file("agents")
    except importlib.metadata.PackageNotFoundError as error:
        raise missing(DISTRIBUTION) from error
    module = importlib.import_module("agents")
    imported = Path(module.__file__ or "").resolve()
    if Path(str(installed)).resolve() not in imported.parents:
        raise UsageError(
            f"{imported} is called `agents`, like the OpenAI Agents SDK, and is found before it",
            hint="give your module another name, such as my_agents.py",
        )
    return module
