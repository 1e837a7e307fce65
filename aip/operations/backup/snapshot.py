"""Takes a consistent snapshot of a data directory, without stopping its writers and without writing to it.

No copying order is safe, because journals refer to each other cyclically. An agent sends a message and then checkpoints, but
the broker marks a message as done after its recipient's checkpoint. So this module uses "double collect" (Afek et al., "Atomic
Snapshots of Shared Memory", 1993). It checks all files twice. If no file changed between the checks, then all the contents
existed at the same instant.

1. Scan. Old files are copied at once. Recent files are *pinned*, that is, captured for a later copy. A small file is read. A
   large file is opened and its size noted. AIP only appends to large files or replaces them, so the open file keeps its data
   through compaction and deletion. Agents change their own files in place, so pinning copies those files (`own_files.py`).
2. Repeat. Files that have changed since are pinned again, until a check finds no change. That check is the snapshot's instant.
3. Copy. The pinned files are written to the backup. A later copy of a path replaces an earlier one.

With inotify(7), a check takes microseconds for a directory of any size. It misses nothing, since the kernel queues an event
before the writer's system call returns. Some folders have no inotify watch: all folders on macOS, and those beyond the watch
limit on Linux. Their files are compared with the last scan by stat(2), just after the snapshot's instant. The check succeeds
only if these files are unchanged.

Limit: inotify does not see writers on other machines, as on a network file system, nor writes through mmap(2).
"""

from __future__ import annotations

import errno
import io
import math
import os
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from stat import S_ISREG
from typing import TYPE_CHECKING, BinaryIO, Protocol

from ...base.system import inotify_watches_max, is_linux, open_files_max, raise_open_files
from ...errors import Unavailable
from .own_files import CHUNK_BYTES, HELD_S_MAX, OwnFiles

if TYPE_CHECKING:
    from inotify_simple import INotify

RECENT_S = 60.0  # A file that changed this recently is likely to change again.
# Small files are read at once, since erasing a key overwrites its file in place.
SMALL_BYTES_MAX = 16 * 2**10
# The maximum number of files that are kept open or in memory to be copied later. Above this limit, the oldest file is copied
# early.
PINS_MAX = 4_000
LOOK_EVERY_S = 0.05  # Events are read often, since the kernel queues only 16,384.
SETTLE_WITHIN_S = 300.0
# The most files to keep open for later copying if the open-file limit is unknown. That limit is 256 on macOS.
_PINS_ANYWHERE = 100
_GONE = (FileNotFoundError, NotADirectoryError)
_FOLDER = 0  # The change stamp that all folders have (see `_stamp_of`).


class Sink(Protocol):
    def add_file(self, path: str, size_bytes: int, changed_s: float, chunks: Iterator[bytes]) -> None:
        """Store a file, replacing any earlier file with this path. `chunks` yields exactly `size_bytes` bytes."""


@dataclass(frozen=True, slots=True)
class Taken:
    """The result of a snapshot. Paths are relative to the data directory, and those of folders end with a slash."""

    at_s: float
    folders: dict[str, float]  # The modification time of each folder.
    removed: list[str]  # Files that were copied to the sink, but deleted before the snapshot's instant.
    left_out: list[str]  # Paths that are not wanted, or are neither files nor folders.


@dataclass(frozen=True, slots=True)
class _Pin:
    file: BinaryIO
    size_bytes: int
    changed_s: float


class _Events:
    """Watches folders with inotify. By default it uses half of the user's inotify watches, since replication needs some too."""

    def __init__(self, watches_max: int | None) -> None:
        self._inotify: INotify | None = None
        self._folders: dict[int, str] = {}  # Folders by watch descriptor.
        self.is_overflown = False
        if is_linux() and watches_max != 0:
            from inotify_simple import INotify, flags

            with suppress(OSError):  # The user may have no inotify instance left.
                self._watches_max = watches_max or inotify_watches_max() // 2
                self._inotify, self._flags = INotify(), flags

    def watch(self, root: str, folder: str, *, is_busy: bool) -> bool:
        """Watch a folder, and return whether that worked. With `is_busy`, it is watched even if `_watches_max` is reached."""
        if self._inotify is None or (len(self._folders) >= self._watches_max and not is_busy):
            return False
        flags = self._flags
        mask = flags.MODIFY | flags.ATTRIB | flags.CREATE | flags.DELETE | flags.MOVED_FROM | flags.MOVED_TO
        try:
            self._folders[self._inotify.add_watch(root + folder, mask | flags.ONLYDIR)] = folder
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            return False
        return True

    def read(self) -> Iterator[str]:
        for watch, mask, _, name in dict.fromkeys(self._inotify.read(timeout=0)) if self._inotify else ():
            if watch < 0:
                self.is_overflown = True
            elif name and watch in self._folders:
                yield self._folders[watch] + name + "/" * bool(mask & self._flags.ISDIR.value)

    def close(self) -> None:
        if self._inotify is not None:
            self._inotify.close()


class Snapshot:
    """Copies the files under `root` to `sink`, as they all were at one instant.

    `is_wanted` selects the paths to copy. Close the snapshot after calling `take`.
    """

    def __init__(
        self,
        root: Path,
        is_wanted: Callable[[str], bool],
        sink: Sink,
        watches_max: int | None = None,
        is_in_place: Callable[[str], bool] = lambda _: False,
    ) -> None:
        self._is_in_place, self._own_files = is_in_place, OwnFiles()
        self._root = f"{root}/"
        self._is_wanted = is_wanted
        self._sink = sink
        self._events = _Events(watches_max)
        # The change stamp (see `_stamp_of`) of each entry, by folder.
        self._stamps: dict[str, dict[str, int]] = {}
        self._folder_times: dict[str, float] = {}
        self._unwatched: dict[str, None] = {}
        self._changed: dict[str, None] = {}
        self._pins: dict[str, _Pin] = {}  # Ordered from oldest to newest.
        self._copied: set[str] = set()
        self._left_out: set[str] = set()
        self._looked_at_s = time.monotonic()
        self._old_before_s = time.time() - RECENT_S
        raise_open_files(2 * PINS_MAX)
        self._pins_max = min(PINS_MAX, (open_files_max(os.getpid()) or 2 * _PINS_ANYWHERE) // 2)

    def take(self) -> Taken:
        """Take the snapshot. Raises `OSError`, or `Unavailable` if the files never stop changing."""
        self._scan("", is_busy=False)
        # The first scan copied old files at once. A file that changes from here on may change again, so its copy is always
        # deferred, whatever its timestamp.
        self._old_before_s = -math.inf
        deadline_s = time.monotonic() + SETTLE_WITHIN_S
        while True:
            self._look()
            if not self._changed:
                at_s, has_rested = time.time(), self._unwatched_have_rested()
                self._own_files.release_all()
                if has_rested and self._drain():
                    removed = sorted(path for path in self._copied if path not in self._known_beside(path))
                    return Taken(at_s, self._folder_times, removed, sorted(self._left_out))
            if time.monotonic() > deadline_s:
                busy = next(filter(self._is_in_place, self._changed), "")
                raise Unavailable(
                    f"the files of {self._root} did not stop changing within {SETTLE_WITHIN_S:g} s",
                    hint="repeat the backup under less load, or after `aip down`"
                    + (f"; or add --without-data, since {busy} keeps changing" if busy else ""),
                )
            changed, self._changed = self._changed, {}
            for path in changed:
                self._refresh(path)

    def close(self) -> None:
        self._events.close()
        self._own_files.release_all()
        while self._pins:
            self._pins.popitem()[1].file.close()

    # Detecting changed files

    def _look(self) -> None:
        self._looked_at_s = time.monotonic()
        self._own_files.release_all(HELD_S_MAX)
        for name in self._events.read():
            is_link_to_folder = "/" not in name and os.path.isdir(self._root + name)
            if (path := name + "/" * is_link_to_folder) in self._pins or self._is_wanted(path):
                self._changed[path] = None
        if self._events.is_overflown:
            self._events.is_overflown = False
            self._changed[""] = None

    def _keep_up(self) -> None:
        """Read the pending inotify events during a long scan or copy. If their queue overflows, all folders must be rescanned."""
        if time.monotonic() - self._looked_at_s > LOOK_EVERY_S:
            self._look()

    def _unwatched_have_rested(self) -> bool:
        restless = [folder for folder in self._unwatched if self._differs(folder)]
        self._changed.update(dict.fromkeys(restless))
        return not restless

    def _differs(self, folder: str) -> bool:
        try:
            stamps = {path: self._stamp_of(path) for path in self._list(folder)}
        except _GONE:
            return True
        return {path: stamp for path, stamp in stamps.items() if stamp is not None} != self._stamps[folder]

    def _stamp_of(self, path: str) -> int | None:
        """Return a value that changes when a file changes, or None if the path is neither a file nor a folder."""
        self._keep_up()
        if path.endswith("/"):
            return _FOLDER
        with suppress(*_GONE):
            if S_ISREG((status := os.stat(self._root + path)).st_mode):
                return _stamp(status)
        return None

    # Scanning folders

    def _refresh(self, path: str) -> None:
        if path and _parent(path) not in self._stamps:
            return  # The path's folder has been deleted, or has not been scanned yet.
        if not path or path.endswith("/"):
            self._scan(path, is_busy=True)
        elif not self._own_files.is_unchanged(self._root + path):
            self._pin(path)

    def _scan(self, folder: str, *, is_busy: bool) -> None:
        # With `is_busy`, a folder gets an inotify watch even if the limit on watches is reached. Set the flag if this folder
        # already has a watch, so that it stays watched.
        is_busy |= folder in self._stamps and folder not in self._unwatched
        try:
            # Watch before listing, so that a file created in between is either listed or reported by an event.
            is_watched = self._events.watch(self._root, folder, is_busy=is_busy)
            listed = self._list(folder)
            self._folder_times[folder] = os.stat(self._root + folder).st_mtime
        except _GONE:
            if not folder:
                raise
            self._forget(folder)
            return
        if is_watched:
            self._unwatched.pop(folder, None)
        else:
            self._unwatched[folder] = None
        if folder:
            self._stamps[_parent(folder)][folder] = _FOLDER
        stamps = self._stamps.setdefault(folder, {})
        for path in stamps.keys() - set(listed):
            self._forget(path)
        for path in listed:
            if path.endswith("/"):
                self._scan(path, is_busy=is_busy and path not in stamps)
            elif path not in stamps or stamps[path] != self._stamp_of(path):
                self._pin(path)

    def _list(self, folder: str) -> list[str]:
        """Return the paths to back up in a folder.

        The paths are in reverse alphabetical order, because the number of inotify watches is limited. This order gives `state/`
        and the newest runs their watches first.
        """
        wanted: set[str] = set()
        with os.scandir(self._root + folder) as entries:
            for entry in entries:
                # Follow symlinks to folders only at the top level, where they place a store on another disk.
                path = folder + entry.name + "/" * entry.is_dir(follow_symlinks=not folder)
                (wanted if self._is_wanted(path) else self._left_out).add(path)
                self._keep_up()
        return sorted(wanted, reverse=True)

    def _known_beside(self, path: str) -> dict[str, int]:
        return self._stamps.get(_parent(path), {})

    def _forget(self, path: str) -> None:
        for inner in list(self._stamps.get(path, ())):
            self._forget(inner)
        for table in (self._stamps, self._folder_times, self._unwatched, self._known_beside(path)):
            table.pop(path, None)
        self._own_files.release(self._root + path)
        if (pin := self._pins.pop(path, None)) is not None:
            pin.file.close()

    # Capturing and copying files

    def _pin(self, path: str) -> None:
        self._keep_up()
        self._forget(path)
        try:
            descriptor = os.open(self._root + path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        except OSError as error:
            if not isinstance(error, _GONE) and os.path.isfile(self._root + path):
                raise
            if os.path.lexists(self._root + path) and not os.path.isfile(self._root + path):
                self._left_out.add(path)  # The path is a socket or a dangling symlink.
            return
        status = os.fstat(descriptor)
        if not S_ISREG(status.st_mode):
            os.close(descriptor)
            self._left_out.add(path)
            return
        file: BinaryIO = io.FileIO(descriptor)
        size_bytes = status.st_size
        if self._is_in_place(path) and status.st_mtime >= self._old_before_s:
            file = self._own_files.copy(self._root + path, file)
            size_bytes, _ = file.seek(0, os.SEEK_END), file.seek(0)
        elif status.st_size <= SMALL_BYTES_MAX:
            with file as opened:
                file = io.BytesIO(opened.read(status.st_size))
        self._known_beside(path)[path] = _stamp(status)
        self._pins[path] = _Pin(file, size_bytes, status.st_mtime)
        if status.st_mtime < self._old_before_s:
            self._copy(path)
        elif len(self._pins) > self._pins_max:
            self._copy(next(iter(self._pins)))

    def _drain(self) -> bool:
        """Copy all captured files to the sink. Return False if a file was truncated since it was captured."""
        return all([self._copy(path) for path in list(self._pins)])  # noqa: C419 - the list prevents short-circuiting

    def _copy(self, path: str) -> bool:
        pin, is_whole = self._pins.pop(path), True

        def chunks() -> Iterator[bytes]:
            nonlocal is_whole
            for offset in range(0, pin.size_bytes, CHUNK_BYTES):
                wanted = min(CHUNK_BYTES, pin.size_bytes - offset)
                data = b""
                while len(data) < wanted and (more := pin.file.read(wanted - len(data))):
                    data += more
                is_whole &= len(data) == wanted
                yield data.ljust(wanted, b"\0")
                self._keep_up()

        with pin.file:
            self._sink.add_file(path, pin.size_bytes, pin.changed_s, chunks())
        self._copied.add(path)
        # The file shrank during the copy, for example because its writer removed an incomplete last record. Mark the file to be
        # copied again.
        if not is_whole:
            self._changed[path] = None
        return is_whole


def _stamp(status: os.stat_result) -> int:
    return hash((status.st_ino, status.st_size, status.st_mtime_ns, status.st_ctime_ns))


def _parent(path: str) -> str:
    return path[: path.rfind("/", 0, len(path) - 1) + 1]
