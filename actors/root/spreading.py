"""Spreads the cells of a pool over the nodes, and adds cells and nodes for a pool whose cells are busy.

A cell is busy while its event loop wants a processor. Calls that wait for a vendor need none, so they add no cell or node.
A turn that has begun stays in its cell: a further cell helps the work that begins after it.

On a platform of one machine, agents at the default density get a further cell only for a core that is idle (`IdleCores`).
Without one, the cell would take its time from the others, and make their batches smaller.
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

BUSY = 0.8  # Of the time, in the mean of a pool's cells.
BUSY_FOR_S = 10.0  # Longer than a start with its imports.
GATE_WITHIN_S = 20.0  # By then the calls of new agents wait at their gate, if they have to.
WAITING_FOR_S = 5.0  # Each burst of calls waits a moment for its slots, also if the vendor has room.
AGENTS_OF_CELL_MIN = 4  # Fewer are not spread evenly by a hash.
CORE_IDLE = 0.75  # Of the time. A core counts as idle beside the platform's housekeeping.
Nodes = Mapping[str, Mapping[str, Any]]


class IdleCores:
    """The cores of this machine that had no work of any program between the last two looks."""

    def __init__(self, read_idle_s: Callable[[], float | None] = idle_cpu_s) -> None:
        self._read_idle_s = read_idle_s
        self._last: tuple[float, float] | None = None  # The time of the last look, and the idle time then.
        self._left: int | None = None  # None: the system does not tell.

    def look(self, now: float) -> None:
        if (idle_s := self._read_idle_s()) is None:
            self._last = self._left = None
            return
        then, idle_before_s = self._last or (now, idle_s)
        idle_cores = (idle_s - idle_before_s) / (now - then) if now > then else 0.0
        self._last, self._left = (now, idle_s), max(0, int(idle_cores + 1 - CORE_IDLE))

    def cells_max(self, pool: Pool, most: int) -> int:
        """The cells that a pool may have now. Those that it lacks take idle cores. A density that was set is obeyed."""
        if self._left is None or pool.spec.density or pool.density != DEFAULT_LIMITS.density:
            return most
        cells = len(pool.serving())
        further = min(self._left, max(0, pool.cells_needed(most) - cells)) if cells else 0
        self._left -= further
        return min(most, cells + further)


@dataclass(eq=False)
class Spreading:
    pools: Collection[Pool]
    short: dict[str, int] = field(
        default_factory=dict
    )  # For the autoscaler: the slots in all that busy pools need.
    _chosen: dict[str, str] = field(default_factory=dict)  # The nodes of cells that are starting.
    _busy_since: dict[Pool, float] = field(default_factory=dict)

    def free_slots(self, kind: str, nodes: Nodes) -> int:
        same = (pool for pool in self.pools if not pool.spec.at_control and pool.spec.node == kind)
        return _room(kind, nodes) - sum(sum(map(pool.slots, pool.wanted)) for pool in same)

    def cells_max(self, pool: Pool, most: int, nodes: Nodes, now: float) -> int:
        """The cells that a pool's number of agents may ask for: only those that have room, while a vendor is its limit."""
        cells, since = len(pool.serving()), now if pool.waiting_since is None else pool.waiting_since
        pool.waiting_since = since if pool.waiting else None
        if pool.spec.density or pool.spec.at_control or sum(pool.load.values()) <= cells * pool.density:
            pool.vendor_bound_until = None
            return most
        if pool.waiting and now - since >= WAITING_FOR_S:
            pool.vendor_bound_until = now + 3 * GATE_WITHIN_S  # Also while the agents of an ended run stop.
        elif pool.vendor_bound_until is None:
            has_vendor = any(one.spec.at_control and not one.runs.isdisjoint(pool.runs) for one in self.pools)
            pool.vendor_bound_until = now + has_vendor * GATE_WITHIN_S
        if now >= pool.vendor_bound_until and not pool.waiting:
            return most
        return min(most, cells + max(0, self.free_slots(pool.spec.node, nodes)) // pool.density)

    def cells_with_room(self, pool: Pool, nodes: Nodes) -> int:
        """How many cells of the pool fit beside the cells that are running."""
        free = {name: int(one["Resources"].get(slots_of(pool.spec.node), 0)) for name, one in nodes.items()}
        for other in self.pools:
            for cell, member in other.members.items():
                if member.node in free and not other.spec.at_control:
                    free[member.node] -= other.slots(cell)
        return sum(max(0, slots) // pool.density for slots in free.values())

    def choose(self, pool: Pool, cell: str, nodes: Nodes) -> str | None:
        """The node for a cell that starts now; None if none has room."""
        starting = {one for other in self.pools for one in other.wanted - other.members.keys()} - {cell}
        self._chosen = {one: node for one, node in self._chosen.items() if one in starting}
        if ranked := self._ranked(pool, nodes):
            self._chosen[cell] = ranked[0][-1]
        return self._chosen.get(cell)

    def _ranked(self, pool: Pool, nodes: Nodes) -> list[tuple[bool, int, str]]:
        """The nodes with room for a cell: whether all their processors are busy, and how many cells of the pool they have."""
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
        """Add a cell to each of these pools that has been busy for a while, or ask for a node. Returns those that have grown."""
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
