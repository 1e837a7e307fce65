"""Captures the files that agents write themselves, for `snapshot.py`. These files change in place, so they must be copied.

Copying an SQLite database and its `-wal` or `-journal` file at the same instant gives the state after a `kill -9`, from which
SQLite recovers (sqlite.org/howtocorrupt.html). The `-shm` file is omitted, and SQLite recreates it. If a database keeps
changing while it is copied, a read transaction freezes it. A writer in WAL mode continues meanwhile; any other writer waits, as
it would for any reader.
"""

from __future__ import annotations

import io
import os
import shutil
import sqlite3
import tempfile
import time
from collections import Counter
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

MAGIC = b"SQLite format 3\0"
COPIES_MAX = 3  # After this many copies of a changing database, it is locked with a read transaction.
LOCK_WITHIN_S = 2.0
# How long a database stays locked after it was copied. Python's sqlite3 waits five seconds for a lock by default, so writers do
# not time out.
HELD_S_MAX = 1.0
CHUNK_BYTES = 2**20
IN_MEMORY_BYTES_MAX = 16 * 2**10


def is_shared_memory(path: Path) -> bool:
    return path.name.endswith("-shm") and os.path.exists(f"{str(path)[:-4]}-wal")


class _Held(NamedTuple):
    lock: ExitStack
    since_s: float
    file: BinaryIO
    copy: BinaryIO


class OwnFiles:
    def __init__(self) -> None:
        self._copies = Counter[str]()
        self._held: dict[str, _Held] = {}

    def copy(self, path: str, file: BinaryIO) -> BinaryIO:
        """Return a copy of an open file, positioned at its start. Takes ownership of `file`."""
        with ExitStack() as stack:
            # Keep the file open for as long as the database is locked. Closing any descriptor of a file releases all of this
            # process's locks on that file.
            stack.enter_context(file)
            self._copies[path] += 1
            is_restless = self._copies[path] > COPIES_MAX and os.pread(file.fileno(), len(MAGIC), 0) == MAGIC
            if is_restless:
                _hold(path, stack)
            is_small = os.fstat(file.fileno()).st_size <= IN_MEMORY_BYTES_MAX
            copy: BinaryIO = io.BytesIO() if is_small else tempfile.TemporaryFile()  # noqa: SIM115 - the caller closes it
            shutil.copyfileobj(file, copy)
            copy.seek(0)
            if is_restless:
                self._held[path] = _Held(stack.pop_all(), time.monotonic(), file, copy)
            return copy

    def is_unchanged(self, path: str) -> bool:
        """Return whether the locked database at `path` still has the same bytes as its copy.

        The bytes are compared because an inotify event may arrive late, for a change that the copy already includes.
        """
        held = self._held.get(path)
        if held is None or held.copy.closed or not _is_at(path, held.file):
            return False
        held.file.seek(0)
        try:
            while (chunk := held.file.read(CHUNK_BYTES)) == held.copy.read(len(chunk) or 1):
                if not chunk:
                    return True
            return False
        finally:
            held.copy.seek(0)

    def release(self, path: str) -> None:
        """End the read transaction on this database, if there is one."""
        if path in self._held:
            self._held.pop(path).lock.close()

    def release_all(self, older_s: float = 0.0) -> None:
        for path, held in list(self._held.items()):
            if time.monotonic() - held.since_s >= older_s:
                self.release(path)


def _is_at(path: str, file: BinaryIO) -> bool:
    try:
        return os.path.samestat(os.stat(path), os.fstat(file.fileno()))
    except OSError:
        return False


def _hold(path: str, stack: ExitStack) -> None:
    with suppress(sqlite3.Error):  # Without the lock, the copy is repeated as for any other file.
        database = sqlite3.connect(
            f"{Path(path).as_uri()}?mode=ro", timeout=LOCK_WITHIN_S, isolation_level=None, uri=True
        )
        stack.enter_context(closing(database)).execute("BEGIN")
        database.execute("SELECT 1 FROM sqlite_master LIMIT 1").fetchall()
