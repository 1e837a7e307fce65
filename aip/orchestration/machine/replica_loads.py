"""Counts the attempts in flight at each replica of an agent."""

from __future__ import annotations

from dataclasses import dataclass, field
from heapq import heappop, heappush


@dataclass(slots=True)
class ReplicaLoads:
    _loads: list[int] = field(default_factory=list)
    # A heap of (load, replica). Outdated entries are removed lazily.
    _heap: list[tuple[int, int]] = field(default_factory=list, compare=False, repr=False)

    def add(self, replica: int, attempts: int) -> None:
        loads = self._loads
        while len(loads) <= replica:
            heappush(self._heap, (0, len(loads)))
            loads.append(0)
        loads[replica] += attempts
        heappush(self._heap, (loads[replica], replica))
        if len(self._heap) > 4 * len(loads):
            self._heap = sorted((load, number) for number, load in enumerate(loads))

    def least_busy(self, replicas_max: int) -> int:
        """Return the least busy replica, preferring low numbers. If all are busy and the limit allows, return a new replica."""
        heap, loads = self._heap, self._loads
        while heap[0][0] != loads[heap[0][1]]:
            heappop(heap)
        load, replica = heap[0]
        return len(loads) if load and len(loads) < replicas_max else replica
