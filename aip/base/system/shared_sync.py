"""Makes many small files durable with one sync of their whole file system, instead of one fsync per file.

Each fsync waits for the disk. syncfs(2) gives the same guarantee for all files at once. But syncfs also waits for the writes of
other programs, so a small number of files is still synced one by one.

syncfs is safe only if it really flushes to disk and reports failed writes. So it is used only on ext4, XFS and Btrfs, from
Linux 5.17 on (kernel commit "vfs: make sync_filesystem return errors from ->sync_fs").
"""

from __future__ import annotations

import ctypes
import os
import re
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path

from . import sync_file

FILES_MIN = 16
KERNEL_MIN = (5, 17)
_FILE_SYSTEMS = frozenset({0xEF53, 0x58465342, 0x9123683E})  # ext4, XFS and Btrfs in statfs(2).
# A buffer size, in longs, that exceeds `struct statfs`. The struct's first field is the file system type.
_STATFS_LONGS = 32


@contextmanager
def shared_sync(folder: Path, files: int) -> Iterator[bool]:
    """Wrap a block that writes `files` files below an existing folder, and sync them together if possible.

    Yields True if the files and their names will be synced when the block ends. Otherwise the block must sync each file.
    """
    if files < FILES_MIN or (libc := _libc()) is None:
        yield False
        return
    # syncfs reports only errors since its descriptor was opened, so open the descriptor before the writes.
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        statfs = (ctypes.c_ulong * _STATFS_LONGS)()
        is_shared = libc.fstatfs(descriptor, statfs) == 0 and statfs[0] in _FILE_SYSTEMS
        yield is_shared
        if is_shared:
            if libc.syncfs(descriptor) != 0:
                code = ctypes.get_errno()
                raise OSError(code, os.strerror(code), str(folder))
            # Sync again, because ext4 without a journal writes metadata after it has flushed the drive's cache.
            sync_file(descriptor)
    finally:
        os.close(descriptor)


@cache
def _libc() -> ctypes.CDLL | None:
    """Return the C library if this system's syncfs is reliable, else None."""
    release = tuple(map(int, re.findall(r"\d+", os.uname().release)[:2]))
    return ctypes.CDLL(None, use_errno=True) if sys.platform == "linux" and release >= KERNEL_MIN else None
