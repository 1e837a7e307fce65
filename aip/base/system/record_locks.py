"""Record locks that show whether a process is alive, also to other containers on the same volume.

A process id means nothing in another PID namespace, but the kernel releases a lock exactly when its process ends. A probe only
asks the kernel about a lock and never takes it, so it cannot make a starting process fail.

A classic POSIX lock is dropped when its process closes any descriptor of the file. So `is_locked` never opens a file that this
process has locked. On Linux, `exclusive` locks the open file description, which also survives other code that reads the file,
such as an application's own backup. Both kinds exclude each other, so earlier releases, which use `lockf`, are seen as well.

Sources: fcntl_locking(2), lockf(3).
"""

from __future__ import annotations

import errno
import fcntl
import os
import struct
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import cache
from pathlib import Path

from . import is_linux

_FLOCK = struct.Struct("hhqqi4x")  # Linux's `struct flock`: type, whence, start, length and pid.

# The descriptor of each file that this process has locked with `exclusive`, by the file's device and inode.
_held: dict[tuple[int, int], int] = {}
_changing = threading.RLock()


def _identity(file: Path | int) -> tuple[int, int]:
    status = os.stat(file)
    return status.st_dev, status.st_ino


@contextmanager
def exclusive(path: Path) -> Iterator[None]:
    """Lock a file, created if missing, for the duration of the block. A forked child does not keep the lock.

    Raises `BlockingIOError` or `PermissionError` if the file is locked already.
    """
    with _changing:
        if is_locked(path):
            raise BlockingIOError(errno.EAGAIN, f"{path} is locked")
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
        try:
            _lock(descriptor)
        except OSError:
            os.close(descriptor)
            raise
        _held[identity := _identity(descriptor)] = descriptor
    try:
        yield
    finally:
        with _changing:
            if _held.pop(identity, None) is not None:
                os.close(descriptor)


def _lock(descriptor: int) -> None:
    if is_linux() and (command := getattr(fcntl, "F_OFD_SETLK", None)):
        try:
            fcntl.fcntl(descriptor, command, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
            return
        except OSError as error:
            if error.errno != errno.EINVAL:  # Some sandboxes have only the classic locks.
                raise
    fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)


def is_locked(path: Path) -> bool:
    """Return whether any process, this one included, has locked the file."""
    with _changing, suppress(FileNotFoundError, NotADirectoryError):
        if _identity(path) in _held:
            return True
        with path.open("rb", buffering=0) as file:
            try:
                os.lockf(file.fileno(), os.F_TEST, 0)
            except BlockingIOError, PermissionError:
                return True
    return False


@cache
def lock_own_byte(path: Path) -> None:
    """Until this process ends, lock the byte of the file whose offset is this process's id. Only Linux needs this."""
    if is_linux():
        with suppress(OSError):  # A full disk must not keep the process from starting.
            descriptor = os.open(path, os.O_WRONLY | os.O_CREAT, 0o600)
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB, 1, os.getpid())


def is_locked_from_other_namespace(path: Path) -> bool:
    """Return whether a live process of another PID namespace has called `lock_own_byte` on the file.

    The kernel reports the owner of a lock by its id in the caller's namespace, or as 0. The offset is the owner's id in its own.
    """
    with suppress(OSError):  # The file is missing, or its file system has no record locks.
        if is_linux() and not lock_own_byte.cache_info().currsize:
            with path.open("rb", buffering=0) as file:
                answer = fcntl.fcntl(file, fcntl.F_GETLK, _FLOCK.pack(fcntl.F_WRLCK, os.SEEK_SET, 0, 0, 0))
            kind, _, offset, _, pid = _FLOCK.unpack(answer)
            return bool(kind != fcntl.F_UNLCK and offset != pid)
    return False


def _after_fork() -> None:
    global _changing  # noqa: PLW0603 - a thread that the child lacks may have held the lock
    _changing = threading.RLock()
    lock_own_byte.cache_clear()
    while _held:
        os.close(_held.popitem()[1])


os.register_at_fork(after_in_child=_after_fork)
