"""Judges whether a platform has stopped growing: no figure of the last quarter is over 10 % above that of the second.

A total hides a small leak behind a large constant, so each folder and each long-lived process is judged too. A journal grows
until its next snapshot, so bytes and files on disk count by their peak in a quarter; other levels count by their median. The
audit log is never deleted, so its figure is the growth for each operation. Messages and the effects of events are kept for longer
than the test lasts, so the broker and the shard may grow by `KEPT_BYTES` for each. So are Ray's logs of the latest
`ENDED_KEPT_MAX` processes that have ended.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise
from statistics import median

from aip.actors.nodes.agent import ENDED_KEPT_MAX

GROWTH_MAX = 0.10
MIB = 2**20
AUDIT = "audit"
# A single folder or process may grow by so much, whatever its size: a small journal has no snapshot within an hour.
FOLDER_SLACK_MIB = 1.0
FILES_SLACK = 10
OPEN_FILES_SLACK = 3
PEAK_SHARE = 0.9  # Of the samples of a quarter are at or below its peak.
KEPT_BYTES = {
    "disk of state/broker": 1_024,
    "disk of state/checkpoint-0": 1_024,
    "memory of broker": 3_072,
    "memory of checkpoint-0": 3_072,
}
RAY_LOGS, LOGS_OF_A_PROCESS = "files in temporary/r", 5
SAMPLES_MIN = 2  # In a quarter.


@dataclass(frozen=True, slots=True)
class ProcessUse:
    name: str
    pss_bytes: int  # With its share of shared pages, for the total.
    anonymous_bytes: int  # Resident and in no file. Unlike the share, it does not depend on other processes.
    open_files: int
    cpu_s: float


@dataclass(frozen=True, slots=True)
class Sample:
    at_s: float
    operations: int
    cpu_s: float  # Since the start, with ended processes.
    processes: Mapping[int, ProcessUse]  # By pid.
    disk_bytes: Mapping[str, int]  # By folder.
    files: Mapping[str, int]
    kept: int = 0  # Messages and events so far, which no setting of retention removes.

    @property
    def disk_mib(self) -> float:
        return sum(size for part, size in self.disk_bytes.items() if part != AUDIT) / MIB

    @property
    def memory_mib(self) -> float:
        return sum(one.pss_bytes for one in self.processes.values()) / MIB

    @property
    def open_files(self) -> int:
        return sum(one.open_files for one in self.processes.values())


@dataclass(frozen=True, slots=True)
class Figure:
    name: str
    unit: str
    second: float
    last: float
    slack: float = 0.0
    kept: float = 0.0  # The part of the growth that is there by promise.

    @property
    def is_level(self) -> bool:
        return self.last - self.kept - self.second <= max(GROWTH_MAX * self.second, self.slack)


def _peak(values: list[float]) -> float:
    """The highest value but a few. A compaction has the old files beside the new for a moment, which a sample may hit."""
    return sorted(values)[int(len(values) * PEAK_SHARE)]


def _ended(samples: Sequence[Sample], until: Sample) -> int:
    """The number of processes that have ended by then."""
    seen = {pid for one in samples if one.at_s <= until.at_s for pid in one.processes}
    return len(seen - until.processes.keys())


class Quarters:
    """The samples of the second and the last quarter. Raises `ValueError` if there are too few."""

    def __init__(self, samples: Sequence[Sample], duration_s: float) -> None:
        self._second, self._last = (
            [one for one in samples if number / 4 <= one.at_s / duration_s <= (number + 1) / 4]
            for number in (1, 3)
        )
        for quarter in (self._second, self._last):
            if len(quarter) < SAMPLES_MIN or quarter[-1].operations == quarter[0].operations:
                raise ValueError("a quarter has too few samples, or no operations")
        then, now = (min(_ended(samples, one[-1]), ENDED_KEPT_MAX) for one in (self._second, self._last))
        self._kept_logs = (now - then) * LOGS_OF_A_PROCESS

    def totals(self) -> list[Figure]:
        return [
            self._level("disk, without the audit log", "MiB", lambda one: one.disk_mib, of=_peak),
            self._level("memory", "MiB", lambda one: one.memory_mib),
            self._level("open files", "", lambda one: one.open_files),
            self._rate("processor time for each operation", "ms", lambda one: one.cpu_s * 1_000),
            Figure("audit log for each operation", "B", *map(_audit_rate, (self._second, self._last))),
        ]

    def folders(self) -> Iterator[Figure]:
        for part in sorted({part for one in self._last for part in one.files} - {AUDIT}):
            yield from self._folder(part)

    def _folder(self, part: str) -> Iterator[Figure]:
        yield self._level(
            f"disk of {part}", "MiB", lambda one: one.disk_bytes.get(part, 0) / MIB, FOLDER_SLACK_MIB, _peak
        )
        yield self._level(f"files in {part}", "", lambda one: one.files.get(part, 0), FILES_SLACK, _peak)

    def processes(self) -> Iterator[Figure]:
        """The figures of the processes that have lived through both quarters."""
        lasting = set.intersection(*(set(one.processes) for one in (*self._second, *self._last)))
        for pid in sorted(lasting, key=lambda pid: self._last[0].processes[pid].name):
            yield from self._process(pid)

    def _process(self, pid: int) -> Iterator[Figure]:
        name = self._last[0].processes[pid].name
        yield self._level(f"memory of {name}", "MiB", lambda one: one.processes[pid].anonymous_bytes / MIB)
        yield self._level(
            f"open files of {name}", "", lambda one: one.processes[pid].open_files, OPEN_FILES_SLACK
        )

    def ended(self, is_short_lived: Callable[[str], bool], killed: Collection[int]) -> list[str]:
        """The processes that should have lived through both quarters and have not. Their leaks would not show."""
        first, then, last = self._second[0].processes, self._second[1].processes, self._last[-1].processes
        gone = (then[pid].name for pid in first.keys() & then.keys() - last.keys() if pid not in killed)
        return sorted(name for name in gone if not is_short_lived(name))

    def _level(
        self,
        name: str,
        unit: str,
        read: Callable[[Sample], float],
        slack: float = 0.0,
        of: Callable[[list[float]], float] = median,
    ) -> Figure:
        second, last = (of([read(one) for one in quarter]) for quarter in (self._second, self._last))
        kept_mib = (self._last[-1].kept - self._second[-1].kept) * KEPT_BYTES.get(name, 0) / MIB
        return Figure(name, unit, second, last, slack, self._kept_logs if name == RAY_LOGS else kept_mib)

    def _rate(self, name: str, unit: str, read: Callable[[Sample], float]) -> Figure:
        second, last = (
            (read(quarter[-1]) - read(quarter[0])) / (quarter[-1].operations - quarter[0].operations)
            for quarter in (self._second, self._last)
        )
        return Figure(name, unit, second, last)


def _audit_rate(quarter: Sequence[Sample]) -> float:
    """The median from one sample to the next, since the log swells and then shrinks while a segment is compressed."""
    return median(
        (now.disk_bytes.get(AUDIT, 0) - then.disk_bytes.get(AUDIT, 0)) / (now.operations - then.operations)
        for then, now in pairwise(quarter)
        if now.operations > then.operations
    )
