"""Keeps the documents of `knowledge` out of the bundles of an encrypted home (`aip/documents/sealed.py`).

The folders are read from the text of a bundle's plans and modules, since a bundle is stored before its code is imported, and also
for a plan that has no use for them. A folder whose name is computed follows when the classes are known.

Code stays readable: modules, plans and skills within such a folder, and a whole folder that has a plan. Running code finds the
documents in its working copy (`working_copy.py`).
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
from ..documents.sealed import BUNDLE, SUFFIX, file_of, read_documents, write_documents
from ..storage.at_rest import cipher_at, held
from ..storage.settings import DEFAULT_LIMITS, Home

SETTING = "knowledge"
IN_USE = (
    "warning: documents of `knowledge` stay unencrypted for now: another plan runs from the same code, and may read them\n"
    "  run `aip keys seal` after `aip down`; to avoid this, write the folder's name in the plan"
)


class Split(NamedTuple):
    documents: list[Path]
    warnings: list[str]  # For the folders that stay plain.


def is_sealing(bundle: Path) -> bool:
    """Whether this is a bundle of a home that seals what is written."""
    return bool(BUNDLE.match(bundle.name)) and cipher_at(file_of(bundle)) is not None


def _plans(root: Path, files: list[Path]) -> dict[Path, dict[str, Any]]:
    return {one: plan for one in files if one.suffix in (".yaml", ".yml") and (plan := _plan(root / one))}


def _named(
    root: Path, files: list[Path], plans: Mapping[Path, dict[str, Any]], setting: str
) -> Iterator[Path]:
    places = {Path(), *(one.parent for one in plans)}
    for file, plan in plans.items():
        configs = [one.get("config") for one in _values(plan.get("agents")) if isinstance(one, dict)]
        for config in (one for one in configs if isinstance(one, dict)):
            if isinstance(folder := config.get(setting), str) and folder:
                yield file.parent / folder
    for file in (one for one in files if one.suffix == ".py"):
        yield from (
            place / one for one in _folders_in(root / file, setting) for place in (*places, file.parent)
        )


def served_folders(root: Path, files: list[Path], settings: Iterable[str] = (SETTING, "skills")) -> set[Path]:
    """The folders that the files of a bundle name in these settings, relative as they are. Those with a plan do not count."""
    plans = _plans(root, files)
    named = {
        Path(os.path.normpath(one)) for setting in settings for one in _named(root, files, plans, setting)
    }
    return named - {Path(), *(folder for one in plans for folder in one.parents)}


def split(root: Path, files: list[Path], named: Iterable[Path] = ()) -> Split:
    """The documents among the files of a bundle. `named` are further folders, relative as the files are."""
    plans, modules = _plans(root, files), [one for one in files if one.suffix == ".py"]
    folders = {*named, *_named(root, files, plans, SETTING)}
    places = {Path(), *(one.parent for one in plans)}
    skills = {one.parent for one in files if one.name.lower() == "skill.md"}
    code, documents, plain = {*plans, *modules}, set[Path](), []
    for folder in sorted({Path(os.path.normpath(one)) for one in folders}):
        below = [
            one
            for one in files
            if folder in one.parents and one not in code and skills.isdisjoint(one.parents)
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
            found = yaml.load(text, yaml.BaseLoader)  # noqa: S506  It makes only texts, lists and maps.
            return found if isinstance(found, dict) and found.get("kind") == "Plan" else None
    return None


def _values(value: object) -> list[Any]:
    return [*value.values()] if isinstance(value, dict) else value if isinstance(value, list) else []


def _folders_in(module: Path, setting: str) -> list[Path]:
    """The folders that a module assigns to a setting."""
    if setting.encode() not in (source := module.read_bytes()):
        return []
    try:
        with warnings.catch_warnings(action="ignore"):
            nodes = list(ast.walk(ast.parse(source)))
    except (SyntaxError, ValueError, RecursionError, MemoryError):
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
                texts = [one for one in inner if isinstance(one, ast.Constant) and isinstance(one.value, str)]
                texts.sort(key=lambda one: (one.lineno, one.col_offset))
                if any(parts := [str(one.value) for one in texts]):
                    folders.append(Path(*parts))  # Also for `HERE / "docs" / "staff"`.
    return folders


@contextlib.contextmanager
def running_in_place(bundle: Path) -> Iterator[None]:
    """Keep all files in a bundle while code runs from the bundle itself. The lock is on `DIGEST.use`."""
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
    """Move the plain documents of a stored bundle into its sealed file. A repetition completes it."""
    if not is_sealing(bundle):
        return Split([], [])
    with held(bundle):
        found = (Path(inside, name) for inside, _, names in os.walk(bundle) for name in names)
        files = [one.relative_to(bundle) for one in found if "__pycache__" not in one.parts]
        if (chosen := split(bundle, files, named)).documents:
            if _runs_in_place(bundle):
                return Split([], [*chosen.warnings, IN_USE])
            more = {one.as_posix(): (bundle / one).read_bytes() for one in chosen.documents}
            write_documents(bundle, read_documents(bundle) | more)
            with _keeping_age(bundle):
                for file in chosen.documents:
                    (bundle / file).unlink()
                for folder in sorted(
                    {up for file in chosen.documents for up in file.parents[:-1]}, reverse=True
                ):
                    with contextlib.suppress(OSError):  # It has code.
                        (bundle / folder).rmdir()
    return chosen


@contextlib.contextmanager
def _keeping_age(bundle: Path) -> Iterator[None]:
    """Retention counts from a bundle's last submission."""
    with held(bundle.parent):
        before = bundle.stat()
        yield
        os.utime(bundle, ns=(before.st_atime_ns, before.st_mtime_ns))


def seal_all_documents(home: Home) -> Split:
    """Seal those of the bundles from before a home was encrypted, and of earlier versions."""
    bundles = (one for one in sorted(home.code.glob("*")) if BUNDLE.match(one.name))
    done = [seal_known_documents(one) for one in bundles]
    return Split(
        [file for one in done for file in one.documents],
        sorted({text for one in done for text in one.warnings}),
    )


def seal_known_documents(bundle: Path) -> Split:
    """`seal_documents`, also for the folders of the classes that were inspected."""
    return seal_documents(bundle, _of_classes(bundle))


def _of_classes(bundle: Path) -> Iterator[Path]:
    """The folders in the manifests that are known of a bundle."""
    for file in bundle.parent.glob(f"{bundle.name}.*.json"):
        with contextlib.suppress(ValueError, AttributeError):  # A damaged one is made again.
            for manifest in json.loads(file.read_bytes()).values():
                if folder := manifest.get("folders", {}).get(SETTING):
                    yield Path(folder.rpartition(f"{bundle.name}/")[2])


def restore_documents(home: Home) -> None:
    """Put the documents back into their bundles, in a home that is no longer encrypted."""
    for file in sorted(home.code.glob(f"*{SUFFIX}")):
        if (bundle := file.with_suffix("")).is_dir():
            with _keeping_age(bundle):
                for name, data in read_documents(bundle).items():
                    for folder in reversed(Path(name).parents):
                        (bundle / folder).mkdir(exist_ok=True)
                        (bundle / folder).chmod(0o755)
                    write_private(bundle / name, data, replace=True)
                    (bundle / name).chmod(0o644)  # As `make_readable` does.
        file.unlink()
