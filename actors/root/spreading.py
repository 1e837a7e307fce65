"""Spreads the cells of a pool over the nodes, and adds cells and nodes for a pool whose cells are busy.

A cell is busy while its event loop is using or waiting for a CPU. A call that waits for a model vendor needs no CPU, so it
never causes a new cell or node. A running turn stays in its cell, so a new cell helps only later turns.

On a single machine, a pool with the default number of agents per cell grows only under two conditions. A core must be idle
(`IdleCores`), and one of the pool's cells must be busy for at least the fraction `LOADED` of the time. Otherwise a new cell
would gain nothing, and its first turns would have to wait for its imports.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from aip.base.system import idle_cpu_s
from aip.storage.settings import DEFAULT_LIMITS

from ..nodes.cluster import slots_of
from ..records.pool import Pool

BUSY = 0.8  # A pool counts as busy if its cells are busy for at least this fraction of the time, on average.
# On a single machine, a pool grows only if one of its cells is busy for this fraction of the time.
LOADED = 0.7
BUSY_FOR_S = 10.0  # How long a pool must stay busy before it grows. This is longer than a cell's startup.
# How long a growing pool waits before it requests more nodes. The wait shows whether its agents are limited by the model
# vendor, in which case more nodes would not help.
GATE_WITHIN_S = 20.0
# How long calls must wait before the vendor counts as the bottleneck. Any burst of calls waits briefly.
WAITING_FOR_S = 5.0
AGENTS_OF_CELL_MIN = 4  # The minimum number of agents per cell. Hashing does not spread fewer agents evenly.
# A core counts as idle if it is idle for at least this fraction of the time, which allows for the platform's housekeeping.
CORE_IDLE = 0.75
Nodes = Mapping[str, Mapping[str, Any]]


class IdleCores:
    """Counts this machine's cores that were idle between the last two samples."""

    def __init__(self, read_idle_s: Callable[[], float | None] = idle_cpu_s) -> None:
        self._read_idle_s = read_idle_s
        self._last: tuple[float, float] | None = None  # The last sample's time and idle seconds.
        self._left: int | None = None  # Unclaimed idle cores, or None if the system does not report them.

    def look(self, now: float) -> None:
        if (idle_s := self._read_idle_s()) is None:
            self._last = self._left = None
            return
        then, idle_before_s = self._last or (now, idle_s)
        idle_cores = (idle_s - idle_before_s) / (now - then) if now > then else 0.0
        self._last, self._left = (now, idle_s), max(0, int(idle_cores + 1 - CORE_IDLE))

    def cells_max(self, pool: Pool, most: int) -> int:
        """Return how many cells a pool may have, up to `most`, and claim an idle core for each new cell.

        A pool with a configured number of agents per cell (`density`) always gets `most`.
        """
        if self._left is None or pool.spec.density or pool.density != DEFAULT_LIMITS.density:
            return most
        cells = len(pool.serving())
        is_loaded = any(pool.busy.get(cell, 0.0) >= LOADED for cell in pool.serving())
        further = min(self._left, max(0, pool.cells_needed(most) - cells)) if is_loaded else 0
        self._left -= further
        return min(most, cells + further)


@dataclass(eq=False)
class Spreading:
    pools: Collection[Pool]
    short: dict[str, int] = field(
        default_factory=dict
    )  # The cluster size, in slots, that each busy pool requests from the autoscaler.
    _chosen: dict[str, str] = field(default_factory=dict)  # The nodes of cells that are starting.
    _busy_since: dict[Pool, float] = field(default_factory=dict)

    def free_slots(self, kind: str, nodes: Nodes) -> int:
        same = (pool for pool in self.pools if not pool.spec.at_control and pool.spec.node == kind)
        return _room(kind, nodes) - sum(sum(map(pool.slots, pool.wanted)) for pool in same)

    def cells_max(self, pool: Pool, most: int, nodes: Nodes, now: float) -> int:
        """Return how many cells a pool may request, up to `most`.

        While the pool's calls are waiting for a model vendor's capacity, the pool gets only cells that fit on existing nodes.
        """
        cells, since = len(pool.serving()), now if pool.waiting_since is None else pool.waiting_since
        pool.waiting_since = since if pool.waiting else None
        if pool.spec.density or pool.spec.at_control or sum(pool.load.values()) <= cells * pool.density:
            pool.vendor_bound_until = None
            return most
        if pool.waiting and now - since >= WAITING_FOR_S:
            # Request no new nodes for a while after the calls stop waiting. If their run has ended, its agents need time to
            # stop. Until then they would still count as load, and the pool would request nodes for them.
            pool.vendor_bound_until = now + 3 * GATE_WITHIN_S
        elif pool.vendor_bound_until is None:
            has_vendor = any(
                other.spec.at_control and not other.runs.isdisjoint(pool.runs) for other in self.pools
            )
            pool.vendor_bound_until = now + has_vendor * GATE_WITHIN_S
        if now >= pool.vendor_bound_until and not pool.waiting:
            return most
        return min(most, cells + max(0, self.free_slots(pool.spec.node, nodes)) // pool.density)

    def cells_with_room(self, pool: Pool, nodes: Nodes) -> int:
        """Return how many more of the pool's cells fit beside the running cells."""
        free = {name: int(node["Resources"].get(slots_of(pool.spec.node), 0)) for name, node in nodes.items()}
        for other in self.pools:
            for cell, member in other.members.items():
                if member.node in free and not other.spec.at_control:
                    free[member.node] -= other.slots(cell)
        return sum(max(0, slots) // pool.density for slots in free.values())

    def choose(self, pool: Pool, cell: str, nodes: Nodes) -> str | None:
        """Choose the node for a cell that is starting, or return None if no node has room."""
        starting = {name for other in self.pools for name in other.wanted - other.members.keys()} - {cell}
        self._chosen = {name: node for name, node in self._chosen.items() if name in starting}
        if ranked := self._ranked(pool, nodes):
            self._chosen[cell] = ranked[0][-1]
        return self._chosen.get(cell)

    def _ranked(self, pool: Pool, nodes: Nodes) -> list[tuple[bool, int, str]]:
        """Rank the nodes with room for a cell, as (all CPUs are busy, number of the pool's cells, node name), best first."""
        used, own, busy = Counter[str](), Counter[str](), Counter[str]()
        for other in self.pools:
            for cell in other.wanted:
                node = other.members[cell].node if cell in other.members else self._chosen.get(cell, "")
                used[node] += 0 if other.spec.at_control else other.slots(cell)
                own[node] += other is pool
                busy[node] += other.busy.get(cell, 0.0) >= BUSY / 2
        return sorted(
            (busy[name] >= max(1, node["Resources"].get("CPU", 1)), own[name], name)
            for name, node in nodes.items()
            if node["Resources"].get(slots_of(pool.spec.node), 0) - used[name] >= pool.density
        )

    def grow_busy(self, pools: Collection[Pool], nodes: Nodes, now: float) -> list[Pool]:
        """Add a cell to each pool that has been busy for a while, or request a node for it. Return the pools that grew."""
        self._busy_since = {pool: self._busy_since.get(pool, now) for pool in pools if _is_busy(pool)}
        self.short, grown = {}, []
        for pool in [pool for pool, since in self._busy_since.items() if now - since >= BUSY_FOR_S]:
            has_place = any(not is_full for is_full, _, _ in self._ranked(pool, nodes))
            if has_place and self.free_slots("", nodes) >= pool.density:
                pool.grow(1)
                grown.append(pool)
                del self._busy_since[pool]
            else:
                room = _room("", nodes)
                self.short[f"busy/{pool.spec.pool}/{room}"] = room + pool.density
        return grown


def _room(kind: str, nodes: Nodes) -> int:
    return int(sum(node["Resources"].get(slots_of(kind), 0) for node in nodes.values()))


def _is_busy(pool: Pool) -> bool:
    cells = pool.serving()
    return (
        bool(cells)
        and cells <= pool.busy.keys()
        and sum(pool.busy[cell] for cell in cells) >= BUSY * len(cells)
        and sum(pool.load.values()) >= max(AGENTS_OF_CELL_MIN * (len(cells) + 1), 2 * pool.waiting)
    )
