"""Writes files atomically and durably, readable only by their owner.

A process that is killed while writing leaves a temporary file, the *draft* `.NAME.*.part`. The next process that writes to the
folder removes drafts older than an hour. Journals have their own rules (`aip/runtime/journal/log.py`).

If a data directory is the cache of a database, a client's durable writes, removals and locks go to the holder (`forwarding.py`).
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext, suppress
from functools import lru_cache
from pathlib import Path
from typing import IO, BinaryIO

from . import sync_file

# A temporary file that is unchanged for this long is considered abandoned. No live writer pauses this long, even in an export.
DRAFT_AGE_MAX_S = 3_600
FOLDERS_MAX = 1_000  # The maximum number of folders that a process remembers having cleared of old drafts.
_DRAFT = re.compile(r"\..+\.[0-9a-f]{16}\.part\Z", re.DOTALL)
DATABASE_RECORD = "platform/database.json"  # This file makes a data directory the cache of a database.
# Each machine has these paths to itself. Code is sent with the plan that needs it (`aip/compute/bundle.py`).
_OF_MACHINE = re.compile(r"(code|cache|platform(?!/[^/]*\.(key|pem)\Z))(/|\Z)")


def forwarding_root(path: Path) -> Path | None:
    """Return the data directory of `path` if this caller must forward its changes to that path, or else None."""
    folder = name = os.path.abspath(path)
    while not os.path.exists(f"{folder}/{DATABASE_RECORD}"):
        if folder == (folder := os.path.dirname(folder)):
            return None
    from .forwarding import is_client  # Imported late: most data directories have no database.

    return Path(folder) if is_client() and not _OF_MACHINE.match(name[len(folder) + 1 :]) else None


def _forward(root: Path, verb: str, path: Path, *arguments: object) -> object:
    from .forwarding import request

    return request(root, verb, path, *arguments)


@contextmanager
def private_file(
    path: Path, *, replace: bool = False, mode: int = 0o600, sync: bool = True
) -> Iterator[BinaryIO]:
    """Open a temporary file that is moved to `path` when the block ends without an error.

    Raises `FileExistsError` if the name is taken, even by a file that appeared in the meantime, unless `replace` is set. Without
    `sync` the file survives the death of its process, but not a power cut, and it is not forwarded.
    """
    if not replace and path.exists():
        raise FileExistsError(f"{path} exists already")
    _remove_old_drafts(path.parent)
    # The name is random, because process and thread ids repeat after a restart and across containers that share the folder.
    draft = path.with_name(f".{path.name}.{os.urandom(8).hex()}.part")
    root = forwarding_root(path) if sync else None
    flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL | os.O_NOFOLLOW | os.O_CLOEXEC
    descriptor = os.open(draft, flags, mode)
    try:
        with open(descriptor, "wb") as file:
            yield file
            file.flush()
            if sync:
                sync_file(file.fileno())
        if root and _forward(root, "write", path, draft.read_bytes(), replace, mode):
            return
        if replace:
            draft.replace(path)
        else:
            try:
                os.link(draft, path)  # Unlike a rename, this never replaces a file.
            except FileExistsError:
                raise
            except OSError:  # The file system has no hard links.
                draft.rename(path)
        if sync:
            sync_folder(path.parent)
    finally:
        draft.unlink(missing_ok=True)


@lru_cache(FOLDERS_MAX)
def _remove_old_drafts(folder: Path) -> None:
    """Remove the old temporary files that killed processes have left in `folder`.

    Each process does this only once per folder, since listing a folder can be slow.
    """
    # This user may lack access to the folder or to a temporary file. Ignore such errors, since cleanup must not make a write
    # fail.
    with suppress(OSError):
        for path in folder.iterdir():
            if is_draft(path) and time.time() - path.stat().st_mtime > DRAFT_AGE_MAX_S:
                path.unlink()


def write_private(
    path: Path, data: bytes | str, *, replace: bool = False, mode: int = 0o600, sync: bool = True
) -> None:
    """Write a file atomically with `private_file`. Text is encoded as UTF-8."""
    with private_file(path, replace=replace, mode=mode, sync=sync) as file:
        file.write(data.encode() if isinstance(data, str) else data)


def is_draft(path: Path) -> bool:
    """Return whether a file is a temporary file of `private_file`."""
    return _DRAFT.match(path.name) is not None


def name_of_draft(path: Path) -> str:
    """Return the final file name for which a draft was written."""
    return path.name[1:].rsplit(".", 2)[0]


def append_private(path: Path, data: bytes) -> None:
    """Append all of the data or none of it, creating the file if it is missing, and sync it to disk."""
    if root := forwarding_root(path):
        _forward(root, "append", path, data)
        return
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
    try:
        append_whole(descriptor, data)
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def append_whole(descriptor: int, data: bytes) -> None:
    """Append all of the data. After a partial write, as on a full disk, undo it and raise `OSError`."""
    written = os.write(descriptor, data)
    if written < len(data):
        end = os.lseek(descriptor, 0, os.SEEK_CUR)
        if os.fstat(descriptor).st_size == end:  # Truncate only if no other process has appended since.
            cut_file(descriptor, end - written)
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def cut_file(descriptor: int, size_bytes: int) -> None:
    """Truncate an append-only file, and update its timestamps so that inotify(7) watchers can tell this from an append."""
    os.ftruncate(descriptor, size_bytes)
    os.utime(descriptor)


def shred(path: Path) -> None:
    """Overwrite a file, then remove it. An SSD or a copy-on-write file system may keep the old blocks: encrypt such a disk."""
    if root := forwarding_root(path):
        _forward(root, "remove", path, True)
        return
    with path.open("r+b") as file:
        file.write(bytes(os.fstat(file.fileno()).st_size))
        file.flush()
        sync_file(file.fileno())
    path.unlink()
    sync_folder(path.parent)


def remove_path(path: Path) -> None:
    """Remove a file, or a folder with its content, if it exists."""
    if root := forwarding_root(path):
        _forward(root, "remove", path, False)
    elif path.is_dir():
        import shutil

        shutil.rmtree(path)
    else:
        path.unlink(missing_ok=True)


@contextmanager
def locked(path: Path, *, waits: bool = True) -> Iterator[None]:
    """Lock a folder, or a file whose name ends in `.lock`, against the writers of all machines. The file is created if missing.

    Without `waits`, this raises `BlockingIOError` if another writer has the lock.
    """
    if root := forwarding_root(path):
        from . import forwarding

        with forwarding.locked(root, path, waits):
            yield
        return
    flags = os.O_RDWR | os.O_CREAT if path.name.endswith(".lock") and not path.is_dir() else os.O_RDONLY
    with locked_here(path, flags, waits=waits):
        yield


@contextmanager
def locked_here(path: Path, flags: int = os.O_RDONLY, *, waits: bool = True) -> Iterator[None]:
    """Open a file or folder with `flags`, and lock it against the other writers of this machine.

    Closing alone may not release the lock. A child that another thread forks meanwhile shares the descriptor (flock(2)), and
    gevent's `os.close` keeps a folder open until its event loop runs next.
    """
    with ExitStack() as opened:
        descriptor = os.open(path, flags | os.O_CLOEXEC, 0o600)
        opened.callback(os.close, descriptor)
        fcntl.flock(descriptor, fcntl.LOCK_EX | (0 if waits else fcntl.LOCK_NB))
        opened.callback(fcntl.flock, descriptor, fcntl.LOCK_UN)
        yield


def unforwarded(path: Path, what: str) -> AbstractContextManager[None]:
    """Wrap changes to `path` that cannot be forwarded, such as those of a journal. `what` names them in the refusal."""
    if (root := forwarding_root(path)) is None:
        return nullcontext()
    from .forwarding import beside_holder

    return beside_holder(root, what)


def is_exposed(file: Path | int) -> bool:
    """Return whether anyone other than a file's owner may read, write or execute it."""
    return bool(os.stat(file).st_mode & 0o077)


def try_lock(file: int | IO[bytes] | IO[str]) -> bool:
    """Lock a file exclusively until it is closed. Return False if the file is already locked."""
    with suppress(BlockingIOError):
        fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return True
    return False


def make_folder(folder: Path) -> None:
    """Create a folder and its missing parents, and sync them to disk."""
    if not folder.is_dir():
        make_folder(folder.parent)
        folder.mkdir(mode=0o700, exist_ok=True)
        sync_folder(folder.parent)


def sync_folder(folder: Path) -> None:
    """Make renames and removals in a folder durable."""
    descriptor = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        sync_file(descriptor)
    finally:
        os.close(descriptor)


def is_own(folder: Path) -> bool:
    """Return whether only this user can access a folder; False for a symlink.

    Use this check for folders in shared memory. Any user can create a folder there, so an existing folder may be someone
    else's.
    """
    status = folder.lstat()
    return status.st_uid == os.geteuid() and not status.st_mode & 0o077
