"""Handles a full disk under the data directory: recognises its errors, waits for free space, and keeps an emergency reserve.

Even deleting data needs space, because the deletion is written to the journal and the audit log. So a platform keeps a reserve
of files in `reserve/`, and releases it in steps:

    state    free space                            what happens to the reserve
    room     at least an eighth of the reserve     it stays complete
    full     less than an eighth of the reserve    half is removed, so that running work can finish and processes can start
    full     too little for a cleanup              `make_room` removes more, for `aip gc`, `aip run rm`, `aip up`, `aip down`
    room     enough for the removed part, and a    it is refilled
             quarter of the reserve on top

New work is refused while the state is `full` (`actors/root/readiness.py`), so new work cannot use up the released space. Other
programs can still fill that space.

The reserve consists of many files, since a disk may run out of inodes before it runs out of bytes. The files contain zeros, so
they reserve nothing on a compressing file system such as ZFS.
"""

from __future__ import annotations

import asyncio
import os
import tempfile
from collections.abc import Awaitable, Callable
from contextlib import suppress
from pathlib import Path
from typing import TypeVar

from ...base.system import NO_ROOM, allocate
from ...errors import AIPError
from ...storage import stores
from ...storage.settings import Home
from .log import DiskFull

T = TypeVar("T")

RESERVE_BYTES = 8 * 2**20
SHARE_MAX = 16  # The reserve takes at most 1/16 of a small disk.
PIECES = 32
BLOCK_BYTES = 4_096
AGAIN_S = 0.5
_CODES = frozenset({DiskFull.code, "artifact.storage_full"})


def is_no_room(error: BaseException) -> bool:
    if isinstance(error, ExceptionGroup):
        return all(map(is_no_room, error.exceptions))
    if isinstance(error, OSError):
        return error.errno in NO_ROOM
    return isinstance(error, AIPError) and error.code in _CODES


def typed(error: Exception) -> Exception:
    """Convert the operating system's disk-full error to `DiskFull`. Return any other error unchanged."""
    if isinstance(error, OSError) and error.errno in NO_ROOM:
        return DiskFull(f"no room for a file: {error.strerror}")
    return error


async def with_room(work: Callable[[], Awaitable[T]]) -> T:
    """Run `work`, and retry it for as long as it fails because the disk is full."""
    while True:
        try:
            return await work()
        except Exception as error:
            if not is_no_room(error):
                raise
        await asyncio.sleep(AGAIN_S)


class Reserve:
    """Manages the emergency disk space. Only one process calls `keep`; any process may call `make_room`. The methods block."""

    def __init__(self, home: Home) -> None:
        self._root = home.root
        self._folder = stores.RESERVE.at(home)
        self._is_whole = False
        self._is_full = False

    def keep(self) -> bool:
        """Release or refill the reserve, depending on the free space. Return whether there is room for new work."""
        if self._is_whole and self._has_room(self._size_bytes() // 8, tried_bytes=BLOCK_BYTES):
            return True
        self._is_whole = self._refill()
        if not self._is_whole and not self._is_full:
            for piece in self._pieces()[PIECES // 2 :]:
                piece.unlink(missing_ok=True)
        self._is_full = not self._is_whole
        return self._is_whole

    def is_low(self) -> bool:
        """Return whether the free space is below an eighth of the reserve's size, which leaves room only for cleanup."""
        return self._free_bytes() < self._size_bytes() // 8

    def make_room(self) -> None:
        """Release as much of the reserve as a cleanup needs; nothing if the disk has room. Never raises `OSError`."""
        with suppress(OSError):
            wanted_bytes = self._size_bytes() // 4
            for piece in reversed(self._pieces()):
                if self._has_room(wanted_bytes):
                    return
                piece.unlink(missing_ok=True)

    def _pieces(self) -> list[Path]:
        return [self._folder / f"{number:02d}" for number in range(PIECES)]

    def _size_bytes(self) -> int:
        disk = os.statvfs(self._root)
        return min(RESERVE_BYTES, disk.f_blocks * disk.f_frsize // SHARE_MAX)

    def _free_bytes(self) -> int:
        disk = os.statvfs(self._root)
        is_out_of_inodes = disk.f_files > 0 and disk.f_favail < PIECES // 4
        return 0 if is_out_of_inodes else disk.f_bavail * disk.f_frsize

    def _has_room(self, size_bytes: int, tried_bytes: int = 0) -> bool:
        """Return whether at least `size_bytes` are free on the disk.

        The reported free space ignores a user's quota, so this also allocates a test file. `tried_bytes` overrides its size.
        """
        if self._free_bytes() < size_bytes:
            return False
        try:
            with tempfile.TemporaryFile(dir=self._root, prefix=".") as file:
                allocate(file.fileno(), tried_bytes or max(size_bytes, BLOCK_BYTES))
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
            return False
        return True

    def _refill(self) -> bool:
        """Create all missing reserve files, or none. Return whether the reserve is complete."""
        size_bytes = self._size_bytes()
        piece_bytes = max(size_bytes // PIECES, BLOCK_BYTES)
        missing = [piece for piece in self._pieces() if not piece.exists()]
        needed_bytes = len(missing) * piece_bytes + size_bytes // 4
        if not self._has_room(needed_bytes):
            return False
        try:
            self._folder.mkdir(mode=0o700, exist_ok=True)
            for piece in missing:
                file = os.open(piece, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
                try:
                    allocate(file, piece_bytes)
                finally:
                    os.close(file)
            if not self.is_low():
                return True
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise
        for piece in missing:
            piece.unlink(missing_ok=True)
        return False
