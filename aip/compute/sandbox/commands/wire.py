"""The messages, in length-prefixed MessagePack, between a cell and the process that runs a workspace's commands (the keeper)."""

from __future__ import annotations

import struct
from typing import Any, Literal

import msgspec

from ..confinement import LaunchSpec

CHUNK_BYTES = 8 * 2**20  # Files are stored in chunks of this size.
PATH_BYTES_MAX = 1_024
PAGE_BYTES = 4_096
WRITABLE = (b"workspace", b"tmp")  # The writable top-level folders.
READ_ONLY = (b"attachments", b"skills")
LENGTH = struct.Struct("<I")


class Entry(msgspec.Struct, frozen=True, array_like=True):
    """A file, folder or symbolic link. Its path is bytes without the leading slash, as in `workspace/notes.txt`."""

    kind: Literal["file", "folder", "link"]
    mode: int = 0o755
    changed_ns: int = 0  # A file's modification time.
    size_bytes: int = 0
    chunks: tuple[str, ...] = ()  # The SHA-256 of each chunk of a file's content.
    target: bytes = b""  # A symbolic link's target.
    source: str = ""  # For an attachment, the SHA-256 of the attached file.

    @property
    def used_bytes(self) -> int:
        """The space that the entry takes in tmpfs, which allocates whole pages."""
        return -(-(self.size_bytes + len(self.target)) // PAGE_BYTES) * PAGE_BYTES


class Open(msgspec.Struct, frozen=True):
    """The first request, which sets up a workspace's empty folder. The response is "", or the reason why confinement failed."""

    launch: LaunchSpec
    environment: dict[str, str]
    size_bytes: int  # The size limit of the entire folder.
    entries_max: int


class Put(msgspec.Struct, frozen=True, tag=True):
    """A request to delete the paths in `removed`, and then write the chunks in `written`. The response is None.

    Each item of `written` is (path, entry, chunk index, chunk bytes).
    """

    removed: list[bytes]
    written: list[tuple[bytes, Entry, int, bytes]]


class Get(msgspec.Struct, frozen=True, tag=True):
    """A request to read chunks, each given by its file's path and its index. The response is a list of their bytes."""

    chunks: list[tuple[bytes, int]]


class Run(msgspec.Struct, frozen=True, tag=True):
    """A request to run a command. The response is `Ended`."""

    command: str
    time_s: float
    memory_bytes: int
    processes_max: int
    output_bytes_max: int


Limit = Literal["", "time", "memory", "processes", "output", "bytes", "path", "start"]


class Ended(msgspec.Struct):
    exit_code: int
    output: bytes
    cut_bytes: int = 0  # The number of bytes omitted from the middle of the output.
    limit: Limit = ""  # The exceeded limit. If set, no changes are reported and the folder is unusable.
    left_running: int = 0  # The number of processes that were killed after the shell exited.
    changes: dict[bytes, Entry | None] = {}
    # The paths of any pipes and sockets in the folder. Such files cannot be stored.
    special: list[bytes] = []
    has_hard_links: bool = False  # Hard links are stored as separate copies.


def frame(message: Any) -> bytes:
    data = msgspec.msgpack.encode(message)
    return LENGTH.pack(len(data)) + data
