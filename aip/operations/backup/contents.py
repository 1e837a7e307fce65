"""Decides which files of a data directory belong in a backup, from the declarations in `aip/storage/stores`."""

from __future__ import annotations

from enum import Enum

from ...storage.stores.lookup import copy_of
from ...storage.stores.store import Copy


class Kind(Enum):
    DATA = "data"
    OF_AGENTS = "of agents"  # Files that agents write themselves, in place.
    KEY = "key"  # Private keys and secrets.
    # A node's record of the audit log that it has seen. It is backed up only together with the keys, because the node would
    # reject a log with a new signing key.
    WITNESS = "witness"
    TRANSIENT = "transient"  # Locks, drafts, caches, and records of processes and replicas.
    FOREIGN = "foreign"  # Files that AIP did not write.


_KINDS = {
    None: Kind.FOREIGN,
    Copy.NONE: Kind.TRANSIENT,
    Copy.KEY: Kind.KEY,
    Copy.NODE_KEY: Kind.KEY,
    Copy.WITNESS: Kind.WITNESS,
    Copy.IN_PLACE: Kind.OF_AGENTS,
}


def kind_of(path: str) -> Kind:
    """Classify a path, which is relative to the data directory. The path of a folder ends with a slash."""
    return _KINDS.get(copy_of(path), Kind.DATA)


def is_copied(path: str, *, with_keys: bool, with_data: bool = True) -> bool:
    """Return whether a path is backed up.

    Folders of keys are included even without `with_keys`, since they also contain files that are not secret.
    """
    kind = kind_of(path)
    if kind is Kind.KEY:
        return with_keys or path.endswith("/")
    return kind is Kind.DATA or (kind is Kind.WITNESS and with_keys) or (kind is Kind.OF_AGENTS and with_data)
