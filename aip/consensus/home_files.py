"""How the files of a home are replicated, by their paths within it and the declarations of `aip/storage/stores`."""

from __future__ import annotations

import re
from enum import Enum

from ..storage.stores.lookup import copy_of
from ..storage.stores.store import Copy


class Treatment(Enum):
    LOCAL = "local"  # Stays on this node: locks, drafts, pages of shared memory, and what is computed again.
    PRIVATE = "private"  # Only its name is replicated, so that a restore can list it.
    WHOLE = "whole"
    GROWS = "grows"  # Is appended to, and later records may rest on each line.
    LOG = "log"  # Is appended to, and its writer calls `flush` where something rests on it.


_TREATMENTS: dict[Copy | None, Treatment] = {
    Copy.WHOLE: Treatment.WHOLE,
    Copy.GROWS: Treatment.GROWS,
    Copy.LOG: Treatment.LOG,
    Copy.KEY: Treatment.PRIVATE,
}
# Folders of which a home may have any number, and most of which never change again.
_RESTING = re.compile(r"(runs/[^/]+|code/[^/]+|memory/[^/]+/[^/]+)/")


def treatment_of(path: str) -> Treatment:
    """Paths of folders end with a slash."""
    return _TREATMENTS.get(copy_of(path), Treatment.LOCAL)


def resting_folder(path: str) -> str:
    """The folder of the run, the code or the memory that a path belongs to; empty for all others."""
    found = _RESTING.match(path)
    return "" if found is None else found.group()
