"""The questions that each store has to answer. No field has a default, so none can be forgotten."""

from __future__ import annotations

from enum import Enum
from pathlib import Path
from typing import Literal, NamedTuple, Protocol

ANY = ".*"  # As `Files.names`: people name these files, so none of them is a draft or a lock.
ITSELF = ""  # As `Files.names`: the store's path is its one file.


class Copy(Enum):
    """The copies of a file in replicas and backups."""

    NONE = "none"  # Neither: locks, pages of shared memory, ties to processes, and what is computed again.
    WHOLE = "whole"  # Both. The file is only ever replaced.
    GROWS = "grows"  # Both. It is appended to, and later records may rest on each line.
    LOG = "log"  # Both. It is appended to, and its writer calls `flush` where something rests on it.
    KEY = "key"  # Backups with keys. Replicas have only its name, so that a restore can list it.
    NODE_KEY = "node key"  # Backups with keys. It belongs to one node.
    WITNESS = "witness"  # The same, and no key: a witness refuses a log under a new key, so it goes where the keys go.
    IN_PLACE = "in place"  # Backups only. Its writer is not AIP, and may change any byte of it.


class Encryption(Enum):
    """The encryption of a file under `at_rest` in aip.yaml."""

    NONE = "none"
    FIRST = "first"  # It is sealed before a platform starts, and its old bytes are overwritten.
    FILE = "file"  # It is sealed whole, or by lines; an earlier one in the background. Write it with `at_rest.write_file`.
    JOURNAL = "journal"  # Its journal seals each write (`aip/runtime/journal/sealed.py`).
    OWN = "own"  # Its content is encrypted in any home, with a key of its person.


class Files(NamedTuple):
    folder: str  # Below the store's path. `*` is any part of a name, and `**` any number of folders.
    names: str  # A regular expression.
    copy: Copy
    encryption: Encryption


# `folder` removes the store's folder `{person}`. The others only name the step that `aip/client/erasure.py` has for it.
Step = Literal[
    "", "messages", "runs", "conversations", "memories", "transcripts", "logins", "audit", "name", "folder"
]


class Erasure(NamedTuple):
    step: Step
    leaves: str  # The data that stays of a person, as `aip erase` reports it.


class Retention(NamedTuple):
    """`settings` are keys of `retention` in aip.yaml: the store stops growing if all are set, after the longest time."""

    settings: tuple[str, ...]
    text: str
    by_age: bool  # The sweep removes each file that has not changed for that time. Otherwise the store's owner does.


class Quota(Enum):
    """How a store counts for a project's `stored_bytes`."""

    NONE = "none"
    RUN = "run"  # With the run that it belongs to.
    FOLDER = "folder"  # By its folder `{project}`.


class Rooted(Protocol):
    @property
    def root(self) -> Path: ...


class Store(NamedTuple):
    name: str  # It is in the home's record of formats, so it never changes.
    path: str  # Within the home. A part in braces stands for any name.
    holds: str
    version: int  # Raise it whenever an earlier AIP would misread what is written.
    files: tuple[Files, ...]  # The first match holds.
    readable: str  # Its plaintext in an encrypted home, for `aip doctor`; empty if that is only ids, hashes and public keys.
    erasure: Erasure
    retention: Retention
    quota: Quota
    if_lost: str

    def at(self, home: Rooted, *names: str) -> Path:
        """Its path with these names for the parts in braces, up to the first one without a name."""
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
    """The files of a journal (`aip/runtime/journal/records.py`)."""
    return (
        Files(folder, r"segment-\d+\.log", Copy.LOG, Encryption.JOURNAL),
        Files(folder, r"snapshot-\d+\.snap|page-\d+\.page", Copy.WHOLE, Encryption.JOURNAL),
    )
