"""Lists the files that are encrypted at rest, from the declarations in `aip/storage/stores`."""

from __future__ import annotations

import re
from pathlib import PurePath

from ..stores.lookup import all_files, declared
from ..stores.store import Encryption

Patterns = dict[str, re.Pattern[str]]  # Maps a folder's glob to the pattern of the file names in it.

STAMP_KEY = "effects.key"
# Encryption authenticates a file's name. All files of a journal use this name instead of their own
# (`aip/runtime/journal/encryption.py`).
JOURNAL = "journal"


def patterns(*kinds: Encryption) -> Patterns:
    names: dict[str, list[str]] = {}
    for entry in all_files():
        if entry.files.encryption in kinds:
            names.setdefault(entry.folder, []).append(entry.names)
    return {folder: re.compile(f"(?:{'|'.join(regexes)})\\Z") for folder, regexes in names.items()}


SECRETS, REST = patterns(Encryption.FIRST), patterns(Encryption.FILE)
SEALED = patterns(Encryption.FIRST, Encryption.FILE)
# The top-level folders of the data directory that contain journals at any depth.
JOURNALS = tuple(dict.fromkeys(folder.partition("/")[0] for folder in patterns(Encryption.JOURNAL)))


def is_listed(place: PurePath) -> bool:
    """Return whether the file at this relative path is encrypted when encryption at rest is on."""
    if place.parts[0] in JOURNALS and place.name == JOURNAL:
        return True
    entry = declared(place.as_posix())
    return entry is not None and entry.files.encryption in (Encryption.FIRST, Encryption.FILE)
