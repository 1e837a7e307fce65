"""Caches attribute values that cannot be journaled, so that a replay in the same process can still read them.

Secrets, oversized values, and values that contain a client object are never written to the journal. A restart loses this cache.
Changes to those attributes are then lost too, unless a checkpoint includes them.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass, field

from ..durable.state_marks import Memory
from .state_diffs import Trace
from .state_values import Snapshot

# The cache limits per process. Beyond them, the oldest work is evicted.
WORKS_MAX = 10_000
SIZE_BYTES_MAX = 64 * 2**20


@dataclass(slots=True)
class _WorkEntry:
    snapshots: dict[Hashable, Snapshot] = field(default_factory=dict)
    traces: dict[str, Trace] = field(default_factory=dict)
    size_bytes: int = 0


class _Table:
    def __init__(self) -> None:
        self.works: dict[tuple[bytes, str], _WorkEntry] = {}
        self.size_bytes = 0

    def forget(self, key: tuple[bytes, str]) -> None:
        if (entry := self.works.pop(key, None)) is not None:
            self.size_bytes -= entry.size_bytes

    def make_room(self) -> None:
        while len(self.works) > WORKS_MAX or self.size_bytes > SIZE_BYTES_MAX:
            self.forget(next(iter(self.works)))


_TABLE = _Table()


class StateCache:
    """The cache entry of one piece of work, valid for the lifetime of one agent instance or agent class."""

    def __init__(self, memory: Memory, work: str) -> None:
        self._key = memory.id, work

    def snapshot(self, key: Hashable) -> Snapshot | None:
        entry = _TABLE.works.get(self._key)
        return entry.snapshots.get(key) if entry else None

    def keep(self, key: Hashable, snapshot: Snapshot) -> None:
        """Cache a snapshot, unless this key already has one."""
        if len(snapshot.data) <= SIZE_BYTES_MAX and self.snapshot(key) is None:
            entry = _TABLE.works.setdefault(self._key, _WorkEntry())
            entry.snapshots[key] = snapshot
            entry.size_bytes += len(snapshot.data)
            _TABLE.size_bytes += len(snapshot.data)
            _TABLE.make_room()

    def trace(self, name: str) -> Trace | None:
        entry = _TABLE.works.get(self._key)
        return entry.traces.get(name) if entry else None

    def growing_trace(self, name: str) -> Trace:
        """Return the `Trace` that collects this work's changes to the agent attribute `name`, creating it if needed."""
        trace = _TABLE.works.setdefault(self._key, _WorkEntry()).traces.setdefault(name, Trace())
        _TABLE.make_room()
        return trace

    def forget(self) -> None:
        _TABLE.forget(self._key)
