"""Selects the files that are the code of an application which embeds the platform. They alone make up its version.

    the Python files beside the plan, in `src`, and in the folder from which an agent's module was imported
    the Python files of each package in those folders: a subfolder with `__init__.py`, and its subpackages
    any other module there that the plan or an import statement of these files names
    the plan, the files and folders that it names, and those in `aip.embed(files=…)`

No other folder is entered, so uploads, logs and databases are never read. The selection depends only on the files, and not on
what a process has imported so far. `.aipignore` applies.

The stored bundle is therefore *partial*. Embedded agents do not notice, since they run from the real folder. Before anything
runs from the bundle instead, `complete` adds the folder's other files.
"""

from __future__ import annotations

import json
import os
import re
from collections.abc import Collection, Iterator
from contextlib import suppress
from functools import cache, partial
from itertools import islice
from pathlib import Path
from typing import NamedTuple

from ..base.system.private_file import write_private
from ..errors import UsageError
from ..storage.settings import DEFAULT_LIMITS
from .bundle import (
    FILES_MAX,
    IGNORE_FILE,
    NOTEBOOK_FILE,
    copies_of,
    digest_of,
    files_below,
    files_of,
    make_readable,
    origin_of,
    store_files,
    with_notebook,
    without_secrets,
)
from .ignore import IgnoreFile
from .large_files import LARGE_BYTES, LARGE_FILES_BYTES_MAX, copy_into

PARTIAL_FILE = ".aip-partial"  # This file in a partial bundle holds its `Selection`.
# This matches `import a.b, c` and `from .a import (b, c)`. Parsing each module would take seconds in a large application.
_IMPORT = re.compile(
    r"^[ \t]*(?:from[ \t]+(\.*)([\w.]*)[ \t]+)?import[ \t]*(\([^)]*|(?:\\\n|.)*)", re.MULTILINE
)


class Selection(NamedTuple):
    """The starting points of the selection. All paths are relative to `folder`."""

    folder: str
    roots: list[str]  # The folders on the import path.
    modules: list[str]  # The names of the agents' modules.
    named: list[str]  # The files and folders that are always copied.
    documents: list[str]  # The `knowledge` and `skills` folders, which are read in place if they do not fit.

    def files(self, *, with_documents: bool = True, sent_to: str = "") -> list[Path]:
        """Return the sorted relative paths. Raises `UsageError` if they exceed the limits of a bundle.

        With `sent_to` (`bundle.copies_of`), large files count towards the limit of the code.
        """
        tree = _Tree(Path(self.folder))
        files = {*tree.python_files(self.roots, self.modules)}
        files.update(file for name in self.named for file in tree.below(name))
        sizes = {file: os.path.getsize(Path(self.folder, file)) for file in files if file.suffix != ".py"}
        large = {file for file, size in sizes.items() if size >= LARGE_BYTES and not sent_to}
        if tree.fit(files) or sum(map(sizes.__getitem__, large)) > LARGE_FILES_BYTES_MAX:
            large.clear()
        # A folder of documents is read from the bundle if that has any of its files, so such a folder must be copied whole.
        entered = {parent for file in files for parent in file.parents}
        files.update(
            file
            for name in self.documents
            if Path(os.path.normpath(name)) in entered
            for file in tree.below(name)
        )
        if not tree.fit(files := files - large):
            raise UsageError(
                f"the code in {self.folder} has more than {FILES_MAX:,} files or {DEFAULT_LIMITS.bundle_bytes_max >> 20} MiB"
                + (
                    f", and is sent whole to {sent_to}"
                    if sent_to
                    else f", or large files of more than {LARGE_FILES_BYTES_MAX >> 30} GiB"
                ),
                hint=f"list the packages and files that agents do not need in {IGNORE_FILE}",
            )
        for name in self.documents if with_documents else ():
            with suppress(OSError):
                files = more if tree.fit(more := files | {*tree.below(name)}) else files
        return sorted(files | large)

    def digest(self, notebook: bytes = b"") -> str:
        return digest_of(Path(self.folder), *with_notebook(self.files(), notebook))

    def store(self, store: Path, notebook: bytes = b"") -> tuple[str, Path]:
        """Store the files as a partial bundle, with the module `notebook` if there is one, and return its digest and path."""
        files = partial(self.files, sent_to=copies_of(store))
        try:
            digest, bundle = store_files(Path(self.folder), files(), store, notebook=notebook)
        except OSError, UsageError:
            # A document may be unreadable, or be being written just now.
            digest, bundle = store_files(
                Path(self.folder), files(with_documents=False), store, notebook=notebook
            )
        if selection_of(bundle) is None:
            self.mark(bundle)
        return digest, bundle

    def mark(self, bundle: Path) -> None:
        if selection_of(bundle) != self:
            write_private(bundle / PARTIAL_FILE, json.dumps(self), replace=True, mode=0o644)

    def ignores(self, name: Path) -> bool:
        return _Tree(Path(self.folder)).ignores(name)


def selection_of(bundle: Path) -> Selection | None:
    """Return the selection of a partial bundle, or None for any other."""
    try:
        return Selection(*json.loads((bundle / PARTIAL_FILE).read_bytes()))
    except FileNotFoundError, ValueError, TypeError:
        return None


def is_current(bundle: Path, folder: Path) -> bool:
    """Return whether a partial bundle is the code that `folder` has now."""
    with suppress(OSError, UsageError):
        if selection := selection_of(bundle):
            notebook = (bundle / NOTEBOOK_FILE).read_bytes() if (bundle / NOTEBOOK_FILE).exists() else b""
            return selection._replace(folder=str(folder)).digest(notebook) == bundle.name
    return False


def is_left_out(bundle: Path, name: Path) -> bool:
    """Return whether a bundle is partial, and the file `name` is no part of its version."""
    origin = origin_of(bundle) if (bundle / PARTIAL_FILE).exists() else None
    return origin is not None and not origin.has_copy(name)


def complete(bundle: Path, folder: Path, secret: Collection[Path] = ()) -> None:
    """Add to a partial bundle the other files that `aip submit` would copy from `folder`, except for those in `secret`.

    A notebook's bundle gets none, as on Ray. Raises `UsageError` if the files are too large, or `OSError`.
    """
    from .knowledge import seal_documents

    if (
        (origin := origin_of(bundle)) is None
        or selection_of(bundle) is None
        or origin.has_copy(NOTEBOOK_FILE)
    ):
        return
    files = [file for file in files_of(folder) if not origin.has_copy(file) and file not in secret]
    if not _Tree(folder).fit(
        files
    ):  # Large files that the application has not named are probably its users' uploads.
        largest = max(files, key=lambda file: (folder / file).stat().st_size)
        raise UsageError(
            f"the files beside the code take more than {DEFAULT_LIMITS.bundle_bytes_max >> 20} MiB; the largest is {largest}, "
            "which aip.embed(files=[…]) must name if agents need it"
        )
    for file in without_secrets(folder, files):
        copy_into(bundle.parent, folder / file, bundle / file)
    make_readable(bundle)
    seal_documents(bundle)


class _Tree:
    """Reads an application's folder. Its methods take and return relative paths."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._patterns = cache(self._read_patterns)

    def _read_patterns(self, inside: Path) -> IgnoreFile | None:
        outer, file = (
            self._patterns(inside.parent) if inside.parts else None,
            self._folder / inside / IGNORE_FILE,
        )
        return IgnoreFile(file, outer) if os.path.isfile(file) else outer

    def ignores(self, name: Path) -> bool:
        for path in (*reversed(name.parents), name)[1:]:
            patterns, full = self._patterns(path.parent), self._folder / path
            if path.name.startswith(".") or (patterns and patterns.ignores(full, os.path.isdir(full))):
                return True
        return False

    def fit(self, files: Collection[Path]) -> bool:
        sizes = (os.path.getsize(self._folder / file) for file in files)
        return len(files) <= FILES_MAX and sum(sizes) <= DEFAULT_LIMITS.bundle_bytes_max

    def below(self, name: str) -> list[Path]:
        """Return the file `name`, or the files in that folder. A path outside of the application's folder has none."""
        path = Path(os.path.normpath(self._folder / name))
        if not path.is_relative_to(self._folder) or self.ignores(inside := path.relative_to(self._folder)):
            return []
        if path.is_symlink() or not path.is_dir():
            return [inside] if path.is_file() else []
        files = files_below(path, self._patterns(inside.parent))
        return [file.relative_to(self._folder) for file in islice(files, FILES_MAX + 1)]

    def _package(self, inside: Path) -> Iterator[Path]:
        with suppress(OSError), os.scandir(self._folder / inside) as entries:
            for entry in entries:
                if entry.name.endswith(".py"):
                    yield inside / entry.name
                elif entry.is_dir(follow_symlinks=False) and os.path.isfile(f"{entry.path}/__init__.py"):
                    yield from () if self.ignores(inside / entry.name) else self._package(inside / entry.name)

    def _module(self, base: Path, name: str) -> Iterator[Path]:
        """Yield the files that an import of the module `name` from the folder `base` may execute."""
        for part in filter(None, name.split(".")):
            yield from (base / f"{part}.py", base / part / "__init__.py")
            if not os.path.isdir(self._folder / (base := base / part)):
                return

    def python_files(self, roots: list[str], modules: list[str]) -> Iterator[Path]:
        bases, seen, left_bytes = [*map(Path, roots)], set[object](), DEFAULT_LIMITS.bundle_bytes_max
        pending = [file for base in bases for name in modules for file in self._module(base, name)]
        pending += (file for base in bases for file in islice(self._package(base), FILES_MAX + 1))
        while pending and left_bytes >= 0:
            if (file := pending.pop()) in seen:
                continue
            seen.add(file)
            if (
                not os.path.isfile(path := self._folder / file)
                or not os.access(path, os.R_OK)
                or self.ignores(file)
            ):
                continue
            yield file
            with path.open(errors="replace", encoding="utf-8") as opened:
                left_bytes -= len(source := opened.read(left_bytes + 1))
            for dots, package, names in _IMPORT.findall(source):
                starts = file.parents[len(dots) - 1 : len(dots)] if dots else bases
                wanted = {
                    (base, f"{package}.{name}") for base in starts for name in re.findall(r"[\w.]+|\*", names)
                }
                pending += (module for base, name in wanted - seen for module in self._module(base, name))
                seen |= wanted
