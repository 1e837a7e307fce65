"""The files of transcripts, in `state/transcripts` of a home. Sealed where the home is.

    ab/w-ab…             the `Log` of a piece of work, behind the version of the format; replaced whole after each attempt
    ab/w-ab….DIGEST      an entry of more than `INLINE_BYTES_MAX`, for which log and journal have a reference

Large entries are not in the artifact store, where runs share objects by their content: these leave with their transcript.
"""

from __future__ import annotations

import hashlib
import re
from pathlib import Path

import msgspec

from ..at_rest import read_file, remove_file, write_file
from ..errors import Corrupt, FromLater, UsageError
from ..private_file import sync_folder
from .step_log import Log

VERSION = 1
INLINE_BYTES_MAX = 256 * 2**10  # Larger entries would fill the journal and the memory of its process.
WORK = re.compile(r"w-[0-9a-f]{32}\Z")
_REFERENCE = b"\xc1"  # MessagePack begins no value with it.

_file = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])
_log = msgspec.msgpack.Decoder(Log)


class TranscriptFiles:
    """Its methods block. One process writes; any may read."""

    def __init__(self, state: Path) -> None:
        self.folder = state / "transcripts"

    def path(self, id: str) -> Path:
        if not WORK.match(id):
            raise UsageError(f"not the id of a piece of work: {id[:80]!r}")
        return self.folder / id[2:4] / id

    def read(self, id: str) -> Log | None:
        path = self.path(id)
        try:
            version, log = _file.decode(read_file(path))
            if version > VERSION:
                raise FromLater(f"the transcript {id} has the format {version}; this AIP reads {VERSION}")
            return _log.decode(log)
        except FileNotFoundError:
            return None
        except msgspec.DecodeError as error:
            raise Corrupt(f"{path} cannot be read: {error}") from None

    def write(self, log: Log) -> None:
        """Store a log with all its entries, durably."""
        self._write(self.path(log.work.id), msgspec.msgpack.encode((VERSION, log)))

    def put_large(self, id: str, entry: bytes) -> bytes:
        """Store an entry durably, and return the reference to it."""
        digest = hashlib.sha256(entry).hexdigest()[:32]
        self._write(self.path(id).with_suffix(f".{digest}"), entry)
        return _REFERENCE + digest.encode()

    def entry(self, id: str, stored: bytes) -> bytes:
        """An entry, or the one that this reference stands for."""
        if not is_reference(stored):
            return stored
        path = self.path(id).with_suffix(f".{stored[1:].decode()}")
        try:
            return read_file(path)
        except FileNotFoundError:
            raise Corrupt(f"{path}, a part of the transcript {id}, is missing") from None

    def remove(self, log: Log) -> None:
        """Remove a transcript, its log last: a repeat finds what is left."""
        path = self.path(log.work.id)
        for stored in filter(is_reference, log.entries):
            remove_file(path.with_suffix(f".{stored[1:].decode()}"))
        remove_file(path)

    def _write(self, path: Path, data: bytes) -> None:
        for folder in (self.folder, path.parent):
            if not folder.is_dir():
                folder.mkdir(mode=0o700, exist_ok=True)
                sync_folder(folder.parent)
        write_file(path, data)


def is_reference(stored: bytes) -> bool:
    return stored.startswith(_REFERENCE)
