"""The replicated state machine: the files of a data directory, their single writer, and the names of the members.

The table maps each path to a *blob*, a numbered file on every member, and to the number of valid bytes in that blob. Valid
bytes never change: an append writes after them, and a replaced file gets a new blob. So reapplying an entry after a crash is
harmless, a snapshot is just the table, and no path from the data directory becomes a path on a member.

Guarantees
  - One writer. A `Claim` request makes its sender the writer, and later batches of earlier writers are refused. A claim must
    name the random token of the previous claim, so a stale copy of the data directory cannot overwrite newer state.
  - A repeated claim or batch has no effect. After a time-out the writer sends it again.
  - Writes become visible together, with the batch that has `is_last`. The next claim discards writes not yet visible.
"""

from __future__ import annotations

from collections.abc import Callable
from zlib import adler32, crc32

import msgspec

from ..errors import AIPError

REMOVED = -1  # Used as the offset of a `Write` that removes the file.
EMPTY = 1  # The checksum of empty data.


class Superseded(AIPError):
    """Another data directory has become the writer of this Raft group's mirrors."""

    code = "consensus.superseded"
    default_hint = "end this platform with `aip down`; `aip up --restore` sets its state aside and takes that of the replicas"


class OutOfStep(AIPError):
    """An append to a replicated file has the wrong offset: it is not the size of the Raft group's copy.

    The writer must send a new `Claim` before it writes again.
    """

    code = "consensus.out_of_step"
    retryable = True


class File(msgspec.Struct, frozen=True, array_like=True, gc=False):
    blob: int = 0
    size_bytes: int = 0
    checksum: int = EMPTY
    # A hash of the source file's inode and ctime. At startup, the replicator does not reread a file whose hash is unchanged.
    stamp: int = 0


class Write(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """A write that appends to a file, replaces it (offset 0) or removes it. `checksum` covers the whole file after the write."""

    path: str
    offset: int
    data: bytes = b""
    checksum: int = EMPTY
    stamp: int = 0


class Claim(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """A request to become the only writer of the replicated files. `token` is a new random id for that writer.

    `after` lists the tokens of earlier writers, as known to the sender. The claim succeeds only if the current writer's token
    is among them.
    """

    token: str
    after: tuple[str, ...]


class Batch(msgspec.Struct, frozen=True, array_like=True, tag=2):
    """A group of writes within a term. Batches are numbered from 1."""

    term: int
    number: int
    writes: tuple[Write, ...]
    is_last: bool = True


class FileTable(msgspec.Struct, array_like=True):
    files: dict[str, File] = {}
    staged: dict[str, File | None] = {}  # Files written but not yet visible; None marks a removal.
    last_blob: int = 0
    token: str = ""
    term: int = 0
    batches: int = 0
    nodes: dict[int, str] = {}  # The node on which each member ran when it was added.
    last_member: int = 0  # The highest member id assigned. Ids are never reused.

    def claim(self, claim: Claim) -> int:
        """Apply a claim and return its term. Raises `Superseded` if the claim is stale."""
        if claim.token != self.token:
            if self.token not in claim.after:
                raise Superseded("this data directory is out of date: its replicas have newer state")
            self.token, self.term, self.batches, self.staged = claim.token, self.term + 1, 0, {}
        return self.term

    def is_new(self, batch: Batch) -> bool:
        """Return whether the batch has yet to be applied. Raises `Superseded` if its sender is no longer the files' writer."""
        if batch.term < self.term:
            raise Superseded("write refused: another data directory has taken over the replicas")
        return (batch.term, batch.number) > (self.term, self.batches)

    def write(self, batch: Batch, store: Callable[[int, int, bytes], None]) -> None:
        """Apply a batch, calling `store` with each write's blob, offset and data. Raises `Superseded` or `OutOfStep`."""
        if not self.is_new(batch):
            return
        for write in batch.writes:
            if write.offset == REMOVED:
                self.staged[write.path] = None
                continue
            before = self.staged.get(write.path, self.files.get(write.path))
            if write.offset == 0:
                blob = self.last_blob = self.last_blob + 1
            elif before is not None and before.size_bytes == write.offset:
                blob = before.blob
            else:
                raise OutOfStep(
                    f"cannot append at byte {write.offset}: the replicated copy of {write.path} does not end there"
                )
            if write.data:
                store(blob, write.offset, write.data)
            self.staged[write.path] = File(blob, write.offset + len(write.data), write.checksum, write.stamp)
        self.batches = batch.number
        if batch.is_last:
            self._publish()

    def _publish(self) -> None:
        for path, file in self.staged.items():
            if file is None:
                self.files.pop(path, None)
            else:
                self.files[path] = file
        self.staged = {}

    def blobs(self) -> dict[int, File]:
        """Map the number of each blob in use to its file. Sizes include appended bytes that are not yet visible to readers."""
        return {file.blob: file for file in (*self.files.values(), *self.staged.values()) if file is not None}


def checksum_of(data: bytes, before: int = EMPTY) -> int:
    """Return the checksum `before`, extended with `data`.

    The checksum combines CRC-32 with Adler-32. CRC-32 alone would not do, because some files end with their own CRC. All such
    files have the same CRC-32. A journal segment with only its header is an example.
    """
    return crc32(data, before >> 32) << 32 | adler32(data, before & 0xFFFF_FFFF)


decode_table = msgspec.msgpack.Decoder(FileTable).decode
