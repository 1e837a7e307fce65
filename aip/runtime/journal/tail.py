"""Follows a journal that another process writes. Each read costs as much as the records that were added since the last one."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from ...storage.at_rest.sealing import is_sealed
from .encryption import CLEAR_BYTES, HEAD_BYTES, opened
from .log import journal_files
from .records import (
    SEGMENT_HEAD_BYTES,
    Form,
    Record,
    SegmentHead,
    corrupt,
    decode_head,
    needed,
    record_at,
    segments,
    valid_behind,
)

MARK_BYTES = 256  # A file counts as the same if it still has these last bytes that were read.


class JournalTail:
    """Reads a journal without snapshots from its first record. It takes no lock, and holds one segment in memory at a time."""

    def __init__(self, folder: Path, form: Form) -> None:
        self._folder, self._form = folder, form
        self._index = 0
        # The segment that was read last: its name and head, the end of its whole records in the file, and the bytes before that.
        self._name, self._head, self._offset, self._mark = "", SegmentHead(1, 0, 0), 0, b""

    def is_continued(self) -> bool:
        """Return whether the journal still has what was read. A restore or a takeover may have replaced its files."""
        try:
            with (self._folder / self._name).open("rb") as file:
                file.seek(self._offset - len(self._mark))
                return file.read(len(self._mark)) == self._mark
        except FileNotFoundError, IsADirectoryError:
            return not self._name

    def read(self) -> Iterator[Record]:
        """Yield the records that are new. Raises `Corrupt`."""
        names = segments(path.name for path in journal_files(self._folder))
        for first, name in needed(names, self._index).items():
            with (self._folder / name).open("rb") as file:
                head = file.read(HEAD_BYTES)
                offset = file.seek(self._offset if name == self._name else 0)
                stored = file.read()
            if not offset:
                data, at = opened(self._folder, name, stored), SEGMENT_HEAD_BYTES
                self._name, self._head = name, decode_head(name, first, data, self._form.version)
                self._offset, self._mark = 0, b""
            elif is_sealed(head):
                data, at = opened(self._folder, name, head + stored), CLEAR_BYTES
            else:
                data, at = stored, 0
            seed = self._head.seed
            while (found := record_at(data, at, seed)) is not None:
                record, at = found.record, found.end
                if record.index > self._index + 1:
                    raise corrupt(name, offset + at, f"record {record.index} follows {self._index}")
                if record.index > self._index:
                    self._index = record.index
                    yield self._form.record(record, self._head.version)
            # Behind a write that is under way, the next read begins at the same place, and skips the known records.
            if at == len(data):
                self._offset, self._mark = (
                    offset + len(stored),
                    (self._mark + stored[-MARK_BYTES:])[-MARK_BYTES:],
                )
            elif valid_behind(data, at, seed) is not None:
                raise corrupt(name, offset + at, "a bad record, and a valid one behind it")
