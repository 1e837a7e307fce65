"""The files of a home that belong in a backup: those that replicas have (`consensus/home_files.py`), and its keys."""

from __future__ import annotations

import re
from enum import Enum

from ..consensus.home_files import Treatment, treatment_of


class Kind(Enum):
    DATA = "data"
    KEY = "key"  # Private keys and secrets.
    WITNESS = "witness"  # A witness's memory. It refuses a log under a new key, so it goes where the keys go.
    TRANSIENT = "transient"  # Locks, drafts, caches, and ties to processes and replicas.
    FOREIGN = "foreign"  # Not AIP's.


_KEY = re.compile(r"keys/witness-[^/]*\.key|secrets/lock")  # A secret may have the name of a lock file.
_TRANSIENT = re.compile(r"(cache|reserve)/|to-bring\.txt|\..*\.part", re.DOTALL)


def kind_of(path: str) -> Kind:
    """Paths are relative to the home, and those of folders end with a slash."""
    treatment = treatment_of(path)
    if treatment is Treatment.PRIVATE or _KEY.fullmatch(path):
        return Kind.KEY
    if treatment is not Treatment.LOCAL:
        return Kind.DATA
    if path.startswith("state/witness-") and not path.endswith(".part"):
        return Kind.WITNESS
    is_at_top = "/" not in path.removesuffix("/")
    return Kind.FOREIGN if is_at_top and not _TRANSIENT.fullmatch(path) else Kind.TRANSIENT


def is_copied(path: str, *, with_keys: bool) -> bool:
    """Folders of keys are read in any case: they have public records too."""
    kind = kind_of(path)
    if kind is Kind.KEY:
        return with_keys or path.endswith("/")
    return kind is Kind.DATA or (kind is Kind.WITNESS and with_keys)
