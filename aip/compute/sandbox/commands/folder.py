"""Writes files into a workspace's in-memory folder (the current directory), and finds the files that a command has changed.

A file is rehashed unless its inode, size and three timestamps are unchanged. The access time is included because a write
through `mmap` changes no other timestamp in tmpfs. A timestamp from the current tick of the kernel's clock proves nothing,
since a later write could get the same timestamp.
"""

from __future__ import annotations

import hashlib
import os
import shutil
import stat
import time
from collections.abc import Collection, Iterator

from .wire import CHUNK_BYTES, PATH_BYTES_MAX, WRITABLE, Ended, Entry, Get, Limit, Open, Put

_COARSE_CLOCK = 5  # CLOCK_REALTIME_COARSE, the clock that sets file timestamps.
_NO_ACCESS_TIME = getattr(os, "O_NOATIME", 0)

Stamp = tuple[int, int, int, int, int]


class TooLarge(Exception):
    def __init__(self, limit: Limit) -> None:
        self.limit = limit


class Folder:
    """A workspace's in-memory folder. `covered` lists the paths hidden under mounts, which are neither written nor read."""

    def __init__(self, spec: Open, covered: Collection[bytes]) -> None:
        self._spec = spec
        self._covered = tuple(path + b"/" for path in covered)
        self._entries: dict[bytes, Entry] = {}  # The entries under the `WRITABLE` folders.
        self._stamps: dict[bytes, Stamp] = {}
        self._unstamped: set[bytes] = set()

    def put(self, request: Put) -> None:
        for path in filter(self._is_own, request.removed):
            if stat.S_ISDIR(os.lstat(path).st_mode):
                shutil.rmtree(path)
            else:
                os.unlink(path)
            self._forget(path)
        for path, entry, number, data in request.written:
            if self._is_own(path):
                self._write(path, entry, number, data)

    def _is_own(self, path: bytes) -> bool:
        return not (path + b"/").startswith(self._covered)

    def _forget(self, path: bytes) -> None:
        self._entries.pop(path, None)
        self._stamps.pop(path, None)
        self._unstamped.discard(path)

    def _write(self, path: bytes, entry: Entry, number: int, data: bytes) -> None:
        uid = self._spec.launch.uid
        if entry.kind == "link":
            os.symlink(entry.target, path)
        elif entry.kind == "folder":
            os.makedirs(path, exist_ok=True)
            os.chmod(path, entry.mode)
        else:
            with open(os.open(path, os.O_WRONLY | os.O_CREAT | os.O_NOFOLLOW), "wb") as file:
                file.seek(number * CHUNK_BYTES)
                file.write(data)
            os.chmod(path, entry.mode)
            os.utime(path, ns=(entry.changed_ns, entry.changed_ns))
        os.lchown(path, uid, uid)
        if path.partition(b"/")[0] in WRITABLE:
            self._entries[path] = entry
            self._unstamped |= {path} if entry.kind == "file" else set()

    def get(self, request: Get) -> list[bytes]:
        return [next(_chunks(path, number)) for path, number in request.chunks]

    def stamp(self) -> None:
        """Record the timestamps of the files that were written or hashed since the last call.

        Call this before a command runs. `scan` later compares the timestamps to find the files that the command changed.
        """
        now_ns = time.clock_gettime_ns(_COARSE_CLOCK)
        for path in self._unstamped:
            status = os.lstat(path)
            if max(status.st_ctime_ns, status.st_atime_ns) < now_ns:
                self._stamps[path] = _stamp_of(status)
            else:
                self._stamps.pop(path, None)
        self._unstamped.clear()

    def scan(self, ended: Ended) -> None:
        """Find the files that have changed since the last scan, and put them in `ended.changes`. Raises `TooLarge`."""
        entries, seen, changes, size_bytes = self._entries, set(), dict[bytes, Entry | None](), 0
        for path, status in self._walk():
            kind, mode = stat.S_IFMT(status.st_mode), status.st_mode & 0o777
            if kind == stat.S_IFREG:
                # Count the full size: sparse files and hard links take no extra space in tmpfs, but they do once they are
                # stored.
                if (size_bytes := size_bytes + status.st_size) > self._spec.size_bytes:
                    raise TooLarge("bytes")
                ended.has_hard_links |= status.st_nlink > 1
                if self._stamps.get(path) == _stamp_of(status):
                    seen.add(path)
                    continue
                digests = tuple(hashlib.sha256(chunk).hexdigest() for chunk in _chunks(path))
                entry = Entry(
                    "file", mode, max(0, min(status.st_mtime_ns, 2**63 - 1)), status.st_size, digests
                )
                self._unstamped.add(path)
            elif kind == stat.S_IFDIR:
                entry = Entry("folder", mode)
            elif kind == stat.S_IFLNK:
                entry = Entry("link", target=os.readlink(path))
            else:
                ended.special.append(path)
                continue
            seen.add(path)
            if entries.get(path) != entry:
                changes[path] = entries[path] = entry
        for path in entries.keys() - seen:
            changes[path] = None
            self._forget(path)
        ended.changes = changes

    def _walk(self) -> Iterator[tuple[bytes, os.stat_result]]:
        folders = list(WRITABLE)
        while folders:
            with os.scandir(folders.pop()) as listed:
                for child in listed:
                    if len(child.path) > PATH_BYTES_MAX:
                        raise TooLarge("path")
                    if child.is_dir(follow_symlinks=False):
                        if not self._is_own(child.path):
                            continue
                        folders.append(child.path)
                    yield child.path, child.stat(follow_symlinks=False)


def _stamp_of(found: os.stat_result) -> Stamp:
    return found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns, found.st_atime_ns


def _chunks(path: bytes, first: int = 0) -> Iterator[bytes]:
    with open(os.open(path, os.O_RDONLY | os.O_NOFOLLOW | _NO_ACCESS_TIME), "rb", buffering=0) as file:
        left = os.fstat(file.fileno()).st_size - file.seek(first * CHUNK_BYTES)
        while left > 0 and (data := file.read(min(left, CHUNK_BYTES))):
            left -= len(data)
            yield data
