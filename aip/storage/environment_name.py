"""The name of the environment to which a process or a state belongs, such as `production` (semantics C17).

A data directory has its name in a file. In the cache of a database, that file is a copy of the database's name.
"""

from __future__ import annotations

import os
import re
from contextlib import suppress

from ..base.system.private_file import write_private
from ..errors import UsageError
from .settings import Home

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


def admit(state: object, name: str, own: str, *, runs: bool) -> None:
    """Raise `UsageError` unless a process of the environment `own` may open a state. Only one that `runs` it needs a name."""
    if not name or own == name or not (own or runs):
        return
    fault = f"has {ENVIRONMENT}={own}" if own else f"has no {ENVIRONMENT}"
    hint = (
        f"use a state of your own; only the deployment's manifest should set {ENVIRONMENT}={name}, "
        "and a copy gets its own name with `aip deployment environment NAME`"
    )
    if own == TEST_ENVIRONMENT:
        fault, hint = "runs under pytest", "give the tests a state of their own, or use aip.testing"
    raise UsageError(f"{state} belongs to the environment {name}, and this process {fault}", hint=hint)


def name_of(home: Home) -> str:
    with suppress(FileNotFoundError, NotADirectoryError):
        return (home.platform / "environment").read_text()
    return ""


def set_name(home: Home, name: str) -> None:
    if name != name_of(home):
        home.make()
        home.platform.mkdir(mode=0o700, exist_ok=True)
        write_private(home.platform / "environment", name, replace=True)


def admit_to(home: Home, *, runs: bool) -> None:
    """Do as `admit` for a data directory. One that has never run takes the name of the process that `runs` it."""
    if name := name_of(home):
        admit(home.root, name, declared(), runs=runs)
    elif runs and not (home.has_database or home.audit.exists()) and (own := declared()) != TEST_ENVIRONMENT:
        set_name(home, own)
