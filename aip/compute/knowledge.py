"""Keeps `knowledge` documents out of the plaintext bundles of an encrypted data directory (`aip/documents/encrypted.py`).

The `knowledge` folders are found by parsing a bundle's plans and modules. Importing the modules would not work, for two
reasons. A bundle is stored before its code is imported. A bundle may also contain folders that the submitted plan never uses.

Parsing misses a folder if the code computes its name. Such a folder is encrypted later, once the agent classes have been
imported and inspected.

Modules, plans and skills stay unencrypted, even inside a `knowledge` folder. So does any folder that contains a plan. Running
code finds the documents in its working copy (`working_copy.py`).
"""

from __future__ import annotations

import ast
import contextlib
import fcntl
import json
import os
import warnings
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple

import yaml

from ..base.system.private_file import try_lock, write_private
from ..documents.encrypted import BUNDLE, SUFFIX, file_of, read_documents, write_documents
from ..storage.at_rest import cipher_at, held
from ..storage.settings import DEFAULT_LIMITS, Home

SETTING = "knowledge"
IN_USE = (
    "warning: documents of `knowledge` stay unencrypted for now: another plan runs from the same code, and may read them\n"
    "  run `aip keys seal` after `aip down`; to avoid this, write the folder's name in the plan"
)


class Split(NamedTuple):
    documents: list[Path]
    warnings: list[str]  # One warning for each folder that stays unencrypted.


def is_sealing(bundle: Path) -> bool:
    """Return whether this is a bundle in a data directory that encrypts new files."""
    return bool(BUNDLE.match(bundle.name)) and cipher_at(file_of(bundle)) is not None


def _plans(root: Path, files: list[Path]) -> dict[Path, dict[str, Any]]:
    return {file: plan for file in files if file.suffix in (".yaml", ".yml") and (plan := _plan(root / file))}


def _named(
    root: Path, files: list[Path], plans: Mapping[Path, dict[str, Any]], setting: str
) -> Iterator[Path]:
    places = {Path(), *(file.parent for file in plans)}
    for file, plan in plans.items():
        configs = [agent.get("config") for agent in _values(plan.get("agents")) if isinstance(agent, dict)]
        for config in (item for item in configs if isinstance(item, dict)):
            if isinstance(folder := config.get(setting), str) and folder:
                yield file.parent / folder
    for file in (path for path in files if path.suffix == ".py"):
        yield from (
            place / name for name in _folders_in(root / file, setting) for place in (*places, file.parent)
        )


def served_folders(root: Path, files: list[Path], settings: Iterable[str] = (SETTING, "skills")) -> set[Path]:
    """Return a bundle's `knowledge` and `skills` folders, relative to `root`.

    The bundle's plans and modules are searched for the values of `settings`. Folders that contain a plan are omitted.
    """
    plans = _plans(root, files)
    named = {
        Path(os.path.normpath(folder))
        for setting in settings
        for folder in _named(root, files, plans, setting)
    }
    return named - {Path(), *(folder for plan in plans for folder in plan.parents)}


def split(root: Path, files: list[Path], named: Iterable[Path] = ()) -> Split:
    """Select the `knowledge` documents among a bundle's files. `named` adds more folders, relative to `root`."""
    plans, modules = _plans(root, files), [file for file in files if file.suffix == ".py"]
    folders = {*named, *_named(root, files, plans, SETTING)}
    places = {Path(), *(file.parent for file in plans)}
    skills = {file.parent for file in files if file.name.lower() == "skill.md"}
    code, documents, plain = {*plans, *modules}, set[Path](), []
    for folder in sorted({Path(os.path.normpath(path)) for path in folders}):
        below = [
            file
            for file in files
            if folder in file.parents and file not in code and skills.isdisjoint(file.parents)
        ]
        if not below:
            continue
        if any(place.is_relative_to(folder) for place in places):
            plain.append(
                f"warning: the knowledge folder {str(folder)!r} is stored unencrypted, as code: it has a plan\n"
                "  move the documents into a folder of their own"
            )
        else:
            documents.update(below)
    return Split(sorted(documents), plain)


def _plan(file: Path) -> dict[str, Any] | None:
    if file.stat().st_size <= DEFAULT_LIMITS.plan_bytes_max and b"Plan" in (text := file.read_bytes()):
        with contextlib.suppress(yaml.YAMLError, RecursionError):
            data = yaml.load(text, yaml.BaseLoader)  # noqa: S506  It makes only texts, lists and maps.
            return data if isinstance(data, dict) and data.get("kind") == "Plan" else None
    return None


def _values(value: object) -> list[Any]:
    return [*value.values()] if isinstance(value, dict) else value if isinstance(value, list) else []


def _folders_in(module: Path, setting: str) -> list[Path]:
    """Return the folders that a module's source assigns to a setting."""
    if setting.encode() not in (source := module.read_bytes()):
        return []
    try:
        with warnings.catch_warnings(action="ignore"):
            nodes = list(ast.walk(ast.parse(source)))
    except SyntaxError, ValueError, RecursionError, MemoryError:
        return []
    folders = []
    for node in nodes:
        match node:
            case (
                ast.Assign([ast.Name(name)], ast.expr() as value)
                | ast.AnnAssign(ast.Name(name), _, ast.expr() as value)
                | ast.keyword(str(name), ast.expr() as value)
            ) if name == setting:
                inner = ast.walk(value)
                texts = [
                    part for part in inner if isinstance(part, ast.Constant) and isinstance(part.value, str)
                ]
                texts.sort(key=lambda part: (part.lineno, part.col_offset))
                if any(parts := [str(part.value) for part in texts]):
                    # Treat the expression's string literals as path components, so `HERE / "docs" / "staff"` gives docs/staff.
                    folders.append(Path(*parts))
    return folders


@contextlib.contextmanager
def running_in_place(bundle: Path) -> Iterator[None]:
    """Hold a shared lock while code runs from `bundle`, so that its documents are not moved into encrypted storage meanwhile."""
    with contextlib.ExitStack() as stack:
        with held(bundle):
            fcntl.flock(stack.enter_context(_use_file(bundle).open("ab")), fcntl.LOCK_SH)
        yield


def _use_file(bundle: Path) -> Path:
    return bundle.with_name(f"{bundle.name}.use")


def _runs_in_place(bundle: Path) -> bool:
    with contextlib.suppress(FileNotFoundError), _use_file(bundle).open("r+b") as file:
        return not try_lock(file)
    return False


def seal_documents(bundle: Path, named: Iterable[Path] = ()) -> Split:
    """Move a stored bundle's plaintext documents into its encrypted file. Repeating the call completes an interrupted move."""
    if not is_sealing(bundle):
        return Split([], [])
    with held(bundle):
        paths = (Path(inside, name) for inside, _, names in os.walk(bundle) for name in names)
        files = [path.relative_to(bundle) for path in paths if "__pycache__" not in path.parts]
        if (chosen := split(bundle, files, named)).documents:
            if _runs_in_place(bundle):
                return Split([], [*chosen.warnings, IN_USE])
            more = {file.as_posix(): (bundle / file).read_bytes() for file in chosen.documents}
            write_documents(bundle, read_documents(bundle) | more)
            with _keeping_age(bundle):
                for file in chosen.documents:
                    (bundle / file).unlink()
                for folder in sorted(
                    {up for file in chosen.documents for up in file.parents[:-1]}, reverse=True
                ):
                    with contextlib.suppress(OSError):  # A folder that still contains code is kept.
                        (bundle / folder).rmdir()
    return chosen


@contextlib.contextmanager
def _keeping_age(bundle: Path) -> Iterator[None]:
    """Restore a bundle's modification time after the block, because retention treats it as the time of the last submission."""
    with held(bundle.parent):
        before = bundle.stat()
        yield
        os.utime(bundle, ns=(before.st_atime_ns, before.st_mtime_ns))


def seal_all_documents(home: Home) -> Split:
    """Encrypt the documents of bundles that were stored before encryption was enabled, or by earlier versions."""
    bundles = (path for path in sorted(home.code.glob("*")) if BUNDLE.match(path.name))
    done = [seal_known_documents(bundle) for bundle in bundles]
    return Split(
        [file for result in done for file in result.documents],
        sorted({text for result in done for text in result.warnings}),
    )


def seal_known_documents(bundle: Path) -> Split:
    """Encrypt a bundle's `knowledge` documents. Also look for `knowledge` folders in the agents' cached manifests."""
    return seal_documents(bundle, _of_classes(bundle))


def _of_classes(bundle: Path) -> Iterator[Path]:
    """Yield the `knowledge` folders named in a bundle's cached manifests."""
    for file in bundle.parent.glob(f"{bundle.name}.*.json"):
        # Skip a damaged cache file, which will be recreated.
        with contextlib.suppress(ValueError, AttributeError):
            for manifest in json.loads(file.read_bytes()).values():
                if folder := manifest.get("folders", {}).get(SETTING):
                    yield Path(folder.rpartition(f"{bundle.name}/")[2])


def restore_documents(home: Home) -> None:
    """Move the documents back into their bundles, after a data directory has been decrypted."""
    for file in sorted(home.code.glob(f"*{SUFFIX}")):
        if (bundle := file.with_suffix("")).is_dir():
            with _keeping_age(bundle):
                for name, data in read_documents(bundle).items():
                    for folder in reversed(Path(name).parents):
                        (bundle / folder).mkdir(exist_ok=True)
                        (bundle / folder).chmod(0o755)
                    write_private(bundle / name, data, replace=True)
                    (bundle / name).chmod(0o644)  # Use the same mode as `make_readable`.
        file.unlink()
