"""Manifests of agents, read in a child process: importing a module runs its code.

`inspect_code(folder, entries)` starts `python -m aip.compute.inspection`, which imports each entry with `folder` first on the
path and writes the manifests to a file. Output of the module is discarded. The manifests are kept beside the bundle, by digest,
so the same code is inspected once.
"""

from __future__ import annotations

import ast
import gc
import json
import os
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Callable, Mapping, Sequence
from contextvars import ContextVar
from pathlib import Path
from typing import Any, NamedTuple

from ..base.ids import OWN_CODE
from ..base.system.private_file import write_private
from ..errors import ErrorRecord, PlanInvalid, UsageError, from_record, to_record

FILES_MAX = 1_000  # Files in which `find_entries` looks for agents.
# Of manifests. The same code has other ones after a change of `aip.agent.manifest`, so caches of earlier versions are not used.
VERSION = 2
_DIGEST_CHARS = 64
_SETUP = "setup.json"
_WARNINGS = "import_warnings"
HIDDEN_CHARS_MIN = 8  # Shorter values, such as `1` or `true`, are parts of any text.
CLEAN_VARIABLES = (
    "PATH",
    "HOME",
    "LANG",
    "LD_LIBRARY_PATH",
    "AIP_HOME",
    "PYTHONPATH",
    "PYTHONDONTWRITEBYTECODE",
)
TIMEOUT_S = 60.0  # Importing a large framework takes ten seconds on a slow disk; this is a hang.
# Runs `main` with these arguments in a child of `inspection_server.py`, which starts sooner than an interpreter.
SERVER: ContextVar[Callable[[Sequence[str]], None] | None] = ContextVar("aip_inspection_server", default=None)


class Setup(NamedTuple):
    """The conditions under which a plan's code is imported."""

    plan_file: str
    is_explicit: bool = False
    variables: Mapping[str, str] = {}
    workdir: str = ""
    scratch_files: Sequence[str] = ()
    is_clean: bool = False  # Of this process's variables, the code gets only `CLEAN_VARIABLES`.


def inspect_code(
    folder: Path, entries: Sequence[str], cache: Path | None = None, setup: Setup | None = None
) -> dict[str, dict[str, Any]]:
    """entry ("module:Class") -> manifest. Raises `PlanInvalid` with the reason for each entry that cannot be loaded."""
    return remembered(cache, entries, lambda missing: _inspected(folder, missing, setup))


def remembered(
    cache: Path | None, entries: Sequence[str], find: Callable[[list[str]], Mapping[str, dict[str, Any]]]
) -> dict[str, dict[str, Any]]:
    """The manifests of these entries: from the cache, or else from `find`, whose results are added to the cache."""
    known: dict[str, dict[str, Any]] = {}
    if cache is not None and cache.exists():
        stored = json.loads(cache.read_text())
        known = stored if stored.pop("version", None) == VERSION else {}
    missing = sorted(set(entries) - known.keys())
    if missing:
        known.update(find(missing))
        if cache is not None:
            write_private(cache, json.dumps({**known, "version": VERSION}), replace=True, sync=False)
    return {entry: known[entry] for entry in entries}


def find_entries(folder: Path) -> list[str]:
    """The `module:Class` of each class in the Python files of a folder that has a capability. Nothing is imported."""
    found = []
    for file in sorted(folder.glob("*.py"))[:FILES_MAX]:
        try:
            tree = ast.parse(file.read_bytes())
        except (SyntaxError, ValueError):
            continue  # No module of agents: one that is named is imported, and its error reported.
        found += [
            f"{file.stem}:{one.name}"
            for one in tree.body
            if isinstance(one, ast.ClassDef) and any(map(_is_capability, one.body))
        ]
    return found


def _is_capability(member: ast.stmt) -> bool:
    """Whether a member of a class is marked with `@aip.capability` or `@capability(…)`."""
    marks = member.decorator_list if isinstance(member, ast.FunctionDef | ast.AsyncFunctionDef) else []
    plain = [mark.func if isinstance(mark, ast.Call) else mark for mark in marks]
    return any(ast.unparse(mark).rpartition(".")[2] == "capability" for mark in plain)


def _inspected(folder: Path, entries: Sequence[str], setup: Setup | None) -> dict[str, dict[str, Any]]:
    if len(folder.name) == _DIGEST_CHARS:
        from .working_copy import working_copy  # Only for a bundle: `aip plan check` stays quick.

        with working_copy(folder) as whole:
            found = _run(whole, entries, setup)
    elif setup is not None and not all(entry.startswith(OWN_CODE) for entry in entries):
        from .bundle import temporary_copy

        with temporary_copy(folder) as copy:
            found = _run(copy, entries, setup)
    else:
        found = _run(folder, entries, setup)
    broken = {entry: answer["error"] for entry, answer in found.items() if "error" in answer}
    for error in broken.values():
        error["message"] = _without_values(error["message"], setup)
    if broken:
        said = {entry: error["message"] for entry, error in sorted(broken.items())}
        problems = [text if text.startswith(entry) else f"{entry}: {text}" for entry, text in said.items()]
        first = next(iter(broken.values()))
        where = {"location": first["location"]} if "location" in first else {}
        raise PlanInvalid("; ".join(problems), hint=first["hint"], entries=broken, **where)
    for answer in found.values():
        for warning in answer.pop(_WARNINGS, ()):
            from .bundle import warn_once

            warn_once(f"warning: {warning}")
    return found


def environment() -> dict[str, str]:
    """The environment of an inspecting process."""
    path = os.pathsep.join(p for p in sys.path if p)
    return {**os.environ, "PYTHONDONTWRITEBYTECODE": "1", "PYTHONPATH": path}


def _without_values(text: str, setup: Setup | None) -> str:
    """An error's text with the names of the plan's variables in place of their values, which may be secrets."""
    for name, value in sorted(setup.variables.items() if setup else (), key=lambda item: -len(item[1])):
        if len(value) >= HIDDEN_CHARS_MIN:
            text = text.replace(value, f"${name}")
    return text


def _run(folder: Path, entries: Sequence[str], setup: Setup | None) -> dict[str, dict[str, Any]]:
    inherited, variables = environment(), setup.variables if setup else {}
    if is_clean := bool(setup and setup.is_clean):
        inherited = {name: value for name, value in inherited.items() if name in CLEAN_VARIABLES}
    with tempfile.TemporaryDirectory(prefix="aip-inspect-") as scratch:
        answer = Path(scratch) / "manifests.json"
        arguments = [str(folder.resolve()), str(answer), *entries]
        if setup is not None:  # The variables go through a pipe, and never to the disk.
            answer.with_name(_SETUP).write_text(json.dumps(setup._replace(variables={})))
        # With -P, a `types.py` beside the plan is not Python's own.
        command = [sys.executable, "-P", "-m", "aip.compute.inspection", *arguments]
        try:
            if (server := SERVER.get()) is not None and not variables and not is_clean:
                server(arguments)
                if answer.exists():
                    return dict(json.loads(answer.read_text()))
            done = subprocess.run(  # noqa: S603 - our own interpreter and module; entries are arguments, never a shell's
                command,
                cwd=folder,
                env=inherited,
                input=json.dumps(variables).encode(),
                stdout=subprocess.DEVNULL,
                stderr=subprocess.PIPE,
                timeout=TIMEOUT_S,
                check=False,
            )
        except subprocess.TimeoutExpired:
            raise PlanInvalid(
                f"importing {', '.join(entries)} did not end within {TIMEOUT_S:g} s",
                hint="move slow work out of the module's top level, for example into `on_start`",
            ) from None
        if not answer.exists():
            tail = _without_values(done.stderr.decode(errors="replace"), setup).strip().splitlines()[-3:]
            raise PlanInvalid(
                f"importing {', '.join(entries)} ended the interpreter (exit {done.returncode}): {' | '.join(tail)}"
            )
        found: dict[str, dict[str, Any]] = json.loads(answer.read_text())
        return found


def _manifest(folder: Path, entry: str, setup: Setup) -> Mapping[str, Any]:
    from ..agent import manifest
    from ..runtime.turns.agent_type import AgentType

    if entry.count(":") != 1:
        raise UsageError(f"use: {entry!r} is not module:Class", hint="for example `use: agents:Greeter`")
    option = "--clean-env " if setup.is_clean else ""
    command = f"aip plan check {option}{shlex.quote(setup.plan_file)}" if setup.plan_file else ""
    kind = AgentType(entry, entry, str(folder), reproduction=command).load()
    # Here and not at its import, so that an agent which is deployed already keeps what it can do.
    if (check := getattr(kind, "check_framework_agent", None)) is not None:
        check()
    return manifest(kind)


def _location(error: Exception, folder: str) -> dict[str, str]:
    """The line of the folder's code that raised, if one did."""
    from ..runtime.agent_error import own_line

    line = own_line(error.__cause__ or error, folder)
    return {"location": line} if line else {}


def main() -> None:
    """Entry of the inspecting process."""
    from .bundle import ORIGIN_FILE

    gc.disable()  # Imports leave little garbage, and to look for it takes a fifth of this short life.
    folder, answer, *entries = sys.argv[1:]
    sys.path.insert(0, folder)
    setup, warnings = Setup(""), list[str]()
    if (file := Path(answer).with_name(_SETUP)).exists():
        setup = Setup(*json.loads(file.read_text()))
        os.chdir(setup.workdir or folder)
    if Path(folder, ORIGIN_FILE).exists() and file.exists():
        from .copy_guard import CopyGuard

        CopyGuard(folder, setup.is_explicit, setup.workdir, setup.scratch_files, warnings.append).install()
    found: dict[str, Any] = {}
    for entry in entries:
        try:
            found[entry] = {**_manifest(Path(folder), entry, setup), _WARNINGS: warnings}
        except Exception as error:  # noqa: BLE001 - any exception of the user's module is the result
            record: ErrorRecord = to_record(error)
            text = from_record(record)
            found[entry] = {"error": {"code": record.code, "message": text.message, "hint": record.hint}}
            found[entry]["error"] |= _location(error, folder)
    Path(answer).write_text(json.dumps(found))
    gc.freeze()  # The interpreter collects once more when it ends.


if __name__ == "__main__":
    os.environ.update(json.load(sys.stdin))
    main()
