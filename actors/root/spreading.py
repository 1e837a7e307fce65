"""Decides how many cells a pool gets, spreads them over the nodes, and asks for further nodes.

A pool needs a cell for every `density` agents, including the agents that wait to start. It gets those cells in one step, within
these limits:

    pool                          its cells                                       further nodes come because
    default density, cluster      one for each processor. They leave a node's     the pool asks the autoscaler for a slot
                                  last place free, unless it is their first there for each agent (`Spreading.short`)
    default density, one machine  one for each idle core (`IdleCores`), if a
                                  cell is busy for the fraction `LOADED`
    chosen density, or a kind     all that fit on the nodes, or on those that     a cell waits for its slots
                                  the autoscaler can add

A cell without a processor would gain nothing, and would cost its start and the moves of agents. The exception is a pool whose
cells have run out of threads. A starting cell that has lost its room is withdrawn. If a pool's cell has no room and no node can
be added, another pool drains a cell that neither its replicas nor a chosen density need.

A pool whose cells stay busy gets one more cell, or asks for a node. A cell is busy while its event loop is using or waiting for
a CPU. A call that waits for a model vendor needs no CPU, so it never causes a new node. A running turn stays in its cell, so a
new cell helps only later turns.
"""

from __future__ import annotations

import math
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from aip.base.system import idle_cpu_s

from ..ipc.paths import CONTROL
from ..nodes.cluster import BY_PROCESSORS, SLOTS, slots_of
from ..records.pool import Pool
from .autoscaler_hints import LINE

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
        if self._left is None or not pool.has_default_density:
            return most
        cells = len(pool.serving())
        is_loaded = any(pool.busy.get(cell, 0.0) >= LOADED for cell in pool.serving())
        further = min(self._left, max(0, pool.cells_needed(most) - cells)) if is_loaded else 0
        self._left -= further
        return min(most, cells + further)


@dataclass(eq=False)
class Spreading:
    pools: Collection[Pool]
    is_avoided: Callable[[str], bool] = lambda node: False  # See `ClusterNodes.is_avoided`.
    # The cluster size, in slots, that each busy or overfull pool requests from the autoscaler.
    short: dict[str, int] = field(default_factory=dict)
    _chosen: dict[str, str] = field(default_factory=dict)  # The nodes of cells that are starting.
    _busy_since: dict[Pool, float] = field(default_factory=dict)

    def free_slots(self, kind: str, nodes: Nodes) -> int:
        slots = node_slots(kind, nodes)
        same = (pool for pool in self.pools if not pool.spec.at_control and pool.spec.node == kind)
        return sum(slots) - sum(pool.slots_within(max(slots, default=math.inf)) for pool in same)

    def cells_max(self, pool: Pool, most: int, nodes: Nodes, now: float, to_come: Sequence[int] = ()) -> int:
        """Return how many cells a pool may have, up to `most`, and ask for the nodes that its agents lack.

        `to_come` has the slots of each node that the autoscaler can add.
        """
        cells = len(pool.serving())
        if self._is_vendor_bound(pool, now) or pool.spec.together:
            to_come = ()
        if pool.spec.at_control:
            return most
        if pool.cells_needed(most) <= cells:
            return cells
        if pool.spec.node or not pool.has_default_density:
            return min(most, cells + len(pool.reusable()) + max(0, self.cells_to_add(pool, nodes, to_come)))
        lacking = pool.agents() - cells * pool.density - self.free_slots("", nodes)
        if lacking > 0 and any(slots >= pool.density for slots in to_come):
            # Ray ignores a request that it cannot meet completely. The smaller request then follows the larger one.
            room = sum(node_slots("", nodes))
            self.short[f"{LINE}{room}/{pool.spec.pool}"] = room + min(lacking, sum(to_come))
            self.ask_for_node(pool, nodes)
        if self._without_room("", nodes):
            return cells
        return min(
            most,
            cells
            + max(0, min(self._cells_that_help(pool, nodes), self.cells_to_add(pool, nodes)))
            + len(pool.reusable()),
        )

    def _is_vendor_bound(self, pool: Pool, now: float) -> bool:
        """Return whether the pool's calls wait for a model vendor's capacity, or may yet turn out to. No node would help them."""
        cells, since = len(pool.serving()), now if pool.waiting_since is None else pool.waiting_since
        pool.waiting_since = since if pool.waiting else None
        if pool.spec.density or pool.spec.at_control or sum(pool.load.values()) <= cells * pool.density:
            pool.vendor_bound_until = None
            return False
        if pool.waiting and now - since >= WAITING_FOR_S:
            # Request no new nodes for a while after the calls stop waiting. If their run has ended, its agents need time to
            # stop. Until then they would still count as load, and the pool would request nodes for them.
            pool.vendor_bound_until = now + 3 * GATE_WITHIN_S
        elif pool.vendor_bound_until is None:
            has_vendor = any(
                other.spec.at_control and not other.runs.isdisjoint(pool.runs) for other in self.pools
            )
            pool.vendor_bound_until = now + has_vendor * GATE_WITHIN_S
        return now < pool.vendor_bound_until or bool(pool.waiting)

    def _cells_that_help(self, pool: Pool, nodes: Nodes) -> int:
        """Return how many more cells would each have a processor, and leave a place on their node for another pool."""
        own, processors, cells = (
            Counter(member.node for member in pool.members.values()),
            _processors("", nodes),
            0,
        )
        for name, places in self._places(pool, nodes).items():
            if places and not self.is_avoided(name):
                spare = max(places - 1, not own[name])
                cells += spare if pool.out_of_threads else min(spare, max(0, processors[name] - own[name]))
        return cells - len(pool.starting())

    def cells_to_add(self, pool: Pool, nodes: Nodes, to_come: Sequence[int] = ()) -> int:
        """Return how many more of the pool's cells fit beside all running and starting cells. The result may be negative."""
        slots = self.free_slots(pool.spec.node, nodes) + sum(to_come)
        return min(self.cells_with_room(pool, nodes, to_come) - len(pool.starting()), slots // pool.density)

    def cells_with_room(self, pool: Pool, nodes: Nodes, to_come: Sequence[int] = ()) -> int:
        """Return how many more of the pool's cells fit beside the running cells."""
        return sum(self._places(pool, nodes).values()) + sum(slots // pool.density for slots in to_come)

    def _places(self, pool: Pool, nodes: Nodes) -> dict[str, int]:
        """Return how many more of the pool's cells fit on each node."""
        needs = resources_of(pool, pool.density)
        return {
            name: max(0, min(int(free[resource] / amount) for resource, amount in needs.items()))
            for name, free in self.free(pool, nodes).items()
        }

    def free(self, pool: Pool, nodes: Nodes) -> dict[str, Counter[str]]:
        """Return the resources that the running cells leave on each node that the pool may use."""
        shared = {member.node for member in pool.members.values() if pool.spec.together}
        free: dict[str, Counter[str]] = {
            name: Counter(node["Resources"]) for name, node in nodes.items() if name in (shared or nodes)
        }
        for other in self.pools:
            for cell, member in other.members.items():
                if member.node in free:
                    free[member.node].subtract(resources_of(other, other.slots(cell)))
        return free

    def with_room(self, pool: Pool, needs: Mapping[str, float], nodes: Nodes) -> Nodes:
        """Return the nodes on which the running cells leave these resources free."""
        return {
            name: nodes[name]
            for name, free in self.free(pool, nodes).items()
            if all(free[resource] >= amount for resource, amount in needs.items())
        }

    def choose(self, pool: Pool, cell: str, nodes: Nodes) -> str | None:
        """Choose the node for a cell that is starting, or return None if no node has room."""
        starting = {name for other in self.pools for name in other.wanted - other.members.keys()} - {cell}
        self._chosen = {name: node for name, node in self._chosen.items() if name in starting}
        if ranked := self._ranked(pool, nodes, pool.slots(cell)):
            self._chosen[cell] = ranked[0][-1]
        return self._chosen.get(cell)

    def _ranked(self, pool: Pool, nodes: Nodes, slots: int) -> list[tuple[bool, int, int, str]]:
        """Rank the nodes with `slots` free, as (all CPUs are busy, the pool's cells there, `_reluctance`, name), best first."""
        used, own, busy = defaultdict[str, float](float), Counter[str](), Counter[str]()
        for other in self.pools:
            for cell in other.wanted:
                node = other.members[cell].node if cell in other.members else self._chosen.get(cell, "")
                used[node] += resources_of(other, other.slots(cell)).get(slots_of(pool.spec.node), 0)
                own[node] += other is pool
                busy[node] += other.busy.get(cell, 0.0) >= BUSY / 2
        processors = _processors(pool.spec.node, nodes)
        return sorted(
            (busy[name] >= processors.get(name, 1), own[name], _reluctance(name, node), name)
            for name, node in nodes.items()
            if node["Resources"].get(slots_of(pool.spec.node), 0) - used[name] >= slots
        )

    def grow_busy(self, pools: Collection[Pool], nodes: Nodes, now: float) -> list[Pool]:
        """Add a cell to each pool that has been busy for a while, or request a node for it. Return the pools that grew."""
        self._busy_since = {pool: self._busy_since.get(pool, now) for pool in pools if _is_busy(pool)}
        grown = []
        for pool in [pool for pool, since in self._busy_since.items() if now - since >= BUSY_FOR_S]:
            has_place = any(not is_full for is_full, *_ in self._ranked(pool, nodes, pool.density))
            if has_place and self.cells_to_add(pool, nodes) > 0:
                pool.grow(1)
                grown.append(pool)
                del self._busy_since[pool]
            else:
                self.ask_for_node(pool, nodes)
        return grown

    def ask_for_node(self, pool: Pool, nodes: Nodes) -> None:
        room = sum(node_slots("", nodes))
        self.short[f"pool/{pool.spec.pool}/{room}"] = room + pool.density

    def give_way(self, nodes: Nodes, to_come: Sequence[int]) -> None:
        """Drain an extra cell if another pool's cell waits for slots on ordinary nodes, and no node can be added for it."""
        pools = [pool for pool in self.pools if not (pool.spec.at_control or pool.spec.node)]
        # Slots that are about to be free come first. An idle pool ends by itself when its slots are needed.
        if any(pool.emptying for pool in pools):
            return
        for waiting, slots in self._without_room("", nodes):
            free = self.free(waiting, nodes)
            offers = [
                (free[node][SLOTS] + pool.density, cell, pool)
                for pool in pools
                for cell in pool.extra_cells()
                if pool is not waiting
                and (node := pool.members[cell].node) in free
                and nodes[node]["Resources"].get(SLOTS, 0) >= slots
            ]
            if offers and slots > max(to_come, default=0):
                _, cell, pool = max(offers, key=lambda offer: offer[:2])
                pool.draining.add(cell)
                return

    def _without_room(self, kind: str, nodes: Nodes) -> list[tuple[Pool, int]]:
        """Return the pool and the slots of each starting cell that would fit on a node, if other cells were not there."""
        largest = max(node_slots(kind, nodes), default=0)
        return [
            (pool, slots)
            for pool in self.pools
            if pool.spec.node == kind and not pool.spec.at_control
            for slots in set(map(pool.slots, pool.wanted - pool.members.keys()))
            if max((free[slots_of(kind)] for free in self.free(pool, nodes).values()), default=0)
            < slots
            <= largest
        ]


def node_slots(kind: str, nodes: Nodes) -> list[int]:
    """Return the slots of each node of this kind."""
    return [slots for node in nodes.values() if (slots := int(node["Resources"].get(slots_of(kind), 0)))]


def _processors(kind: str, nodes: Nodes) -> dict[str, int]:
    """Return the processors of each node of this kind. Nodes on one host, as those of `aip up --nodes`, share the host's."""
    hosts = {
        name: node.get("NodeManagerAddress")
        for name, node in nodes.items()
        if slots_of(kind) in node["Resources"]
    }
    sharing = Counter(hosts.values())
    return {
        name: max(1, int(nodes[name]["Resources"].get("CPU", 0)) // sharing[host])
        for name, host in hosts.items()
    }


def _reluctance(name: str, node: Mapping[str, Any]) -> int:
    """Rank nodes that declare slots first, and the head and GPU nodes last. A cell would keep an idle GPU node from ending."""
    return 0 if BY_PROCESSORS not in node else 1 + (name == CONTROL or "GPU" in node["Resources"])


def resources_of(pool: Pool, slots: int) -> dict[str, float]:
    """Return the Ray resources that a cell with these slots reserves."""
    reserved = {"CPU": pool.spec.cpu, "memory": pool.spec.memory_bytes}
    reserved[slots_of(pool.spec.node)] = 0 if pool.spec.at_control else slots
    return {resource: amount for resource, amount in reserved.items() if amount}


def _is_busy(pool: Pool) -> bool:
    cells = pool.serving()
    return (
        bool(cells)
        and cells <= pool.busy.keys()
        and sum(pool.busy[cell] for cell in cells) >= BUSY * len(cells)
        and sum(pool.load.values()) >= max(AGENTS_OF_CELL_MIN * (len(cells) + 1), 2 * pool.waiting)
    )
