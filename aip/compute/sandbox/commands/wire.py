"""The messages between a cell and a keeper, each in MessagePack behind its length."""

from __future__ import annotations

import struct
from typing import Any, Literal

import msgspec

from ..confinement import LaunchSpec

CHUNK_BYTES = 8 * 2**20  # Of a file, in one stored object.
PATH_BYTES_MAX = 1_024
PAGE_BYTES = 4_096
WRITABLE = (b"workspace", b"tmp")  # The folders below the root.
READ_ONLY = (b"attachments", b"skills")
LENGTH = struct.Struct("<I")


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A file, folder or symbolic link. Its path is in bytes, without the first slash: `workspace/notes.txt`."""

    kind: Literal["file", "folder", "link"]
    mode: int = 0o755
    changed_ns: int = 0  # Of a file.
    size_bytes: int = 0
    chunks: tuple[str, ...] = ()  # The SHA-256 of each part of the content.
    target: bytes = b""  # Of a link.
    source: str = ""  # Of an attachment: the SHA-256 in its link.

    @property
    def used_bytes(self) -> int:
        """Its size in a file system in memory, which gives out whole pages."""
        return -(-(self.size_bytes + len(self.target)) // PAGE_BYTES) * PAGE_BYTES


class Open(msgspec.Struct, frozen=True):
    """The first message to a keeper. The answer is why it could not be confined, or ""."""

    launch: LaunchSpec
    environment: dict[str, str]
    size_bytes: int  # Of the whole folder.
    entries_max: int


class Put(msgspec.Struct, frozen=True, tag=True):
    """Remove paths, and then write entries: each with the number and the bytes of one chunk. The answer is None."""

    removed: list[bytes]
    written: list[tuple[bytes, Entry, int, bytes]]


class Get(msgspec.Struct, frozen=True, tag=True):
    """Read chunks, by path and number. The answer is a list of their bytes."""

    chunks: list[tuple[bytes, int]]


class Run(msgspec.Struct, frozen=True, tag=True):
    """Run a command. The answer is `Ended`."""

    command: str
    time_s: float
    memory_bytes: int
    processes_max: int
    output_bytes_max: int


Limit = Literal["", "time", "memory", "processes", "output", "bytes", "path", "start"]


class Ended(msgspec.Struct):
    exit_code: int
    output: bytes
    cut_bytes: int = 0  # Missing in the middle of the output.
    limit: Limit = ""  # With one, there are no changes, and the folder is of no further use.
    left_running: int = 0  # Processes that were killed when the shell had ended.
    changes: dict[bytes, Entry | None] = {}
    # A restored folder would differ from this one in these: pipes and sockets are not stored, and hard links become copies.
    special: list[bytes] = []
    has_hard_links: bool = False


def frame(message: Any) -> bytes:
    data = msgspec.msgpack.encode(message)
    return LENGTH.pack(len(data)) + data
