"""Reads what a platform uses: disk, memory, open files and processor time."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections import Counter
from collections.abc import Callable
from pathlib import Path

import psutil

from aip.actors.records.health import read_all
from aip.actors.records.platform import read_record
from aip.actors.records.processes import process_costs
from aip.storage.settings import Home

from .verdict import ProcessUse, Sample

SAMPLE_EVERY_S = 10.0
# The kernel adds the time of a forked process to no parent, so it is read while the process lives.
CPU_EVERY_S = 0.1


def named_processes(home: Home) -> dict[int, str]:
    """The living actors of AIP by pid, from their health pages."""
    pages = read_all(home.platform / "health")
    return {page.pid: page.name for page in pages if psutil.pid_exists(page.pid)}


class Meter(threading.Thread):
    """Takes samples until it is stopped. `operations` counts the work that is done, and the part of it that is kept."""

    def __init__(
        self, home: Home, operations: Callable[[], tuple[int, int]], on_sample: Callable[[Sample], None]
    ) -> None:
        super().__init__(daemon=True)
        self._home = home
        self._operations = operations
        self._on_sample = on_sample
        self._stopped = threading.Event()
        self._pids: set[int] = set()  # Of the machine, at the last look.
        self._living: dict[int, psutil.Process] = {}
        self._cpu_s: dict[int, float] = {}  # Of the living.
        self._ended_cpu_s = 0.0
        self.began_s = time.monotonic()
        self.samples: list[Sample] = []

    def stop(self) -> None:
        self._stopped.set()
        self.join()

    def run(self) -> None:
        due_s = self.began_s
        while not self._stopped.wait(CPU_EVERY_S):
            self._read_cpu()
            if time.monotonic() >= due_s:
                due_s += SAMPLE_EVERY_S
                self.samples.append(self._sample())
                self._on_sample(self.samples[-1])

    def _read_cpu(self) -> None:
        before, self._pids = self._pids, set(psutil.pids())
        for pid in sorted(self._pids - before):
            with contextlib.suppress(psutil.Error):
                if (process := psutil.Process(pid)).ppid() in self._living:
                    self._living.setdefault(pid, process)
        for pid, process in list(self._living.items()):
            try:
                self._cpu_s[pid] = sum(process.cpu_times()[:2])
            except psutil.Error:
                del self._living[pid]
                self._ended_cpu_s += self._cpu_s.pop(pid, 0.0)

    def _sample(self) -> Sample:
        names, uses = named_processes(self._home), {}
        for cost in process_costs(self._home):
            with contextlib.suppress(psutil.Error):
                process = self._living.setdefault(cost.pid, psutil.Process(cost.pid))
                memory = process.memory_info()
                uses[cost.pid] = ProcessUse(
                    names.get(cost.pid, cost.role),
                    cost.pss_bytes or cost.rss_bytes,
                    memory.rss - getattr(memory, "shared", 0),
                    process.num_fds(),
                    cost.cpu_s,
                )
        sizes, files = Counter[str](), Counter[str]()
        add_files(self._home.root, "", sizes, files)
        if (record := read_record(self._home)) is not None:
            add_files(Path(record.temp_dir), "temporary/", sizes, files)
        self._read_cpu()
        cpu_s = self._ended_cpu_s + sum(self._cpu_s.values())
        done, kept = self._operations()
        return Sample(time.monotonic() - self.began_s, done, cpu_s, uses, sizes, files, kept)


def add_files(root: Path, prefix: str, sizes: Counter[str], files: Counter[str]) -> None:
    """Count by the folders of `root`, and by those of `state`. Files that go meanwhile do not count."""
    for folder, folders, names in os.walk(root):
        parts = Path(folder).relative_to(root).parts
        part = prefix + "/".join(parts[: 2 if parts[:1] == ("state",) else 1] or ".")
        files[part] += len(folders) + len(names)
        for name in names:
            with contextlib.suppress(FileNotFoundError):
                sizes[part] += os.lstat(f"{folder}/{name}").st_size
