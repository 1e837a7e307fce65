"""Lists the folders of a data directory without the names that other programs and people leave there.

A caller gives the form of the names that AIP makes in a folder. Where that form is wide, `LITTER` still leaves out the files of
file managers, editors and file systems.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

# The names of macOS, Windows, NFS, FUSE, Synology and a desktop's trash, and the backup, swap and lock files of editors.
LITTER = re.compile(
    r"\.DS_Store|\._[^/]*|Thumbs\.db|desktop\.ini|\.nfs[0-9a-f]+|\.fuse_hidden\w+|@eaDir|\.Trash[^/]*"
    r"|[^/]*~|\.[^/]+\.sw[a-p]|\.?#[^/]*"
)

Form = str | re.Pattern[str]


def is_litter(path: Path) -> bool:
    return LITTER.fullmatch(path.name) is not None


def files_in(folder: Path, form: Form = ".+") -> list[Path]:
    """Return the files of a folder whose whole names have this form, sorted. A missing folder has none."""
    return [folder / name for name in _names(folder, form, of_folders=False) if not LITTER.fullmatch(name)]


def folders_in(folder: Path, form: Form) -> list[Path]:
    """Return the subfolders whose whole names have this form, sorted."""
    return [folder / name for name in _names(folder, form, of_folders=True)]


def run_ids(runs: Path) -> list[str]:
    """Return the ids of the runs that have a folder in `runs`, oldest first."""
    return _names(runs, "r-[0-9a-z]+", of_folders=True)


def _names(folder: Path, form: Form, *, of_folders: bool) -> list[str]:
    matches = re.compile(form).fullmatch
    try:
        with os.scandir(folder) as entries:
            return sorted(
                entry.name for entry in entries if matches(entry.name) and entry.is_dir() == of_folders
            )
    except FileNotFoundError, NotADirectoryError:
        return []
