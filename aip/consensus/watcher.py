"""Detects file changes in the data directory with inotify(7). This is the replicator's `Source`.

The kernel queues an event before the writer's system call returns. So the queue shows all earlier changes by any process, and
writers need not report their changes. If the queue overflows, all folders are scanned.

The number of watches per user is limited (`fs.inotify.max_user_watches`). So the folder of a run, a memory or a code bundle
loses its watch after `REST_AFTER_S` without a change. A journal updates such a folder's timestamp before writing there again
(`aip/runtime/journal/replicated.py`). The watch on the parent folder reports the new timestamp. Idle folders are also scanned
round-robin.

The replicator normally reads only the new bytes of an append-only file. So `cut_file` updates a file's timestamp when it
truncates the file. The new timestamp makes the replicator compare the whole file.
"""

from __future__ import annotations

import errno
import math
import os
import time
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import lru_cache, partial
from pathlib import Path
from stat import S_ISREG

from inotify_simple import INotify, flags

from ..errors import Unavailable
from ..storage import stores
from ..storage.settings import GROUP_RECORD
from .file_treatment import Treatment, resting_folder, stamp_of, treatment_of
from .replicator import Changed, OpenFile

# A folder is no longer watched after this idle time. An active journal touches its folder far more often (`TOUCH_EVERY_S`).
REST_AFTER_S = 120.0
SCANS_PER_S = 20  # The number of idle, unwatched folders scanned per second.
# A program that removes the whole data directory lists it first, which AIP seldom does. For `WARY_S` after any listing, removals
# wait this long for further ones. So the end of the directory is noticed before any part of it has become visible in a database.
WARY_PAUSE_S, WARY_S = 3.0, 10.0
TREATMENTS_MAX = 1_024  # The number of paths whose treatment is remembered.
_EVENTS = flags.MODIFY | flags.ATTRIB | flags.CREATE | flags.DELETE | flags.MOVED_FROM | flags.MOVED_TO
_INTENTS, _STEPS = f"{stores.CHECKPOINTS.path}/", f"{stores.STEPS.path}/"
_GONE = (FileNotFoundError, NotADirectoryError)


class HomeWatcher:
    """Watches a data directory for changes. Paths are relative to it; folder paths end with a slash, and the root is "".

    The files `marks` exist as long as the data directory is whole. `with_keys` is passed to `treatment_of`.
    """

    def __init__(
        self,
        root: Path,
        clock: Callable[[], float] = time.time,
        *,
        marks: Collection[str] = (GROUP_RECORD,),
        with_keys: bool = False,
    ) -> None:
        self._root = f"{root}/"
        self._marks = marks
        self._treatment = lru_cache(TREATMENTS_MAX)(partial(_treatment, with_keys=with_keys))
        self._clock = clock
        self._inotify = _inotify()
        self._folders: dict[int, str] = {}  # The folder of each watch descriptor.
        self._watches: dict[str, int] = {}
        # The paths seen in each folder.
        self._contents: defaultdict[str, set[str]] = defaultdict(set)
        self._changes: dict[str, Changed] = {}
        self._are_appends = True  # Whether all pending changes are appends to logs.
        self._steps = ""  # The newest segment of the journal of steps.
        # The time of the last change in each watched folder that can become idle.
        self._active: dict[str, float] = {}
        self._resting: OrderedDict[str, None] = OrderedDict()
        self._tidied_at = clock()
        self._listed_at = -math.inf  # When the data directory was last listed.

    @property
    def watches(self) -> int:
        return len(self._watches)

    def removal_pause_s(self) -> float:
        """Return how long a round that has removed files should wait for further removals."""
        return WARY_PAUSE_S if self._clock() - self._listed_at < WARY_S else 0.0

    def close(self) -> None:
        self._inotify.close()

    def begin(self, known: Collection[str]) -> None:
        for path in known:
            while path and path not in self._contents[folder := _parent(path)]:
                self._contents[folder].add(path)
                path = folder
        self._scan("")
        self._inotify.add_watch(self._root, _EVENTS | flags.ACCESS)

    def changes(self, *, settling: bool = False) -> Mapping[str, Changed]:
        now = self._clock()
        self._read_events(now)
        if settling:
            self._check_root()
        if settling and self._are_appends:
            return {}
        if not settling and abs(now - self._tidied_at) >= 1.0:
            self._tidy(now)
        changes, self._changes, self._are_appends = self._changes, {}, True
        # The files grow while the replicator reads them. Reading the steps last gives every intent the steps before it (W5).
        if self._steps and any(path.startswith(_INTENTS) for path in changes):
            changes[self._steps] = changes.pop(self._steps, Changed.GROWN)
        return changes

    @contextmanager
    def open(self, path: str) -> Iterator[OpenFile | None]:
        try:
            descriptor = os.open(self._root + path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
        except _GONE:
            self._check_root()
            descriptor = -1
        try:
            if descriptor < 0 or not S_ISREG((status := os.fstat(descriptor)).st_mode):
                self._contents.get(_parent(path), set()).discard(path)
                yield None
            elif self._treatment(path) is Treatment.PRIVATE:
                yield OpenFile(0, 0, lambda size_bytes, offset: b"")
            else:
                yield OpenFile(status.st_size, stamp_of(status), partial(os.pread, descriptor))
        finally:
            if descriptor >= 0:
                os.close(descriptor)

    def _check_root(self) -> None:
        """Raise if the whole data directory is gone. Reporting its files as deleted would delete their replicas too."""
        if not all(os.path.exists(self._root + mark) for mark in self._marks):
            raise Unavailable(
                f"the data directory {self._root} was moved or removed, or another program is deleting its files",
                hint="restore it from the replicas with `aip up --restore`"
                if GROUP_RECORD in self._marks
                else "the database has lost nothing; keep cleaners of old files away from this folder",
            ) from None

    def _read_events(self, now: float) -> None:
        for watch, mask, _, name in dict.fromkeys(self._inotify.read(timeout=0)):
            if mask & flags.Q_OVERFLOW:
                self._scan("")
            folder = self._folders.get(watch)
            if mask & flags.ACCESS and not name:
                self._listed_at = now
            if folder is None or not name or mask & flags.ACCESS:
                continue
            path = folder + name + "/" * bool(mask & flags.ISDIR)
            treatment = self._treatment(path)
            if treatment is Treatment.LOCAL:
                continue
            self._contents[folder].add(path)
            if resting := resting_folder(path):
                self._active[resting] = now
            if mask & flags.ISDIR:
                if not (mask & flags.ATTRIB and path in self._watches):
                    self._scan(path)
            elif mask == flags.MODIFY and treatment in (Treatment.LOG, Treatment.GROWS):
                self._note(path, Changed.GROWN, is_append=treatment is Treatment.LOG)
            else:
                self._note(path, Changed.ANYHOW)

    def _note(self, path: str, changed: Changed, *, is_append: bool = False) -> None:
        # If a change of a different kind is pending, assume that the file may have changed in any way.
        self._changes[path] = changed if self._changes.get(path, changed) is changed else Changed.ANYHOW
        self._are_appends &= is_append
        if path.startswith(_STEPS) and self._treatment(path) is Treatment.LOG:
            self._steps = max(self._steps, path)

    def _scan(self, folder: str) -> None:
        """Watch a folder recursively, and mark every file that is or was in it as possibly changed."""
        try:
            self._watch(folder)  # Watch before listing, so that a file created meanwhile is not missed.
            with os.scandir(self._root + folder) as entries:
                listed = [folder + entry.name + "/" * _is_folder(folder, entry) for entry in entries]
            changed_at = os.stat(self._root + folder).st_mtime
        except _GONE:
            self._forget(folder)
            return
        self._contents[folder].update(path for path in listed if self._treatment(path) is not Treatment.LOCAL)
        for path in sorted(self._contents[folder]):
            if path.endswith("/"):
                self._scan(path)
            else:
                self._note(path, Changed.PERHAPS)
        if folder and folder == resting_folder(folder):
            self._resting.pop(folder, None)
            self._active[folder] = max(self._active.get(folder, 0.0), changed_at)
            if self._clock() - self._active[folder] > REST_AFTER_S:
                self._rest(folder)

    def _forget(self, folder: str) -> None:
        """Stop tracking a deleted folder, and mark its files as changed."""
        self._unwatch(folder)
        self._active.pop(folder, None)
        self._resting.pop(folder, None)
        self._contents.get(_parent(folder), set()).discard(folder)
        for path in self._contents.pop(folder, ()):
            if path.endswith("/"):
                self._forget(path)
            else:
                self._note(path, Changed.ANYHOW)

    def _tidy(self, now: float) -> None:
        self._tidied_at = now
        for _ in range(min(SCANS_PER_S, len(self._resting))):
            self._scan(self._resting.popitem(last=False)[0])
        for folder in [folder for folder, at in self._active.items() if now - at > REST_AFTER_S]:
            self._rest(folder)

    def _rest(self, folder: str) -> None:
        del self._active[folder]
        self._resting[folder] = None
        inside = [folder]
        while inside:
            self._unwatch(current := inside.pop())
            inside += [path for path in self._contents.get(current, ()) if path.endswith("/")]

    def _watch(self, folder: str) -> None:
        try:
            watch = self._inotify.add_watch(self._root + folder, _EVENTS | flags.ONLYDIR | flags.MASK_ADD)
        except OSError as error:
            if error.errno != errno.ENOSPC:
                raise
            raise Unavailable(
                f"this user has reached the kernel's limit of inotify watches; this data directory uses {self.watches} watches",
                hint="raise the limit: sysctl fs.inotify.max_user_watches=524288",
            ) from None
        if self._watches.get(folder) != watch:
            self._unwatch(folder)  # Drop the watch of an earlier folder with this name.
            if watch in self._folders:  # The folder was renamed.
                del self._watches[self._folders[watch]]
            self._folders[watch], self._watches[folder] = folder, watch

    def _unwatch(self, folder: str) -> None:
        if (watch := self._watches.pop(folder, None)) is not None:
            del self._folders[watch]
            with suppress(OSError):  # The kernel removes a watch when its folder is deleted.
                self._inotify.rm_watch(watch)


def _inotify() -> INotify:
    try:
        return INotify()
    except OSError as error:
        if error.errno != errno.EMFILE:
            raise
        raise Unavailable(
            "this user has reached the limit of inotify instances, or this process has too many open files",
            hint="raise the limit: sysctl fs.inotify.max_user_instances=1024, or `ulimit -n`",
        ) from None


def _treatment(path: str, with_keys: bool) -> Treatment:
    try:
        path.encode()
    except UnicodeEncodeError:
        return Treatment.LOCAL  # AIP never writes a name that is invalid UTF-8.
    return treatment_of(path, with_keys=with_keys)


def _is_folder(parent: str, entry: os.DirEntry[str]) -> bool:
    """Return whether an entry is a folder.

    Symlinks are followed only at the top level, where they put part of the data on another disk. Deeper links could form a
    loop.
    """
    return entry.is_dir(follow_symlinks=not parent)


def _parent(path: str) -> str:
    return path[: path.rfind("/", 0, len(path) - 1) + 1]
