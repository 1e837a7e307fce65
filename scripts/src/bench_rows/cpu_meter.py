"""The processor time of each process of a platform, including Ray's own and those that end during a measurement.

The kernel reaps the children of the fork server, so their time reaches no parent. A thread therefore reads the clock of each
process ten times a second. A process that ends loses at most its last tenth of a second.
"""

from __future__ import annotations

import sys
import threading
import time
from collections import defaultdict
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from typing import NamedTuple

import psutil

from aip.actors.records.processes import owned_processes, role
from aip.errors import AIPError

from .stage import Stage

CONTROL_NODE = "node-0"
READ_EVERY_S, NAME_EVERY_S, IDLE_S = 0.1, 4.0, 2.0
# A platform has finished the work that follows a load when it uses less than this share of a core for a second.
# The bound must lie well above the idle use of several nodes.
QUIET_CORES, QUIET_WITHIN_S = 0.5, 30


class Name(NamedTuple):
    """The name of a process. Ray's own processes have no node, and their role as their name."""

    node: str
    process: str
    role: str

    @property
    def is_single(self) -> bool:
        """Whether the process exists only once, on the control node, so that further nodes take no work from it."""
        if not self.node:
            return self.role == "control store"
        return self.node == CONTROL_NODE and self.role not in ("cell", "gateway")


class CpuMeter:
    def __init__(self, stage: Stage) -> None:
        self._stage = stage
        self._seen: set[int] = set()
        self._names: dict[int, Name] = {}
        self._cpu_s: dict[int, float] = {}
        self._idle_cores: dict[int, float] = {}

    def learn_idle_use(self) -> None:
        """Measure what each process uses while idle. Later measurements leave that out."""
        for _ in range(3):  # The least counts: a run may still be tidied away.
            before = self._read()
            time.sleep(IDLE_S)
            for pid, cpu_s in self._read().items():
                cores = (cpu_s - before.get(pid, 0.0)) / IDLE_S
                self._idle_cores[pid] = min(self._idle_cores.get(pid, 1.0), cores)

    @contextmanager
    def measuring(self) -> Iterator[dict[Name, float]]:
        """Yield a dictionary that gets the seconds of each process when the block has ended and the platform is quiet."""
        used_s: dict[Name, float] = defaultdict(float)
        before, began, has_ended = self._read(), time.monotonic(), threading.Event()

        def read() -> None:
            while not has_ended.wait(READ_EVERY_S):
                self._read()

        def name() -> None:  # A busy platform may answer late, so this has its own thread.
            while not has_ended.wait(NAME_EVERY_S):
                self._name()

        with ThreadPoolExecutor(2) as threads:
            watchers = threads.submit(read), threads.submit(name)
            try:
                yield used_s
                self._until_quiet()
            finally:
                has_ended.set()
        for watcher in watchers:
            watcher.result()
        self._name()
        took_s = time.monotonic() - began
        for pid, cpu_s in self._read().items():
            idle_s = self._idle_cores.get(pid, 0.0) * took_s
            used_s[self._names[pid]] += max(0.0, cpu_s - before.get(pid, 0.0) - idle_s)

    def _until_quiet(self) -> None:
        """Wait while agents are released and transcripts are filed."""
        for second in range(QUIET_WITHIN_S):
            before_s = sum(self._cpu_s.copy().values())
            time.sleep(1.0)
            if second >= 2 and sum(self._cpu_s.copy().values()) - before_s < QUIET_CORES:
                return

    def _name(self) -> None:
        with suppress(AIPError):
            for row in self._stage.platform.processes():
                self._names[row["pid"]] = Name(row["node"], row["process"], row["role"])

    def _read(self) -> dict[int, float]:
        # The search for the platform's processes is slow, so it runs only if the machine has a new one.
        if not (pids := set(psutil.pids())) <= self._seen:
            for process in owned_processes(self._stage.record):
                if process.pid not in self._names:
                    with suppress(psutil.Error):
                        title, _ = role(process.cmdline())
                        self._names.setdefault(process.pid, Name("", title, title))
        self._seen = pids
        for pid in pids & self._names.copy().keys():
            with suppress(psutil.Error, OSError):
                if sys.platform == "linux":  # As clock_getcpuclockid(3); psutil has hundredths of a second.
                    self._cpu_s[pid] = time.clock_gettime(~pid << 3 | 2)
                else:
                    self._cpu_s[pid] = sum(psutil.Process(pid).cpu_times()[:2])
        return self._cpu_s.copy()
