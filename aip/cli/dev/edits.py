"""Detects saved edits in a folder by polling its files ten times a second, which works on every OS and file system.

The watched files are those of the folder's code bundle. A file that an editor replaces by renaming counts as a normal edit.
Hidden files (except `.env`), caches, virtual environments, editors' scratch files, logs and databases are ignored.
"""

from __future__ import annotations

import contextlib
import os
import re
import time
from collections.abc import Callable
from pathlib import Path

from ...base.formats.env_file import nearest_files
from ...compute.bundle import files_of
from ...errors import UsageError

LOOK_EVERY_S = 0.1
# The folder must be unchanged for this long, since one save can touch several files or take several steps.
QUIET_S = 0.05
# The maximum wait for edits to settle, so that a constantly changing file cannot block other edits.
BURST_S_MAX = 2.0
PAUSE_TIMES = 5  # In a large folder, the pause between scans is this multiple of the last scan's CPU time.

# Matches the scratch files of Vim (4913 is its write test), Emacs, JetBrains, Kate, sed and other editors, and files that
# programs write while they run.
_NO_CODE = re.compile(
    r"#.*#|4913|sed\w{6}|.*(~|___jb_(tmp|old)___|\.tmp\.[\w.]+"
    r"|\.(sw[a-px]|kate-swp|crswap|tmp|bak|orig|log|out|(db|sqlite3?)(-wal|-shm|-journal)?))"
)

Stamps = dict[str, tuple[int, int, int, int]]


class Edits:
    def __init__(self, folder: Path, sleep: Callable[[float], None] = time.sleep) -> None:
        self._folder = folder
        self._sleep = sleep
        self._pause_s = LOOK_EVERY_S
        self._output = _output_files()
        self._known = self._look()

    def poll(self) -> list[str]:
        """Sleep, then return the files that were changed, added or removed since the last call, once edits have settled."""
        self._sleep(self._pause_s)
        seen = self._look()
        if seen == self._known:
            return []
        for _ in range(round(BURST_S_MAX / QUIET_S)):
            self._sleep(QUIET_S)
            before, seen = seen, self._look()
            if seen == before:
                break
        previous, self._known = self._known, seen
        return sorted(name for name in previous.keys() | seen.keys() if previous.get(name) != seen.get(name))

    def _look(self) -> Stamps:
        began_s, stamps = time.thread_time(), {}
        try:
            root = self._folder.resolve()
            for file in [*files_of(root), *(Path(os.path.relpath(env, root)) for env in nearest_files(root))]:
                if not _NO_CODE.fullmatch(file.name):
                    stat = (self._folder / file).stat()
                    if (stat.st_dev, stat.st_ino) not in self._output:
                        stamps[str(file)] = (stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)
        except (OSError, UsageError):
            # A file just disappeared, or the folder is too large or unreadable. Return a placeholder that counts as an edit, so
            # that the resulting reload reports any lasting error.
            stamps = {".": (0, 0, 0, 0)}
        self._pause_s = max(LOOK_EVERY_S, PAUSE_TIMES * (time.thread_time() - began_s))
        return stamps


def _output_files() -> set[tuple[int, int]]:
    """Return the device and inode of stdout and stderr, so that output redirected into the folder is not an edit."""
    files = set()
    for stream in (1, 2):
        with contextlib.suppress(OSError):
            stat = os.fstat(stream)
            files.add((stat.st_dev, stat.st_ino))
    return files
