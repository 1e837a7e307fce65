"""Finds and deletes old bundles in `code/`, for retention and for a database's follower."""

from __future__ import annotations

import os
import shutil
from collections.abc import Callable, Iterable
from pathlib import Path

from aip.base.system.private_file import sync_folder
from aip.compute.environment import remove_values
from aip.compute.large_files import remove_unused
from aip.documents.encrypted import SUFFIX, file_of
from aip.storage.at_rest import held
from aip.storage.settings import Home

ASIDE = ".gone-"


def is_older(path: Path, before_s: float) -> bool:
    try:
        return path.stat().st_mtime < before_s
    except FileNotFoundError:
        return True


def old_files(home: Home, before_s: float, is_unused: Callable[[str], bool]) -> list[Path]:
    """Return the paths to delete in `code/`: unused bundles older than `before_s`, their side files, and stale temp files."""

    def is_due(path: Path) -> bool:
        if path.name.startswith((ASIDE, ".new-")):
            return True
        if path.suffix == ".use":
            return is_unused(path.stem)
        digest = path.name.partition(".")[0]
        return len(digest) == 64 and is_older(home.code / digest, before_s) and is_unused(digest)

    paths = home.code.iterdir() if home.code.is_dir() else ()
    return [path for path in paths if not path.is_symlink() and is_older(path, before_s) and is_due(path)]


def delete_code(home: Home, files: Iterable[Path], before_s: float) -> None:
    """Delete `files`, which are code bundles and related files.

    Anything modified since `before_s` is skipped, such as a bundle that `pack` has just reused. A bundle is first renamed, so
    that it disappears atomically. A bundle's encrypted documents are never deleted before the bundle itself.
    """
    for path in files:
        if not path.is_dir():
            with held(home.code):
                is_needed = path.suffix == SUFFIX and path.with_suffix("").is_dir()
                if not is_needed and is_older(path, before_s):
                    path.unlink(missing_ok=True)
            continue
        aside = path if path.name.startswith(".") else path.with_name(f"{ASIDE}{os.urandom(8).hex()}")
        with held(home.code):
            if not is_older(path, before_s):
                continue
            path.rename(aside)
            sync_folder(home.code)
            file_of(path).unlink(missing_ok=True)
            remove_values(home, path.name)
        shutil.rmtree(aside)
    remove_unused(home.code)
