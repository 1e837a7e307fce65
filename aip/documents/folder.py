"""Lists and reads the files in a folder of documents. Symlinks are never followed, so nothing outside the folder is read."""

from __future__ import annotations

import hashlib
import os
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from itertools import islice
from pathlib import Path

from aip.documents.encrypted import documents_below
from aip.documents.reader import FILE_BYTES_MAX, Unreadable
from aip.errors import UsageError

FILES_MAX = 100_000
SKIPPED_MAX = 200  # The maximum number of skipped files to report by name. The rest are only counted.
_SKIPPED = (".", "~$", "__pycache__")
# Files with these names are skipped without being reported.
_LITTER = (".git", ".aipignore", ".DS_Store", "._", ".~lock.", "~$", "__pycache__")
_BY_NAME = "a folder with this name is not copied with the code; rename it"
_LINK, _SPECIAL = "it is a link; put a copy in its place", "it is no plain file"
_HIDDEN = "it is hidden"
_NOT_COPIED = (
    "it is not copied with the code, as what .aipignore lists, keys and virtual environments are not"
)
# If a file was skipped for one of these reasons, its name is never shown to a model.
OF_OWNER = _HIDDEN, _NOT_COPIED


def files_in(folder: Path) -> dict[str, Path]:
    """Return the files by relative name, excluding hidden files and Office lock files. Raises `OSError`."""
    paths = sorted(islice(_walk(folder), FILES_MAX + 1))
    if len(paths) > FILES_MAX:
        raise UsageError(f"too many files, limit {FILES_MAX:,}", hint="name a folder with fewer")
    return {_name(path, folder): path for path in paths}


def _name(path: Path, folder: Path) -> str:
    return os.fsencode(path.relative_to(folder)).decode(errors="backslashreplace")


def skipped_in(folder: Path, served: Collection[str], names: Collection[str] = ()) -> dict[str, str]:
    """Map the name of each skipped file or subfolder of `folder` to the reason why it was skipped.

    `served` holds the names of the included files. `names` holds folder names that are never deployed with the code. A
    subfolder with such a name gets a more specific reason.
    """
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

    if len(reasons := list(skipped(folder))) > SKIPPED_MAX:
        reasons[SKIPPED_MAX:] = [
            (f"{len(reasons) - SKIPPED_MAX:,} more", "links, hidden files or files that are not copied")
        ]
    return dict(reasons)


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
    """Read a file, up to one byte more than `FILE_BYTES_MAX`. Raises `Unreadable`."""
    try:
        with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW), "rb") as file:
            return file.read(FILE_BYTES_MAX + 1)
    except OSError as error:
        raise Unreadable(f"cannot read {name}: {error.strerror}", hint="check the file") from None


def documents_in(folder: Path) -> dict[str, Callable[[], bytes]]:
    """Return a read function for each file, by name. Unlike `files_in`, this includes a bundle's encrypted documents."""

    def read(name: str) -> bytes:
        try:
            return sealed[name][: FILE_BYTES_MAX + 1] if name in sealed else bytes_of(files[name], name)
        except Unreadable:
            sealed.update(documents_below(folder))  # The file may have moved to encrypted storage.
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
    visible = ("/".join(parts) for parts in names if not any(part.startswith(_SKIPPED) for part in parts))
    return {name: partial(read, name) for name in visible}


def version_of(folder: Path) -> str:
    """Return a digest of the names and contents of all documents in a folder."""
    digest = hashlib.sha256()
    for name, read in documents_in(folder).items():
        try:
            digest.update(name.encode() + b"\0" + hashlib.sha256(read()).digest())
        except Unreadable as error:
            digest.update(error.message.encode())
    return digest.hexdigest()[:32]
