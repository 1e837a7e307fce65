"""Health pages: small memory-mapped files that expose each platform process's state to other processes on its node.

A process updates its page twice a second, and a busy cell ten times. The page holds a heartbeat (CLOCK_MONOTONIC, the same for
all processes of a node), counters such as the number of agents, and the name of any agent that blocks the event loop. A reader
maps the page and copies 64 bytes, which takes microseconds even if the process hangs. A sequence counter, odd during a write,
keeps readers from seeing a half-written page.

The page also identifies its owner, even before the first heartbeat. `frozen.py` reads the owner and heartbeat as a `Pulse`.
"""

from __future__ import annotations

import mmap
import os
import struct
import sys
import threading
import time
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from pathlib import Path
from typing import TypeVar

from aip.base.system import allocate, birth_of
from aip.base.system.listing import LITTER, files_in

# After the sequence counter: beat_ns, pid, generation, agents, turns, waiting, calls
_COUNTS = struct.Struct("<QQQQQQQ")
_BEAT, _OWNER, _BIRTH, _THREAD, _DEBUGGER = 1, 8, 9, 10, 11  # Indexes of 64-bit words in the page.
_TEXT_AT = 128
_TEXT_BYTES = 1024
_RUN_BYTES = 128
_RUN = slice(_TEXT_AT + _TEXT_BYTES, _TEXT_AT + _TEXT_BYTES + _RUN_BYTES)
STALE_AFTER_S = 2.0  # Four missed heartbeats.
READ_TRIES = 100
BEAT_S = 0.5  # The heartbeat interval. Polls of files use it too, so that an idle process wakes only for its heartbeat.

T = TypeVar("T")


@dataclass(frozen=True, slots=True)
class Health:
    name: str
    beat_age_s: float
    pid: int
    generation: int
    agents: int
    turns: int
    waiting: int
    calls: int
    blocked_by: str
    working_on: str = ""  # The run whose step the process is executing, or was executing when it died.

    @property
    def ok(self) -> bool:
        return self.beat_age_s < STALE_AFTER_S


@dataclass(frozen=True, slots=True)
class Pulse:
    """A process's identity and last heartbeat. Unlike `Health`, this is readable even if the process stopped mid-write."""

    name: str
    pid: int
    birth: int
    thread: int  # The native id of the event loop's thread; 0 before the first heartbeat.
    beat_ns: int
    blocked_by: str = field(default="", compare=False)
    working_on: str = field(default="", compare=False)
    has_debugger: bool = field(default=False, compare=False)  # Whether one runs inside the interpreter.

    @property
    def is_starting(self) -> bool:
        return not self.thread

    def silent_s(self) -> float:
        """Return the seconds since the last heartbeat, or 0 before the first."""
        return 0.0 if self.is_starting else (time.monotonic_ns() - self.beat_ns) / 1e9


class WorkingOn:
    """A context manager that records the current run on a health page for the duration of the block."""

    def __init__(self, page: mmap.mmap, run: str) -> None:
        self._page, self._run = page, run.encode()[:_RUN_BYTES].ljust(_RUN_BYTES, b"\0")

    def __enter__(self) -> None:
        self._page[_RUN] = self._run

    def __exit__(self, *_: object) -> None:
        self._page[_RUN.start] = 0


class HealthPage:
    def __init__(self, folder: Path, name: str, *, create: bool = True) -> None:
        """Map the page. Without `create`, raise `FileNotFoundError` if its process has exited or could not allocate it."""
        if create:
            folder.mkdir(mode=0o700, parents=True, exist_ok=True)
        self.name = name
        self.path = folder / name
        fd = os.open(self.path, os.O_RDWR | (os.O_CREAT if create else 0), 0o600)
        try:
            if create:
                allocate(fd, mmap.PAGESIZE)
            elif os.fstat(fd).st_size != mmap.PAGESIZE:
                raise FileNotFoundError(f"{self.path} has no page yet, or is not a health file")
            self._page = mmap.mmap(fd, mmap.PAGESIZE)
        finally:
            os.close(fd)
        # This view writes each 64-bit word atomically. `struct.pack_into` would zero it first, and readers could see that.
        self._words = memoryview(self._page).cast("Q")
        self._sequence = self._words[0] & ~1

    def claim(self) -> None:
        """Record this process as the page's owner. It counts as starting until its first `write`."""
        words = self._words
        words[_OWNER] = words[_THREAD] = 0
        words[_BIRTH] = birth_of(os.getpid()) or 0
        words[_OWNER] = os.getpid()

    def write(self, generation: int, agents: int, turns: int, waiting: int, calls: int) -> None:
        self._sequence += 2
        pid, now_ns = os.getpid(), time.monotonic_ns()
        self._words[0] = self._sequence - 1
        _COUNTS.pack_into(self._page, 8, now_ns, pid, generation, agents, turns, waiting, calls)
        self._words[0] = self._sequence
        self._words[_THREAD] = threading.get_native_id()
        # The debuggers of VS Code and PyCharm, which are built on pydevd, suspend all threads at a breakpoint.
        self._words[_DEBUGGER] = "pydevd" in sys.modules or bool(
            sys.monitoring.get_tool(sys.monitoring.DEBUGGER_ID)
        )

    def touch(self) -> None:
        """Renew the heartbeat of a loop that is busy but not blocked. The watchdog's thread calls this."""
        self._words[_BEAT] = time.monotonic_ns()

    def blocked(self, text: str) -> None:
        """Record the agent that blocks the loop, or "" once the loop is free again. The watchdog's thread calls this."""
        data = text.encode()[: _TEXT_BYTES - 1]
        self._page[_TEXT_AT : _TEXT_AT + _TEXT_BYTES] = data.ljust(_TEXT_BYTES, b"\0")

    def working_on(self, run: str) -> WorkingOn:
        return WorkingOn(self._page, run)

    def read(self) -> Health | None:
        """Return a consistent copy of the page, or None if it was never written or a write never finished."""
        for _ in range(READ_TRIES):
            sequence = self._words[0]
            if sequence == 0:
                return None
            beat_ns, pid, generation, agents, turns, waiting, calls = _COUNTS.unpack_from(self._page, 8)
            if sequence % 2 == 0 and sequence == self._words[0]:
                age_s = (time.monotonic_ns() - beat_ns) / 1e9
                return Health(
                    self.name, age_s, pid, generation, agents, turns, waiting, calls, *self._texts()
                )
        return None  # Its writer died in the middle of a write.

    def pulse(self) -> Pulse | None:
        """Return the page's owner and last heartbeat, or None if it has no owner."""
        words = self._words
        if not (pid := words[_OWNER]):
            return None
        return Pulse(
            self.name,
            pid,
            words[_BIRTH],
            words[_THREAD],
            words[_BEAT],
            *self._texts(),
            bool(words[_DEBUGGER]),
        )

    def _texts(self) -> tuple[str, str]:
        """Return the agent that blocks the loop, and the run whose step the process is executing."""
        blocked_by = self._page[_TEXT_AT : _TEXT_AT + _TEXT_BYTES].rstrip(b"\0")
        return blocked_by.decode(errors="replace"), self._page[_RUN].partition(b"\0")[0].decode(
            errors="replace"
        )

    def close(self) -> None:
        self._words.release()
        self._page.close()


class MappedPages:
    """Keeps a node's health pages mapped for a periodic reader, since mapping a page costs far more than reading it."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self._pages: dict[
            tuple[str, int], HealthPage
        ] = {}  # By name and inode, as a restart may replace a file.

    def read(self, part: Callable[[HealthPage], T | None]) -> list[T]:
        """Return a part of each page that has it, sorted by name."""
        known, self._pages = self._pages, {}
        with suppress(FileNotFoundError):
            files = [
                file
                for file in os.scandir(self._folder)
                if file.is_file() and not LITTER.fullmatch(file.name)
            ]
            for key in sorted((file.name, file.inode()) for file in files):
                with suppress(FileNotFoundError):
                    self._pages[key] = known.get(key) or HealthPage(self._folder, key[0], create=False)
        return [value for page in self._pages.values() if (value := part(page)) is not None]


def read_all(folder: Path) -> list[Health]:
    """Read all of the node's health pages, sorted by name."""
    return _read(folder, None, HealthPage.read)


def read_page(folder: Path, name: str) -> Health | None:
    return next(iter(_read(folder, [name], HealthPage.read)), None)


def read_pulses(folder: Path, names: Iterable[str] | None = None) -> list[Pulse]:
    """Read the pulses of the named processes, by default of all processes on the node."""
    return _read(folder, names, HealthPage.pulse)


def _read(folder: Path, names: Iterable[str] | None, part: Callable[[HealthPage], T | None]) -> list[T]:
    if names is None:
        names = [path.name for path in files_in(folder)]
    values = []
    for name in names:
        with suppress(FileNotFoundError), closing(HealthPage(folder, name, create=False)) as page:
            if (value := part(page)) is not None:
                values.append(value)
    return values
