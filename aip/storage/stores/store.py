"""The fields of a store's declaration. No field has a default, so none can be forgotten."""

from __future__ import annotations

from enum import Enum
from pathlib import Path
from typing import Literal, NamedTuple, Protocol

ANY = ".*"  # For `Files.names`: users choose these names, so no file counts as a draft or a lock.
ITSELF = ""  # For `Files.names`: the store's path is a single file.


class Copy(Enum):
    """How a file is copied to replicas and backups."""

    NONE = "none"  # Never copied: locks, shared memory pages, records of processes, and recomputable data.
    WHOLE = "whole"  # Copied to both. The file is only ever replaced as a whole.
    GROWS = "grows"  # Copied to both. The file is append-only, and later records may depend on any line.
    LOG = "log"  # Copied to both. The file is append-only, and its writer calls `flush` when needed.
    KEY = "key"  # Only in backups with keys. Replicas store just its name, so that a restore can list it.
    NODE_KEY = "node key"  # Only in backups with keys. The key belongs to one node.
    WITNESS = "witness"  # Only in backups with keys, because a witness rejects a log that has a new key.
    IN_PLACE = "in place"  # Only in backups. The file is not written by AIP, and any byte of it may change.


class Encryption(Enum):
    """How a file is encrypted when `at_rest` is set in aip.yaml."""

    NONE = "none"
    FIRST = "first"  # Encrypted before a platform starts, and its plaintext is overwritten.
    FILE = "file"  # Encrypted whole or by line; existing files in the background. Use `at_rest.write_file`.
    JOURNAL = "journal"  # The journal encrypts each write (`aip/runtime/journal/encryption.py`).
    OWN = "own"  # Always encrypted, with the key of the person who owns it.


class Files(NamedTuple):
    folder: str  # A glob below the store's path. `*` matches within a name, and `**` any number of folders.
    names: str  # A regular expression for the file names.
    copy: Copy
    encryption: Encryption


# The erasure step of a store. `folder` removes its `{person}` folder; the others name steps in `aip/client/erasure.py`.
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
    FOLDER = "folder"  # Counted by the size of its `{project}` folder.


class Rooted(Protocol):
    @property
    def root(self) -> Path: ...


class Store(NamedTuple):
    name: str  # The name is stored in the record of format versions, so it must never change.
    path: str  # Relative to the data directory. A part in braces is a placeholder for a name.
    holds: str
    version: int  # Increment this whenever an earlier AIP would misread what is written.
    files: tuple[Files, ...]  # The first matching entry applies.
    # What stays plaintext under `at_rest`, for `aip doctor`; empty if only ids, hashes and public keys.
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
