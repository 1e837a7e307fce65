"""Stores transcripts as files, which are encrypted if the data directory is.

The folder `state/transcripts` of the data directory has these paths, where `w-ab…` is the id of a piece of work:

    ab/w-ab…             the format version and the `Log` of one piece of work; replaced in full after each attempt
    ab/w-ab….DIGEST      one entry larger than `INLINE_BYTES_MAX`; the log and the journal hold just a reference to it
    due/                 the index (`index.py`)
    runs/RUN             an empty marker file: the end of the run RUN will make some transcripts expire sooner

Large entries must be deleted with their transcript. So they cannot go into the artifact store, where one object may belong to
several runs.
"""

from __future__ import annotations

import hashlib
import os
import re
from collections.abc import Iterable, Mapping, Sequence
from contextlib import nullcontext, suppress
from pathlib import Path, PurePath

import msgspec

from ...base.system import sync_file
from ...base.system.private_file import append_private, append_whole, make_folder, sync_folder
from ...base.system.shared_sync import shared_sync
from ...errors import Corrupt, FromLater, UsageError
from ...storage import stores
from ...storage.at_rest import cipher_at, held, read_file, remove_file, sealed_home_of
from . import lifetime
from .index import TranscriptIndex
from .step_log import Log

VERSION = 1
INLINE_BYTES_MAX = 256 * 2**10  # Larger entries would fill the journal and the memory of its process.
WORK = re.compile(r"w-[0-9a-f]{32}\Z")
RUN = re.compile(r"r-[0-9a-z]{18}\Z")
_REFERENCE = b"\xc1"  # No MessagePack value begins with this byte.
# The suffix of temporary files. It is fixed because random names, as `private_file` uses, could be found after a crash only by
# listing the folder.
_DRAFT = ".tmp"

_file = msgspec.msgpack.Decoder(tuple[int, msgspec.Raw])
_log = msgspec.msgpack.Decoder(Log)


class TranscriptFiles:
    """Reads and writes transcript files, with blocking I/O. Only one process may write; any process may read."""

    def __init__(self, state: Path) -> None:
        self.folder = state / PurePath(stores.TRANSCRIPTS.path).name
        self.index = TranscriptIndex(self.folder / "due")
        self._runs = self.folder / "runs"
        self._filed_us = 0

    def path(self, id: str) -> Path:
        return Path(self._place(id))

    def _place(self, id: str) -> str:
        """Return the path of a work's log as a string, since building a `Path` costs more than the file system call."""
        if not WORK.match(id):
            raise UsageError(f"invalid transcript id: {id[:80]!r}")
        return f"{self.folder}/{id[2:4]}/{id}"

    def has(self, id: str) -> bool:
        try:
            os.stat(self._place(id))
        except FileNotFoundError:
            return False
        return True

    def read(self, id: str) -> Log | None:
        if not self.has(id):  # Check cheaply first, since most work is new and has no file.
            return None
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
        """Durably store logs with all their entries, and add them to the index."""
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
        self._replace({self._place(log.work.id): msgspec.msgpack.encode((VERSION, log)) for log in placed})

    def _replace(self, contents: Mapping[str, bytes]) -> None:
        """Durably write files, given by path. Each file is renamed into place only after its content is durable."""
        folders = {path.rpartition("/")[0] for path in contents}
        for folder in folders:
            if not os.path.isdir(folder):
                make_folder(Path(folder))
        is_sealed = sealed_home_of(self.folder) is not None
        try:
            with shared_sync(self.folder, len(contents)) as is_shared:
                for path, data in contents.items():
                    cipher = cipher_at(Path(path)) if is_sealed else None
                    _write_draft(path, data if cipher is None else cipher.seal(data), sync=not is_shared)
            with shared_sync(self.folder, len(contents)) as is_shared:
                for path in contents:
                    with held(Path(path).parent) if is_sealed else nullcontext():
                        os.replace(path + _DRAFT, path)
                for folder in () if is_shared else folders:
                    sync_folder(Path(folder))
        except OSError:
            for path in contents:
                with suppress(FileNotFoundError):
                    os.unlink(path + _DRAFT)
            raise
        if not is_sealed and sealed_home_of(self.folder) is not None:
            # Encryption was enabled during the write and may have missed these files, so write them again.
            self._replace(contents)

    def put_large(self, id: str, digest: str, entry: bytes) -> bytes:
        """Store an entry durably, and return the reference to it."""
        self._replace({str(self._part(id, digest)): entry})
        return _REFERENCE + digest.encode()

    def entry(self, id: str, stored: bytes) -> bytes:
        """Return a stored entry, reading it from its own file if `stored` is a reference."""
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
        """Find the digests of a work's large entries by listing its folder, for when its log cannot be read."""
        return [path.name.split(".")[1] for path in self.path(id).parent.glob(f"{id}.{'?' * 32}*")]

    def ids_on_disk(self) -> list[str]:
        """Return the ids of all logs. This is slow, since it lists every folder."""
        return sorted(path.name for path in self.folder.glob("??/w-*") if WORK.match(path.name))

    def remove(self, ids: Sequence[str]) -> None:
        """Remove these logs durably.

        The caller must first remove their large entries' files: a log lists those, and a retry after a crash needs the list.
        """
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


def _write_draft(path: str, data: bytes, *, sync: bool) -> None:
    flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_NOFOLLOW | os.O_CLOEXEC
    descriptor = os.open(path + _DRAFT, flags, 0o600)
    try:
        append_whole(descriptor, data)
        if sync:
            sync_file(descriptor)
    finally:
        os.close(descriptor)


def _remove(path: Path) -> None:
    if path.parent.is_dir():
        path.with_name(path.name + _DRAFT).unlink(missing_ok=True)
        remove_file(path)
