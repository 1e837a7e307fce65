"""Warns at submission about databases and `.env` files that agents will not see, because they run from a copy of the folder."""

from __future__ import annotations

import contextlib
import os
import re
from collections.abc import Iterator
from pathlib import Path

from ...base.ids import OWN_CODE
from ...compute.bundle import IGNORE_FILE, files_of, files_with_ignored, some_names, warn_once
from ...errors import PlanInvalid
from ...orchestration.parse import parse
from ...orchestration.plan import Isolation, Plan

_PAGE_BYTES_MIN = 512  # The size of a database file is always a multiple of this number.
_HEADER = re.compile(rb"SQLite format 3\0|.{8}DUCK", re.DOTALL)
# An empty database has no header, so it is recognised by its suffix.
_SUFFIXES = (".db", ".sqlite", ".sqlite3", ".duckdb")


def copy_warnings(plan: Plan, folder: Path, *, is_local: bool = True) -> Iterator[str]:
    agents = [agent for agent in plan.agents.values() if not agent.use.startswith(OWN_CODE)]
    if not agents and not any(task.plan for task in plan.tasks.values()):
        return
    declared, sandboxed = (
        plan.environment,
        [agent.name for agent in agents if agent.isolation is Isolation.CONTAINER],
    )
    if agents and len(sandboxed) == len(agents):
        to_share, to_set = (
            "a sandbox reaches a database through a tool or an effect",
            "a sandbox takes settings as `config`",
        )
    elif is_local:
        to_share = "to use the real one, write `workdir: .` in the plan, and open it by a relative path"
        to_set = "write `env_file: {}` in the plan, or `env_file: []` if they need none"
    else:
        to_share = "name the platform's database in the plan's `env`"
        to_set = "name them in the plan's `env`, or write `env_file: []` if they need none"
    if declared and sandboxed:
        yield f"the plan's variables and workdir do not reach its sandboxes: {', '.join(sandboxed)}"
    if databases := [file for file in files_with_ignored(folder) if is_database(folder / file)]:
        copied = sorted(set(databases).intersection(files_of(folder)))
        has_workdir = bool(declared and declared.workdir)
        if copied:
            yield (
                f"agents get a copy of each database beside their code, which is only for reading: {some_names(copied)}\n"
                f"  {'relative paths reach the real one' if has_workdir else to_share}; "
                f"to keep it out of the copy, list it in {IGNORE_FILE}"
            )
        if not has_workdir and (left_out := [file for file in databases if file not in copied]):
            yield f"agents run from a copy of the folder, which lacks each ignored database: {some_names(left_out)}\n  {to_share}"
    if (declared is None or declared.files is None) and (files := _unread_env_files(plan, folder)):
        setting = files[0] if len(files) == 1 else f"[{', '.join(files)}]"
        yield f"agents do not get the variables of {' and '.join(files)}\n  {to_set.format(setting)}"


def warn_of_upload(source: bytes, plan_path: Path) -> None:
    """Print the warnings for a plan that is uploaded to another machine."""
    with contextlib.suppress(PlanInvalid):  # The receiving platform reports an invalid plan.
        plan, folder = parse(source, str(plan_path)), plan_path.resolve().parent
        for warning in copy_warnings(plan, folder, is_local=False):
            warn_once(f"warning: {plan_path}: {warning}")


def is_database(path: Path) -> bool:
    with contextlib.suppress(OSError):
        if path.suffix != ".py" and path.stat().st_size % _PAGE_BYTES_MIN == 0:
            with path.open("rb") as file:
                return path.suffix in _SUFFIXES or bool(_HEADER.match(file.read(16)))
    return False


def _unread_env_files(plan: Plan, folder: Path) -> list[str]:
    """Return the paths of the `.env` files in or near the plan's folder. The plan's agents will not see these files.

    A file is omitted if the plan already supplies all of the file's variables, through `env` or as secrets.
    """
    from ...base.formats.env_file import NAMES, read_env, read_files

    named = set(re.findall(r"secret:(\w+)", repr([agent.config for agent in plan.agents.values()])))
    named.update(plan.environment.env if plan.environment else ())
    # Search subfolders too, since some projects keep `.env` beside their settings module.
    below = sorted(
        path for depth in ("*", "src/*") for name in NAMES for path in folder.glob(f"{depth}/{name}")
    )
    return [
        os.path.relpath(path, folder)
        for files in (read_env(folder), read_files([path for path in below if path.is_file()]))
        if files.problems or files.values.keys() - named
        for path in reversed(files.paths)
    ]
