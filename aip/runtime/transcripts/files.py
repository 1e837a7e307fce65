"""The files of transcripts, in `state/transcripts` of a home. Logs and entries are sealed where the home is.

    ab/w-ab…             the `Log` of a piece of work, behind the version of the format; replaced whole after each attempt
    ab/w-ab….DIGEST      an entry of more than `INLINE_BYTES_MAX`, for which log and journal have a reference
    due/                 the index (`index.py`)
    runs/RUN             empty: the end of this run shortens the life of some transcripts

Large entries are not in the artifact store, where runs share objects by their content: these leave with their transcript.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable, Sequence
from contextlib import nullcontext
from pathlib import Path, PurePath

import msgspec

from ...base.system.private_file import append_private, make_folder, sync_folder
from ...errors import Corrupt, FromLater, UsageError
from ...storage import stores
from ...storage.at_rest import cipher_at, held, read_file, remove_file
from . import lifetime
from .index import TranscriptIndex
from .step_log import Log

VERSION = 1
INLINE_BYTES_MAX = 256 * 2**10  # Larger entries would fill the journal and the memory of its process.
WORK = re.compile(r"w-[0-9a-f]{32}\Z")
RUN = re.compile(r"r-[0-9a-z]{18}\Z")
_REFERENCE = b"\xc1"  # MessagePack begins no value with it.

_file = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])
_log = msgspec.msgpack.Decoder(Log)


class TranscriptFiles:
    """Its methods block. One process writes; any may read."""

    def __init__(self, state: Path) -> None:
        self.folder = state / PurePath(stores.TRANSCRIPTS.path).name
        self.index = TranscriptIndex(self.folder / "due")
        self._runs = self.folder / "runs"
        self._filed_us = 0

    def path(self, id: str) -> Path:
        if not WORK.match(id):
            raise UsageError(f"not the id of a piece of work: {id[:80]!r}")
        return self.folder / f"{id[2:4]}/{id}"

    def read(self, id: str) -> Log | None:
        path = self.path(id)
        try:
            version, log = _file.decode(read_file(path))
            if version > VERSION:
                raise FromLater(f"the transcript {id} has the format {version}; this AIP reads {VERSION}")
            return _log.decode(log)
        except FileNotFoundError:
            return None
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            raise Corrupt(f"{path} cannot be read: {error}") from None

    def write(self, logs: Sequence[Log], now: float) -> None:
        """Store logs with all their entries, and enter them in the index, durably."""
        placed = []
        for log in sorted(logs, key=lambda log: log.touched_s):
            self._filed_us = max(self._filed_us + 1, round(now * 1e6))
            placed.append(
                msgspec.structs.replace(log, filed_us=self._filed_us, due_s=lifetime.due_s(log, now))
            )
        for run in {log.work.run for log in logs if lifetime.awaits_its_run(log, now)}:
            if RUN.match(run) and not (self._runs / run).exists():
                make_folder(self._runs)
                append_private(self._runs / run, b"")
                sync_folder(self._runs)
        self.index.add(placed, now)
        for log in placed:
            _replace(self.path(log.work.id), msgspec.msgpack.encode((VERSION, log)))
        self._sync(log.work.id for log in logs)

    def put_large(self, id: str, digest: str, entry: bytes) -> bytes:
        """Store an entry durably, and return the reference to it."""
        _replace(self._part(id, digest), entry)
        self._sync([id])
        return _REFERENCE + digest.encode()

    def entry(self, id: str, stored: bytes) -> bytes:
        """An entry, or the one that this reference stands for."""
        if not is_reference(stored):
            return stored
        path = self._part(id, stored[1:].decode())
        try:
            return read_file(path)
        except FileNotFoundError:
            raise Corrupt(f"{path}, a part of the transcript {id}, is missing") from None

    def remove_parts(self, id: str, digests: Iterable[str]) -> None:
        for digest in digests:
            _remove(self._part(id, digest))

    def parts_on_disk(self, id: str) -> list[str]:
        """The digests of the parts of a work whose log cannot be read. This lists a whole folder."""
        return [path.name.split(".")[1] for path in self.path(id).parent.glob(f"{id}.{'?' * 32}*")]

    def ids_on_disk(self) -> list[str]:
        """The ids of all logs. This lists every folder."""
        return sorted(path.name for path in self.folder.glob("??/w-*") if WORK.match(path.name))

    def remove(self, ids: Sequence[str]) -> None:
        """Remove logs durably, after their parts: a repeat finds what is left."""
        for id in ids:
            _remove(self.path(id))
        self._sync(ids)

    def awaited_runs(self) -> list[str]:
        return os.listdir(self._runs) if self._runs.is_dir() else []

    def forget_run(self, run: str) -> None:
        (self._runs / run).unlink(missing_ok=True)

    def _part(self, id: str, digest: str) -> Path:
        return self.path(id).with_suffix(f".{digest}")

    def _sync(self, ids: Iterable[str]) -> None:
        for folder in map(self.folder.joinpath, {id[2:4] for id in ids}):
            if folder.is_dir():
                sync_folder(folder)


def digest_of(entry: bytes) -> str:
    return hashlib.sha256(entry).hexdigest()[:32]


def is_reference(stored: bytes) -> bool:
    return stored.startswith(_REFERENCE)


def _draft(path: Path) -> Path:
    """Not that of `private_file`, whose name is random: only a list of the folder would find it after a crash."""
    return path.with_name(f"{path.name}.tmp")


def _replace(path: Path, data: bytes) -> None:
    make_folder(path.parent)
    cipher, draft = cipher_at(path), _draft(path)
    with nullcontext() if cipher is None else held(path.parent):
        try:
            draft.unlink(missing_ok=True)
            append_private(draft, data if cipher is None else cipher.seal(data))
            draft.replace(path)
        except OSError:
            draft.unlink(missing_ok=True)
            raise


def _remove(path: Path) -> None:
    if path.parent.is_dir():
        _draft(path).unlink(missing_ok=True)
        remove_file(path)
