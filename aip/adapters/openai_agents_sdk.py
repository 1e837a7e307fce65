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
    """The SDK's module. Raises `Unavailable` where it is not installed, `UsageError` where another module shadows it."""
    try:
        home = importlib.metadata.distribution(DISTRIBUTION).locate_file("agents")
    except importlib.metadata.PackageNotFoundError as error:
        raise missing(DISTRIBUTION) from error
    module = importlib.import_module("agents")
    found = Path(module.__file__ or "").resolve()
    if Path(str(home)).resolve() not in found.parents:
        raise UsageError(
            f"{found} is called `agents`, like the OpenAI Agents SDK, and is found before it",
            hint="give your module another name, such as my_agents.py",
        )
    return module
