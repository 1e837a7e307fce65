"""Keeps the key of `key: nodes` or of a database in a private file in shared memory while the platform runs, never on disk."""

from __future__ import annotations

import hashlib
import os
import shutil
from pathlib import Path

from ...base.system import SHARED_MEMORY
from ...base.system.private_file import is_own, write_private
from ...errors import Unavailable
from ..settings import Home


def keep(home: Home, key: str) -> None:
    """Store the key in shared memory. Raises `Unavailable` if that fails."""
    folder = _folder(home)
    try:
        folder.mkdir(mode=0o700, exist_ok=True)
        if not is_own(folder):
            raise Unavailable(f"the key folder {folder} is not private to this user", hint="remove it")
        write_private(folder / "key", key, replace=True, sync=False)
    except OSError as error:
        raise Unavailable(
            f"the data directory's encryption key cannot be stored in shared memory: {error}",
            hint=f"mount a tmpfs at {SHARED_MEMORY}",
        ) from None


def read(home: Home) -> str:
    """Return the key from shared memory, or "" if there is none."""
    folder = _folder(home)
    try:
        return (folder / "key").read_text() if is_own(folder) else ""
    except FileNotFoundError:
        return ""


def forget(home: Home) -> None:
    if (folder := _folder(home)).exists() and is_own(folder):
        shutil.rmtree(folder)


def _folder(home: Home) -> Path:
    path = os.fsencode(os.path.realpath(home.root))
    return SHARED_MEMORY / f"aip-{os.geteuid()}-{hashlib.sha256(path).hexdigest()[:32]}"
