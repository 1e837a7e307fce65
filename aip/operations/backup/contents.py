"""The files of a home that belong in a backup, from the declarations of `aip/storage/stores`."""

from __future__ import annotations

from enum import Enum

from ...storage.stores.lookup import copy_of
from ...storage.stores.store import Copy


class Kind(Enum):
    DATA = "data"
    OF_AGENTS = "of agents"  # Files that agents write themselves, in place.
    KEY = "key"  # Private keys and secrets.
    WITNESS = "witness"  # A witness's memory. It refuses a log under a new key, so it goes where the keys go.
    TRANSIENT = "transient"  # Locks, drafts, caches, and ties to processes and replicas.
    FOREIGN = "foreign"  # Not AIP's.


_KINDS = {
    None: Kind.FOREIGN,
    Copy.NONE: Kind.TRANSIENT,
    Copy.KEY: Kind.KEY,
    Copy.NODE_KEY: Kind.KEY,
    Copy.WITNESS: Kind.WITNESS,
    Copy.IN_PLACE: Kind.OF_AGENTS,
}


def kind_of(path: str) -> Kind:
    """Paths are relative to the home, and those of folders end with a slash."""
    return _KINDS.get(copy_of(path), Kind.DATA)


def is_copied(path: str, *, with_keys: bool, with_data: bool = True) -> bool:
    """Folders of keys are read in any case: they have public records too."""
    kind = kind_of(path)
    if kind is Kind.KEY:
        return with_keys or path.endswith("/")
    return kind is Kind.DATA or (kind is Kind.WITNESS and with_keys) or (kind is Kind.OF_AGENTS and with_data)
