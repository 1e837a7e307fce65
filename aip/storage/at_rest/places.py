"""The files of a home that are sealed, from the declarations of `aip/storage/stores`."""

from __future__ import annotations

import re
from pathlib import PurePath

from ..stores.lookup import all_files, declared
from ..stores.store import Encryption

Patterns = dict[str, re.Pattern[str]]  # Folders, and the names of files there.

STAMP_KEY = "effects.key"
JOURNAL = (
    "journal"  # `aip/runtime/journal/sealed.py` seals the files of a journal under places with this name.
)


def patterns(*kinds: Encryption) -> Patterns:
    names: dict[str, list[str]] = {}
    for one in all_files():
        if one.files.encryption in kinds:
            names.setdefault(one.folder, []).append(one.names)
    return {folder: re.compile(f"(?:{'|'.join(found)})\\Z") for folder, found in names.items()}


SECRETS, REST = patterns(Encryption.FIRST), patterns(Encryption.FILE)
SEALED = patterns(Encryption.FIRST, Encryption.FILE)
# The folders at the top of a home that have journals, at any depth.
JOURNALS = tuple(dict.fromkeys(folder.partition("/")[0] for folder in patterns(Encryption.JOURNAL)))


def is_listed(place: PurePath) -> bool:
    """Whether the file at this path, relative to its home, is sealed in a sealed home."""
    if place.parts[0] in JOURNALS and place.name == JOURNAL:
        return True
    found = declared(place.as_posix())
    return found is not None and found.files.encryption in (Encryption.FIRST, Encryption.FILE)
