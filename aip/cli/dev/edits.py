"""Saved edits in a folder, found by looking at its files ten times a second, which works on every system and file system.

The files are those of the folder's bundle. So a file that an editor replaces by a rename is an edit like any other, and hidden
files but `.env`, caches and virtual environments are none. Neither are the scratch files of editors, nor logs and databases.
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
QUIET_S = 0.05  # Between the files of one save, and between the steps of saving one.
BURST_S_MAX = 2.0  # A file that never stops changing delays the others no longer.
PAUSE_TIMES = 5  # After a look at a large folder, the next one waits this many times as long as it took.

# Of Vim (4913 is its test of a folder), Emacs, JetBrains, Kate, sed and others; and files that programs write as they run.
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
        """Pause, and return the files that were written, added or removed since the last call, once the folder is quiet."""
        self._sleep(self._pause_s)
        seen = self._look()
        if seen == self._known:
            return []
        for _ in range(round(BURST_S_MAX / QUIET_S)):
            self._sleep(QUIET_S)
            before, seen = seen, self._look()
            if seen == before:
                break
        known, self._known = self._known, seen
        return sorted(name for name in known.keys() | seen.keys() if known.get(name) != seen.get(name))

    def _look(self) -> Stamps:
        began_s, found = time.thread_time(), {}
        try:
            root = self._folder.resolve()
            for file in [*files_of(root), *(Path(os.path.relpath(one, root)) for one in nearest_files(root))]:
                if not _NO_CODE.fullmatch(file.name):
                    stat = (self._folder / file).stat()
                    if (stat.st_dev, stat.st_ino) not in self._output:
                        found[str(file)] = (stat.st_ino, stat.st_size, stat.st_mtime_ns, stat.st_ctime_ns)
        except (OSError, UsageError):
            # A file has just gone, or the folder is too large or unreadable. If that lasts, the next version reports it.
            found = {".": (0, 0, 0, 0)}
        self._pause_s = max(LOOK_EVERY_S, PAUSE_TIMES * (time.thread_time() - began_s))
        return found


def _output_files() -> set[tuple[int, int]]:
    """The files to which this process prints: in the folder, each line would be an edit."""
    found = set()
    for stream in (1, 2):
        with contextlib.suppress(OSError):
            stat = os.fstat(stream)
            found.add((stat.st_dev, stat.st_ino))
    return found
