"""Keeps in memory what unfinished work has seen of attributes that cannot be recorded, for its replay in the same process.

Secrets, values beyond the limits of size, and data that lies beside a client are never written. A restart loses what is kept
here, and with it the changes that no checkpoint has.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field

from ..durable.state_marks import Memory
from .state_pictures import Trace
from .state_values import Snapshot

# The limits of one process. Beyond them, the work that was kept longest is forgotten.
WORKS_MAX = 10_000
SIZE_BYTES_MAX = 64 * 2**20


@dataclass(slots=True)
class _Kept:
    snapshots: dict[Hashable, Snapshot] = field(default_factory=dict)
    traces: dict[str, Trace] = field(default_factory=dict)
    size_bytes: int = 0


class _Table:
    def __init__(self) -> None:
        self.works: dict[tuple[bytes, str], _Kept] = {}
        self.size_bytes = 0

    def forget(self, key: tuple[bytes, str]) -> None:
        if (kept := self.works.pop(key, None)) is not None:
            self.size_bytes -= kept.size_bytes

    def make_room(self) -> None:
        while len(self.works) > WORKS_MAX or self.size_bytes > SIZE_BYTES_MAX:
            self.forget(next(iter(self.works)))


_TABLE = _Table()


class StateCache:
    """The part of the process's table that belongs to one piece of work, in one life of its agent or of its agent's class."""

    def __init__(self, memory: Memory, work: str) -> None:
        self._key = memory.id, work

    def snapshot(self, key: Hashable) -> Snapshot | None:
        kept = _TABLE.works.get(self._key)
        return kept.snapshots.get(key) if kept else None

    def keep(self, key: Hashable, snapshot: Snapshot) -> None:
        """Keep a snapshot, unless this key has one."""
        if len(snapshot.data) <= SIZE_BYTES_MAX and self.snapshot(key) is None:
            kept = _TABLE.works.setdefault(self._key, _Kept())
            kept.snapshots[key] = snapshot
            kept.size_bytes += len(snapshot.data)
            _TABLE.size_bytes += len(snapshot.data)
            _TABLE.make_room()

    def trace(self, name: str) -> Trace | None:
        kept = _TABLE.works.get(self._key)
        return kept.traces.get(name) if kept else None

    def growing_trace(self, name: str) -> Trace:
        """The trace to which the work's further changes of this attribute are added."""
        trace = _TABLE.works.setdefault(self._key, _Kept()).traces.setdefault(name, Trace())
        _TABLE.make_room()
        return trace

    def forget(self) -> None:
        _TABLE.forget(self._key)
