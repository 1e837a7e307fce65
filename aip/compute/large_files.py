"""Stores each large file of the bundles once, such as a model beside the code.

    code/.large/SHA256    the file, named by the hash of its content
    code/DIGEST/NAME      a hard link to it, in each bundle that has it

A bundle therefore stays a whole folder of plain files, and nothing that reads one knows of the sharing. The count of a file's
links tells whether a bundle still has it. `.large` holds nothing of its own: if it is lost, or the file system has no hard
links, files are copied again.
"""

from __future__ import annotations

import hashlib
import os
import shutil
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

# A file of this size is shared. Smaller ones are copied with each release.
LARGE_BYTES = 2**20
# The most that the large files of a plan's folder may take together. Each submission reads them, and each node fetches them.
LARGE_FILES_BYTES_MAX = 4 * 2**30
INDEX = ".large"


def hash_of(file: Path) -> str:
    with file.open("rb") as opened:
        return hashlib.file_digest(opened, "sha256").hexdigest()


def _files(folder: Path) -> Iterator[tuple[Path, os.stat_result]]:
    for inside, _, names in os.walk(folder):
        for name in names:
            with suppress(FileNotFoundError):
                yield Path(inside, name), os.lstat(os.path.join(inside, name))


def large_in(bundle: Path) -> list[Path]:
    return [file for file, status in _files(bundle) if status.st_size >= LARGE_BYTES]


def linked(store: Path, hash: str, target: Path) -> bool:
    """Make `target` a link to the stored file with this hash. Return False if `store` has no such file."""
    stored = store / INDEX / hash
    with suppress(OSError):
        if hash_of(stored) == hash:
            os.link(stored, target)
            return True
        stored.unlink()  # A library has written to it, past the guard of stored code.
    return False


def remember(store: Path, hash: str, file: Path) -> None:
    """Let later bundles share a file."""
    with suppress(OSError):
        (store / INDEX).mkdir(mode=0o700, exist_ok=True)
        os.link(file, store / INDEX / hash)


def copy_into(store: Path, source: Path, target: Path) -> None:
    """Give a bundle in `store` a copy of `source`, or a link if the file is large and is stored already."""
    target.parent.mkdir(parents=True, exist_ok=True)
    target.unlink(missing_ok=True)  # Writing to it would change each bundle that shares it.
    hash = hash_of(source) if source.stat().st_size >= LARGE_BYTES else ""
    if not (hash and linked(store, hash, target)):
        shutil.copyfile(source, target)
        if hash:
            remember(store, hash, target)


def share(bundle: Path) -> None:
    """Share the large files of a bundle that a restore has written."""
    for file in large_in(bundle):
        if linked(bundle.parent, hash := hash_of(file), draft := bundle / f".{hash}.part"):
            draft.replace(file)
            draft.unlink(missing_ok=True)  # A rename does nothing if both names are links to one file.
        else:
            remember(bundle.parent, hash, file)


def unshare(file: Path) -> None:
    """Give a bundle its own copy of a file, which agents may then write."""
    if file.stat().st_nlink > 1:
        shutil.copy2(file, draft := file.with_name(f".{os.urandom(8).hex()}.part"))
        draft.replace(file)


def remove_unused(store: Path) -> None:
    """Remove the files that no bundle has any more."""
    for file, status in _files(store / INDEX):
        if status.st_nlink == 1:
            file.unlink(missing_ok=True)


def freed_bytes(bundles: Iterable[Path]) -> int:
    """Return how much room the removal of these bundles frees. A file that another bundle keeps frees none."""
    files = [status for bundle in bundles for _, status in _files(bundle)]
    links = Counter(status.st_ino for status in files)
    freed = {status.st_ino: status.st_size for status in files if status.st_nlink <= links[status.st_ino] + 1}
    return sum(freed.values())
