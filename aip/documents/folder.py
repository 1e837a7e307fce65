"""The files of a folder of documents. Links are never followed, so nothing outside of it is read."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from itertools import islice
from pathlib import Path

from aip.documents.reader import FILE_BYTES_MAX, Unreadable
from aip.documents.sealed import documents_below
from aip.errors import UsageError

FILES_MAX = 100_000
SKIPPED_MAX = 200  # Names in an agent's configuration.
_SKIPPED = (".", "~$", "__pycache__")
_LITTER = (".git", ".aipignore", ".DS_Store", "._", ".~lock.", "~$", "__pycache__")  # Skipped unreported.
_BY_NAME = "a folder with this name is not copied with the code; rename it"
_LINK, _SPECIAL = "it is a link; put a copy in its place", "it is no plain file"
_HIDDEN = "it is hidden"
_NOT_COPIED = (
    "it is not copied with the code, as what .aipignore lists, keys and virtual environments are not"
)
OF_OWNER = _HIDDEN, _NOT_COPIED  # Models are not told of names that were skipped for these reasons.


def files_in(folder: Path) -> dict[str, Path]:
    """The files by their relative names, without hidden ones and the lock files of Office. Raises `OSError`."""
    found = sorted(islice(_walk(folder), FILES_MAX + 1))
    if len(found) > FILES_MAX:
        raise UsageError(f"too many files, limit {FILES_MAX:,}", hint="name a folder with fewer")
    return {_name(path, folder): path for path in found}


def _name(path: Path, folder: Path) -> str:
    return os.fsencode(path.relative_to(folder)).decode(errors="backslashreplace")


def skipped_in(folder: Path, served: Collection[str], names: Collection[str] = ()) -> dict[str, str]:
    """Why each file or whole subfolder is not among those `served`. A bundle leaves out folders with these `names`."""
    entered = {name.rsplit("/", depth)[0] for name in served for depth in range(1, name.count("/") + 1)}

    def skipped(inside: Path) -> Iterator[tuple[str, str]]:
        for path in sorted(inside.iterdir()):
            if (name := _name(path, folder)) in served or path.name.startswith(_LITTER):
                continue
            if path.name.startswith("."):
                yield name, _HIDDEN
            elif path.is_symlink():
                yield name, _LINK
            elif not path.is_dir():
                yield name, _NOT_COPIED if path.is_file() else _SPECIAL
            elif name in entered or (os.access(path, os.R_OK) and next(_walk(path), None) is None):
                yield from skipped(path)
            else:
                yield f"{name}/", _BY_NAME if path.name in names else _NOT_COPIED

    if len(found := list(skipped(folder))) > SKIPPED_MAX:
        found[SKIPPED_MAX:] = [
            (f"{len(found) - SKIPPED_MAX:,} more", "links, hidden files or files that are not copied")
        ]
    return dict(found)


def warnings_of(skipped: Mapping[str, str]) -> list[str]:
    return [f"skipped {name}: {why}" for name, why in skipped.items()]


def _walk(folder: Path) -> Iterator[Path]:
    for entry in list(os.scandir(folder)):
        if entry.name.startswith(_SKIPPED):
            continue
        if entry.is_dir(follow_symlinks=False):
            yield from _walk(Path(entry))
        elif entry.is_file(follow_symlinks=False):
            yield Path(entry)


def bytes_of(path: Path, name: str) -> bytes:
    """A file's content, up to one byte beyond the limit. Raises `Unreadable`."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW), "rb") as file:
            return file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise Unreadable(f"cannot read {name}: {error.strerror}", hint="check the file") from None


def documents_in(folder: Path) -> dict[str, Callable[[], bytes]]:
    """As `files_in`, with the sealed documents of a bundle's folder. Each value reads a file as `bytes_of` does."""

    def read(name: str) -> bytes:
        try:
            return sealed[name][: FILE_BYTES_MAX + 1] if name in sealed else bytes_of(files[name], name)
        except Unreadable:
            sealed.update(documents_below(folder))  # It may have been sealed since it was listed.
            if name not in sealed:
                raise
            return read(name)

    try:
        files, sealed = files_in(folder), documents_below(folder)
    except FileNotFoundError:
        if not (sealed := documents_below(folder)):
            raise
        files = {}
    names = sorted(name.split("/") for name in {*files, *sealed})
    shown = ("/".join(parts) for parts in names if not any(part.startswith(_SKIPPED) for part in parts))
    return {name: partial(read, name) for name in shown}


def version_of(folder: Path) -> str:
    """A digest of all names and contents."""
    whole = hashlib.sha256()
    for name, read in documents_in(folder).items():
        try:
            whole.update(name.encode() + b"\0" + hashlib.sha256(read()).digest())
        except Unreadable as error:
            whole.update(error.message.encode())
    return whole.hexdigest()[:32]
