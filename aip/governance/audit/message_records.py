"""Stores a record of each admitted message, in files beside the audit log, up to a size limit.

The log itself has only one `flush` entry for each batch of records, with their count and Merkle root. A file holds a series of
batches. For example, `audit.messages/000000004711` holds batches for log entries from index 4711 on. Each batch has this
layout:

    size          content
    32 bytes      the Merkle root, as in the batch's `flush` entry
    4 bytes       length of the rest
    the rest      the records in order (`runtime.envelope.record`), as MessagePack

`MessageRecords.of` checks the records against their entry's root, and raises `Corrupt` on a mismatch. So the log vouches for
each record. `path_of` builds the proof that one record belongs to an entry. A record holds a salted SHA-256 of a message's
content, not the content.

Records may be missing, but their `flush` entry always stays. The oldest file is removed when the files exceed `keep_bytes`. A
file is also removed when the log drops the corresponding entries. Records are written without an fsync, and a failed write
stops nothing else. If a process cannot reach the log, it discards records before it discards audit events.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Mapping, Sequence
from itertools import pairwise
from pathlib import Path
from typing import Any

import msgspec

from ...base.system.private_file import cut_file
from ...errors import Corrupt, NotFound
from .entry import OWN_NUMBER
from .merkle_tree import HASH_BYTES, inclusion_proof, leaf_hashes, merkle_root
from .segments import INDEX_DIGITS

KIND = "flush"
FILES = 16  # The size limit is split over this many files, and one file is removed at a time.
LENGTH_BYTES = 4
HEAD_BYTES = HASH_BYTES + LENGTH_BYTES

_records = msgspec.msgpack.Decoder(list[bytes])


def messages_path(log: Path) -> Path:
    return log.with_suffix(".messages")


class MessageRecordWriter:
    """Writes message records to disk. It runs in the audit log's process."""

    def __init__(self, log: Path, keep_bytes: int) -> None:
        self._folder = messages_path(log)
        self._keep_bytes = keep_bytes
        self._file = -1
        self._size = 0

    def keep(self, first: int, flushes: Mapping[bytes, bytes]) -> None:
        """Store batches of message records. `flushes` maps each batch's Merkle root to its encoded records. Raises `OSError`.

        The log entries that summarise these batches have index `first` or later.
        """
        if not flushes or not self._keep_bytes:
            return
        if self._file < 0 or self._size >= self._keep_bytes // FILES:
            self._begin(first)
        data = b"".join(
            part
            for root, records in flushes.items()
            for part in (root, len(records).to_bytes(LENGTH_BYTES, "big"), records)
        )
        if os.write(self._file, data) != len(data):
            self.close()  # A record must not follow a partial write, so the next write opens a file anew.
            raise OSError(f"{self._folder}: not all of {len(data)} bytes were written")
        self._size += len(data)

    def drop(self, before: int) -> None:
        """Remove the record files that are not needed for log entries with index `before` or later."""
        for path, following in pairwise(_files(self._folder)):
            if int(following.name) <= before:
                path.unlink()

    def limit(self, keep_bytes: int) -> None:
        """Set the total size limit to `keep_bytes`, and remove the oldest files to fit it. Later records go to a new file."""
        self.close()
        self._keep_bytes = keep_bytes
        self.trim()

    def trim(self) -> None:
        """Remove the oldest files until a new file fits within the size limit."""
        files = _files(self._folder)
        left = sum(path.stat().st_size for path in files)
        while files and left > self._keep_bytes - self._keep_bytes // FILES:
            left -= files[0].stat().st_size
            files.pop(0).unlink()

    def __del__(self) -> None:
        self.close()  # The process may live on (AIP embedded in an application), so do not leak the file.

    def close(self) -> None:
        if self._file >= 0:
            os.close(self._file)
            self._file = -1

    def _begin(self, first: int) -> None:
        self.close()
        self._folder.mkdir(mode=0o700, exist_ok=True)
        self.trim()
        path = self._folder / f"{first:0{INDEX_DIGITS}d}"
        # The file is named after a log entry's index. After a crash or a failed write, the same index may come again, so the
        # file may exist. In that case, cut off any partly written batch of records at its end.
        self._file = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        self._size = max((end for _, _, end in _frames(path)), default=0)
        cut_file(self._file, self._size)


class MessageRecords:
    """Reads the stored message records, also while a platform is writing."""

    def __init__(self, log: Path) -> None:
        self._files = _files(messages_path(log))
        self._places: dict[Path, dict[bytes, tuple[int, int]]] = {}

    def raw(self, entry: Mapping[str, Any]) -> bytes | None:
        """Return the stored records of a `flush` entry without checking them, or None if they are no longer kept."""
        root = root_of(entry)
        before = [path for path in self._files if int(path.name) <= entry["index"]]
        if root is None or not before:
            return None
        path = before[-1]
        if path not in self._places:
            self._places[path] = {digest: (start, end) for digest, start, end in _frames(path)}
        place = self._places[path].get(root)
        if place is None:
            return None
        try:
            with path.open("rb") as file:
                return os.pread(file.fileno(), place[1] - place[0], place[0])
        except FileNotFoundError:
            return None  # The file was removed after it was listed.

    def of(self, entry: Mapping[str, Any]) -> list[bytes]:
        """Return the records of a `flush` entry, checked against its root.

        Raises `NotFound`, or `Corrupt` if they were changed.
        """
        raw = self.raw(entry)
        if raw is None:
            raise NotFound(
                f"the messages of entry {entry['index']} are not kept any more, or the entry has none",
                hint="the log keeps their count and Merkle root; `audit.keep_messages_mib` in aip.yaml limits the stored records",
            )
        try:
            records = _records.decode(raw)
        except msgspec.DecodeError:
            records = []
        if merkle_root(records) != root_of(entry):
            raise Corrupt(
                f"the message records stored for entry {entry['index']} do not match the entry's Merkle root",
                hint="the log itself is not affected; see `aip audit verify`",
            )
        return records


def root_of(entry: Mapping[str, Any]) -> bytes | None:
    """Return the Merkle root in a `flush` entry, or None for any other entry."""
    if entry["kind"] != KIND or entry["number"] == OWN_NUMBER:
        return None
    try:
        root = bytes.fromhex(entry["detail"]["root"])
    except KeyError, TypeError, ValueError:
        return None
    return root if len(root) == HASH_BYTES else None


def path_of(records: Sequence[bytes], index: int) -> list[bytes]:
    """Return the inclusion proof of the record at `index`, for `merkle_tree.verify_inclusion`."""
    return inclusion_proof(leaf_hashes(records), index)


def _files(folder: Path) -> list[Path]:
    names = os.listdir(folder) if folder.is_dir() else []
    return [folder / name for name in sorted(names) if len(name) == INDEX_DIGITS and name.isdecimal()]


def _frames(path: Path) -> Iterator[tuple[bytes, int, int]]:
    """Yield (Merkle root, start offset, end offset) for each batch of records in the file. Stops at a partly written batch."""
    try:
        file = path.open("rb")
    except FileNotFoundError:
        return
    with file:
        size, at = os.fstat(file.fileno()).st_size, 0
        while len(head := os.pread(file.fileno(), HEAD_BYTES, at)) == HEAD_BYTES:
            start = at + HEAD_BYTES
            at = start + int.from_bytes(head[HASH_BYTES:], "big")
            if at > size:
                return
            yield head[:HASH_BYTES], start, at
