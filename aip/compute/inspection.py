"""Reads agents' manifests in a child process, because importing a module runs its code.

`inspect_code(folder, entries)` starts `python -m aip.compute.inspection`, which imports each entry with `folder` first on the
path and writes the manifests to a file. The module's output is discarded. The manifests are cached beside the bundle under its
digest, so the same code is inspected only once.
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

FILES_MAX = 1_000  # The maximum number of files that `find_entries` searches for agents.
# The version of the manifest format. Caches of other versions are ignored, since a change to `aip.agent.manifest` changes the
# manifests.
VERSION = 2
_DIGEST_CHARS = 64
_SETUP = "setup.json"
_WARNINGS = "import_warnings"
HIDDEN_CHARS_MIN = 8  # Shorter values, such as `1` or `true`, occur in any text and are not redacted.
CLEAN_VARIABLES = (
    "PATH",
    "HOME",
    "LANG",
    "LD_LIBRARY_PATH",
    "AIP_HOME",
    "PYTHONPATH",
    "PYTHONDONTWRITEBYTECODE",
)
TIMEOUT_S = 60.0  # Importing a large framework takes ten seconds on a slow disk, so a minute means a hang.
# Holds an optional function that runs `main` in a fork of an inspection server, which is faster than a new interpreter.
SERVER: ContextVar[Callable[[Sequence[str]], None] | None] = ContextVar("aip_inspection_server", default=None)


class Setup(NamedTuple):
    """The conditions under which a plan's code is imported."""

    plan_file: str
    variables: Mapping[str, str] = {}
    workdir: str = ""
    scratch_files: Sequence[str] = ()
    is_clean: bool = False  # If true, the code inherits only `CLEAN_VARIABLES` from this process.
    is_embedded: bool = (
        False  # If true, the code is imported where it lies, as by its application in `workdir`.
    )


def inspect_code(
    folder: Path,
    entries: Sequence[str],
    cache: Path | None = None,
    setup: Setup | None = None,
    *,
    is_in_place: bool = False,
) -> dict[str, dict[str, Any]]:
    """Return the manifest of each entry (`module:Class`).

    With `is_in_place`, the folder is never copied. Raises `PlanInvalid` with the reason for each entry that fails to load.
    """
    return remembered(cache, entries, lambda missing: _inspected(folder, missing, setup, is_in_place))


def remembered(
    cache: Path | None, entries: Sequence[str], find: Callable[[list[str]], Mapping[str, dict[str, Any]]]
) -> dict[str, dict[str, Any]]:
    """Return the manifests of these entries from the cache. Missing ones come from `find`, and are added to the cache."""
    manifests: dict[str, dict[str, Any]] = {}
    if cache is not None and cache.exists():
        stored = json.loads(cache.read_text())
        manifests = stored if stored.pop("version", None) == VERSION else {}
    missing = sorted(set(entries) - manifests.keys())
    if missing:
        manifests.update(find(missing))
        if cache is not None:
            write_private(cache, json.dumps({**manifests, "version": VERSION}), replace=True, sync=False)
    return {entry: manifests[entry] for entry in entries}


def find_entries(folder: Path) -> list[str]:
    """Return the `module:Class` of each class with a capability in a folder's Python files, without importing them."""
    entries = []
    for file in sorted(folder.glob("*.py"))[:FILES_MAX]:
        try:
            tree = ast.parse(file.read_bytes())
        except SyntaxError, ValueError:
            # Skip an invalid file. If a user names it explicitly, it is imported and its error is reported.
            continue
        entries += [
            f"{file.stem}:{node.name}"
            for node in tree.body
            if isinstance(node, ast.ClassDef) and any(map(_is_capability, node.body))
        ]
    return entries


def _is_capability(member: ast.stmt) -> bool:
    """Return whether a class member is decorated with `@aip.capability` or `@capability(…)`."""
    marks = member.decorator_list if isinstance(member, ast.FunctionDef | ast.AsyncFunctionDef) else []
    plain = [mark.func if isinstance(mark, ast.Call) else mark for mark in marks]
    return any(ast.unparse(mark).rpartition(".")[2] == "capability" for mark in plain)


def _inspected(
    folder: Path, entries: Sequence[str], setup: Setup | None, is_in_place: bool
) -> dict[str, dict[str, Any]]:
    if len(folder.name) == _DIGEST_CHARS:
        # Import this module late, and only for stored bundles, so that `aip plan check` starts fast.
        from .working_copy import working_copy

        with working_copy(folder) as complete:
            results = _run(complete, entries, setup)
    elif (
        setup
        and not (is_in_place or setup.is_embedded)
        and not all(entry.startswith(OWN_CODE) for entry in entries)
    ):
        from .bundle import temporary_copy

        with temporary_copy(folder) as copy:
            results = _run(copy, entries, setup)
    else:
        results = _run(folder, entries, setup)
    broken = {entry: answer["error"] for entry, answer in results.items() if "error" in answer}
    for error in broken.values():
        error["message"] = _without_values(error["message"], setup)
    if broken:
        messages = {entry: error["message"] for entry, error in sorted(broken.items())}
        problems = [
            text if text.startswith(entry) else f"{entry}: {text}" for entry, text in messages.items()
        ]
        first = next(iter(broken.values()))
        where = {"location": first["location"]} if "location" in first else {}
        raise PlanInvalid("; ".join(problems), hint=first["hint"], entries=broken, **where)
    for answer in results.values():
        for warning in answer.pop(_WARNINGS, ()):
            from .bundle import warn_once

            warn_once(f"warning: {warning}")
    return results


def environment() -> dict[str, str]:
    """Return the environment variables for the process that inspects code."""
    path = os.pathsep.join(p for p in sys.path if p)
    return {**os.environ, "PYTHONDONTWRITEBYTECODE": "1", "PYTHONPATH": path}


def _without_values(text: str, setup: Setup | None) -> str:
    """Replace the values of the plan's variables in an error text with their names, since the values may be secrets."""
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
        if setup is not None:  # The variables are passed through a pipe, and never written to disk.
            answer.with_name(_SETUP).write_text(json.dumps(setup._replace(variables={})))
        # -P keeps a file such as `types.py` beside the plan from shadowing a standard module.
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
        results: dict[str, dict[str, Any]] = json.loads(answer.read_text())
        return results


def _manifest(folder: Path, entry: str, setup: Setup) -> Mapping[str, Any]:
    from ..agent import manifest
    from ..runtime.turns.agent_type import AgentType

    if entry.count(":") != 1:
        raise UsageError(
            f"invalid `use`: {entry!r} is not module:Class", hint="for example `use: agents:Greeter`"
        )
    option = "--clean-env " if setup.is_clean else ""
    command = (
        f"aip plan check {option}{shlex.quote(setup.plan_file)}"
        if setup.plan_file and not setup.is_embedded
        else ""
    )
    kind = AgentType(entry, entry, str(folder), reproduction=command).load()
    # Check an agent of another framework here instead of at import, so that a failing check cannot break a deployed agent.
    if (check := getattr(kind, "check_framework_agent", None)) is not None:
        check()
    return manifest(kind)


def _location(error: Exception, folder: str) -> dict[str, str]:
    """Return the location in the folder's code that raised the error, if there is one."""
    from ..runtime.agent_error import own_line

    line = own_line(error.__cause__ or error, folder)
    return {"location": line} if line else {}


def main() -> None:
    """Inspect the entries on the command line. This is the entry point of the child process."""
    from .bundle import ORIGIN_FILE

    # Imports create little garbage, and collecting it takes a fifth of this short process's time.
    gc.disable()
    folder, answer, *entries = sys.argv[1:]
    sys.path.insert(0, folder)
    setup, warnings = Setup(""), list[str]()
    if (file := Path(answer).with_name(_SETUP)).exists():
        setup = Setup(*json.loads(file.read_text()))
        os.chdir(setup.workdir or folder)
        sys.path += [setup.workdir] * setup.is_embedded
    if Path(folder, ORIGIN_FILE).exists() and file.exists():
        from .copy_guard import CopyGuard

        CopyGuard(folder, setup.workdir, setup.scratch_files, warnings.append).install()
    results: dict[str, Any] = {}
    for entry in entries:
        try:
            results[entry] = {**_manifest(Path(folder), entry, setup), _WARNINGS: warnings}
        except Exception as error:  # noqa: BLE001 - any exception of the user's module is the result
            record: ErrorRecord = to_record(error)
            text = from_record(record)
            results[entry] = {"error": {"code": record.code, "message": text.message, "hint": record.hint}}
            results[entry]["error"] |= _location(error, folder)
    Path(answer).write_text(json.dumps(results))
    gc.freeze()  # Spare the interpreter its final garbage collection at exit.


if __name__ == "__main__":
    os.environ.update(json.load(sys.stdin))
    main()
