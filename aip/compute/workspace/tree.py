"""An immutable tree of files, and its stored form. No I/O is done here.

The tree's entries are hashed by path into `PARTS` buckets, called parts. Each bucket is stored as one object. Changing a file
therefore stores only the file, its bucket and the list of buckets, whatever the folder structure.
"""

from __future__ import annotations

import hashlib
import posixpath
import zlib
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from functools import cached_property
from typing import Any

import msgspec

from ...errors import NotFound, UsageError
from ..sandbox.commands.wire import CHUNK_BYTES, PATH_BYTES_MAX, READ_ONLY, WRITABLE, Entry

PARTS = 64
# Linux's limits on the length of a file name, and on the number of symbolic links in a path.
NAME_BYTES_MAX = 255
LINKS_MAX = 40
FOLDER = Entry("folder")

Entries = Mapping[bytes, Entry]
Changes = Mapping[bytes, Entry | None]


class WrongCall(UsageError):
    """A workspace tool cannot carry out a call. The model gets the reason, and nothing has changed."""

    code = "user.usage.workspace"


class Record(msgspec.Struct, frozen=True, array_like=True):
    """The record of one tool call that changed a workspace: the resulting file tree, and the call's result.

    `parts` has the digest of each hash bucket of the tree's entries, or empty bytes for an empty bucket.
    """

    parts: tuple[bytes, ...]
    result: Any

    @property
    def digests(self) -> tuple[str, ...]:
        return tuple(map(bytes.hex, self.parts))


_PART = msgspec.msgpack.Decoder(dict[bytes, Entry])
decode_record = msgspec.msgpack.Decoder(Record).decode


def digest_of(data: bytes) -> str:
    return hashlib.sha256(data).hexdigest()


def file_entry(data: bytes, changed_ns: int, mode: int = 0o644) -> tuple[Entry, dict[str, bytes]]:
    """Return the entry for a file with this content, and the file's chunks by digest."""
    chunks = [data[at : at + CHUNK_BYTES] for at in range(0, len(data), CHUNK_BYTES)]
    digests = tuple(map(digest_of, chunks))
    return Entry("file", mode, changed_ns, len(data), digests), dict(zip(digests, chunks, strict=True))


def shown(path: bytes) -> str:
    return "/" + path.decode(errors="backslashreplace")


class Tree:
    """An immutable tree of files. Each entry's parent is a folder in the tree, or a top-level folder such as /workspace."""

    def __init__(
        self, digests: Sequence[str] = ("",) * PARTS, parts: Sequence[Entries] = ({},) * PARTS
    ) -> None:
        self.digests, self._parts = tuple(digests), parts

    @cached_property
    def entries(self) -> Entries:
        return {path: entry for part in self._parts for path, entry in part.items()}

    @cached_property
    def used(self) -> tuple[int, int]:
        """The total bytes and the entry count of the tree's writable folders."""
        return used_by(entry for path, entry in self.entries.items() if not path.startswith(READ_ONLY))

    def missing(self, digests: Sequence[str]) -> list[str]:
        """Given the `digests` of another tree's parts (hash buckets of entries), return those that this tree lacks."""
        return [new for new, old in zip(digests, self.digests, strict=True) if new and new != old]

    def loaded(self, digests: Sequence[str], objects: Mapping[str, bytes]) -> Tree:
        """Return the tree whose parts (hash buckets of entries) have these `digests`.

        Parts that this tree already has are reused. The others are decoded from `objects`, which maps digests to bytes.
        """
        triples = zip(digests, self.digests, self._parts, strict=True)
        return Tree(
            digests,
            [part if new == old else _PART.decode(objects[new]) if new else {} for new, old, part in triples],
        )

    def changed(self, changes: Changes) -> tuple[Tree, list[bytes]]:
        """Return the tree after these changes, and its changed parts (hash buckets of entries), encoded for storage."""
        touched: dict[int, dict[bytes, Entry]] = {}
        for path, entry in changes.items():
            if (at := zlib.crc32(path) % PARTS) not in touched:
                touched[at] = dict(self._parts[at])
            if entry is None:
                touched[at].pop(path, None)
            else:
                touched[at][path] = entry
        digests, parts, objects = list(self.digests), list(self._parts), []
        for at, part in touched.items():
            data = msgspec.msgpack.encode(dict(sorted(part.items())))
            digests[at], parts[at] = digest_of(data) if part else "", part
            objects += [data] if part and digests[at] != self.digests[at] else []
        return Tree(digests, parts), objects


def used_by(entries: Iterable[Entry]) -> tuple[int, int]:
    sizes = [entry.used_bytes for entry in entries]
    return sum(sizes), len(sizes)


def resolve(entries: Entries, given: str) -> bytes:
    """Resolve the path `given`, which comes from a model, and follow symbolic links. Raises `WrongCall`.

    A relative path starts at /workspace.
    """
    if not given or "\0" in given:
        raise WrongCall(f"{given[:200]!r} is not a path")
    spelled = "/tmp" + given[1:] if given == "~" or given.startswith("~/") else given  # noqa: S108 - $HOME of commands
    left, path, links = (
        deque(posixpath.join("/workspace", spelled).encode(errors="replace").split(b"/")),
        b"",
        0,
    )
    while left:
        if (name := left.popleft()) in (b"", b".", b".."):
            path = posixpath.dirname(path) if name == b".." else path
            continue
        if entries.get(path, FOLDER).kind != "folder":
            raise WrongCall(f"{shown(path)} is a file, not a folder")
        inner = posixpath.join(path, name)
        if len(name) > NAME_BYTES_MAX or len(inner) > PATH_BYTES_MAX:
            raise WrongCall(
                f"path too long: the limit is {PATH_BYTES_MAX:,} bytes, and {NAME_BYTES_MAX} for a name"
            )
        if (entry := entries.get(inner, FOLDER)).kind != "link":
            path = inner
        elif (links := links + 1) > LINKS_MAX:
            raise WrongCall(f"{given[:200]} leads through too many links")
        else:
            left.extendleft(reversed(entry.target.split(b"/")))
            path = b"" if entry.target.startswith(b"/") else path
    if path.partition(b"/")[0] not in (*WRITABLE, *READ_ONLY):
        raise WrongCall(f"{shown(path)[:200]} is outside the workspace: use a path in /workspace")
    return path


def entry_at(entries: Entries, path: bytes) -> Entry:
    """Return the entry at a path. Raises `NotFound`, with a message that lists some of the parent folder's entries."""
    if (entry := entries.get(path) if b"/" in path else FOLDER) is None:
        beside = ", ".join(listing(entries, parent := posixpath.dirname(path))[:20])
        raise NotFound(
            f"there is no file {shown(path)[:200]}" + (f"; {shown(parent)} has: {beside}" if beside else "")
        )
    return entry


def listing(entries: Entries, folder: bytes) -> list[str]:
    inside = ((path, entry) for path, entry in entries.items() if path.rpartition(b"/")[0] == folder)
    return sorted(shown(path).rpartition("/")[2] + "/" * (entry.kind == "folder") for path, entry in inside)


def with_parents(entries: Entries, path: bytes, entry: Entry) -> dict[bytes, Entry]:
    """Return the changes that put an entry at a path, including any missing parent folders."""
    changes = {path: entry}
    while b"/" in (path := posixpath.dirname(path)) and path not in entries:
        changes[path] = FOLDER
    return changes
