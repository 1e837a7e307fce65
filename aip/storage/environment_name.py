"""The name of the environment to which a process belongs, such as `production`."""

from __future__ import annotations

import os
import re

from ..errors import UsageError

ENVIRONMENT, TEST_ENVIRONMENT = "AIP_ENVIRONMENT", "test"
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,62}")


def declared() -> str:
    """Return this process's environment, or "". Under pytest, and in the programs that it starts, the shell has no say."""
    if "PYTEST_VERSION" in os.environ or "PYTEST_CURRENT_TEST" in os.environ:
        return TEST_ENVIRONMENT
    return (name := os.environ.get(ENVIRONMENT, "").strip()) and checked(name, ENVIRONMENT)


def checked(name: str, source: str) -> str:
    if not _NAME.fullmatch(name):
        raise UsageError(
            f"{source} is not a name that AIP can use: {name!r:.80}",
            hint="use at most 63 letters, digits, dots, hyphens and underscores, such as production",
        )
    return name
