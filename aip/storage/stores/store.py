"""The fields of a store's declaration. No field has a default, so none can be forgotten."""

from __future__ import annotations

from enum import Enum
from pathlib import Path
from typing import Literal, NamedTuple, Protocol

# A value of `Files.names` for folders in which users choose the file names. No file there is treated as a temporary or lock
# file.
ANY = ".*"
ITSELF = ""  # For `Files.names`: the store's path is a single file.


class Copy(Enum):
    """How a file is copied to replicas and backups."""

    NONE = "none"  # Never copied: locks, shared memory pages, records of processes, and recomputable data.
    WHOLE = "whole"  # Copied to replicas and backups. The file is only ever replaced as a whole.
    # Copied to replicas and backups. The file is append-only, and later records may depend on any line.
    GROWS = "grows"
    # Copied to replicas and backups. The file is append-only, and its writer calls `flush` when needed.
    LOG = "log"
    # Copied only to backups that include keys. Replicas store just the file's name, so that a restore can list it.
    KEY = "key"
    NODE_KEY = "node key"  # A key of one node, copied only to backups that include keys.
    # The state of a node that verifies the audit log's signatures. It is copied only to backups that include keys. Restoring
    # any other backup gives the log a new signing key, which a node with the old state would reject.
    WITNESS = "witness"
    # Copied only to backups. The file is not written by AIP, and any byte of it may change.
    IN_PLACE = "in place"


class Encryption(Enum):
    """How a file is encrypted when `at_rest` is set in aip.yaml."""

    NONE = "none"
    FIRST = "first"  # Encrypted before a platform starts, and its plaintext is overwritten.
    # Encrypted whole or line by line; existing files are converted in the background. Use `at_rest.write_file`.
    FILE = "file"
    JOURNAL = "journal"  # The journal encrypts each write (`aip/runtime/journal/encryption.py`).
    OWN = "own"  # Always encrypted, with the key of the person who owns it.


class Files(NamedTuple):
    folder: str  # A glob below the store's path. `*` matches within a name, and `**` any number of folders.
    names: str  # A regular expression for the file names.
    copy: Copy
    encryption: Encryption


# How `aip erase` removes a person's data from a store. "folder" deletes their folder; see `aip/client/erasure.py` for the rest.
Step = Literal[
    "", "messages", "runs", "conversations", "memories", "transcripts", "logins", "audit", "name", "folder"
]


class Erasure(NamedTuple):
    step: Step
    leaves: str  # The personal data that remains after an erasure, as `aip erase` reports it.


class Retention(NamedTuple):
    """When a store's data expires. If all its `settings` are set in aip.yaml's `retention`, the longest of them applies."""

    settings: tuple[str, ...]
    text: str
    # Whether the sweep removes files by modification time. Otherwise the store's owner removes them.
    by_age: bool


class Quota(Enum):
    """How a store counts towards a project's `stored_bytes`."""

    NONE = "none"
    RUN = "run"  # Counted with the run to which the data belongs.
    FOLDER = "folder"  # The size of the project's folder in the store is counted.


class Rooted(Protocol):
    @property
    def root(self) -> Path: ...


class Store(NamedTuple):
    name: str  # The name is stored in the record of format versions, so it must never change.
    path: str  # Relative to the data directory. A part in braces is a placeholder for a name.
    holds: str
    version: int  # Increment this whenever an earlier AIP would misread what is written.
    files: tuple[Files, ...]  # The first matching entry applies.
    # Describes, for `aip doctor`, the data that stays plaintext under `at_rest`. Empty if that is only ids, hashes and public
    # keys.
    readable: str
    erasure: Erasure
    retention: Retention
    quota: Quota
    if_lost: str

    def at(self, home: Rooted, *names: str) -> Path:
        """Return the store's path with `names` filled into its placeholders, ending before the first unfilled placeholder."""
        return home.root / self.relative(*names)

    def relative(self, *names: str) -> str:
        if "{" not in self.path:
            return self.path
        if not names:
            return self.path[: self.path.rfind("/", 0, self.path.index("{")) + 1].rstrip("/")
        parts, left = [], list(names)
        for part in self.path.split("/"):
            before, brace, rest = part.partition("{")
            if brace and not left:
                break
            kind, _, after = rest.partition("}")
            name = left.pop(0) if brace else ""
            parts.append(before + (name or "default" if kind == "project" else name) + after)
        return "/".join(parts)


def journal(folder: str = "") -> tuple[Files, ...]:
    """Declare the files of a journal (`aip/runtime/journal/records.py`)."""
    return (
        Files(folder, r"segment-\d+\.log", Copy.LOG, Encryption.JOURNAL),
        Files(folder, r"snapshot-\d+\.snap|page-\d+\.page", Copy.WHOLE, Encryption.JOURNAL),
    )
