"""Colocation: runs all agents of a plan with `together: true` on one node, so that they can exchange files.

Pools that belong together have the same *group* name. The node of a cell is chosen each time it starts:

    the cells of the group                       the new cell starts
    some are running                             on their node
    none is running, runs were active since      on their last node, while it exists
    otherwise                                    on a node with room for the whole group, preferably the last one

So a lost node costs the group its place once: the first cell to start finds the next node, and the others follow.

Ray finds the node by a placement group with one bundle of the whole size. If no node has the room, that is a demand which the
autoscaler sees. The bundle is returned at once, since cells reserve their own room. If other work takes it in between, a cell
waits for it on that node.

The last node of a group is journaled, for runs that rest: the files of their agents are on its disk.
"""

from __future__ import annotations

import asyncio
import uuid
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from typing import Any

from aip.errors import PlatformUnavailable

from ..base.host import on_node
from ..nodes.cluster import ClusterNodes, slots_of
from ..records.pool import Pool, PoolSpec
from ..records.run_spec import PoolUse

RESERVATION = "aip-together:"  # Names of placement groups begin so.
LOOK_EVERY_S = 0.1


def slots_of_cell(use: PoolUse, density: int) -> int:
    """Slots of one cell. `density` is for pools without their own."""
    return 1 if use.dedicated else use.spec.density or density


def room(uses: Iterable[PoolUse], density: int) -> dict[str, float]:
    """Ray's resources for the cells with which a run begins. `density` is for pools without their own."""
    found: defaultdict[str, float] = defaultdict(float)
    for use in uses:
        spec = use.spec
        cells = len(use.dedicated) or max(1, -(-len(use.warm) // (spec.density or density)))
        found[slots_of(spec.node)] += cells * slots_of_cell(use, density)
        found["CPU"] += cells * spec.cpu
        found["memory"] += cells * spec.memory_bytes
    return {resource: amount for resource, amount in found.items() if amount}


def place(
    nodes: Collection[str], last: str, is_kept: bool, living: Mapping[str, Mapping[str, Any]]
) -> str | None:
    """The node of a new cell; None if one has to be found."""
    there = [node for node in sorted(nodes) if node in living]
    if there:
        return there[0]
    return last if is_kept and last in living else None


def only(living: Mapping[str, Mapping[str, Any]], wanted: Mapping[str, float]) -> str | None:
    """The platform's only node, if it can take the group."""
    (node, *others) = living
    has = living[node]["Resources"]
    fits = all(has.get(resource, 0) >= amount for resource, amount in wanted.items())
    return node if fits and not others else None


class Colocation:
    def __init__(
        self,
        cluster: ClusterNodes,
        pools: Callable[[], Iterable[Pool]],
        moved: Callable[[str, str], object],
        density: int,
    ) -> None:
        self._cluster = cluster
        self._pools = pools
        self._moved = moved
        self._density = density  # Of pools that do not say.
        self.last: dict[str, str] = {}  # Group -> its last node.
        self._runs: dict[str, dict[str, dict[str, float]]] = {}  # Group -> active run -> its resources.
        self._kept: set[str] = set()  # Groups that had active runs ever since their node was chosen.
        self._asking: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    def begin(self, run: str, uses: Iterable[PoolUse]) -> None:
        """Note the pools of a run that starts."""
        groups: defaultdict[str, list[PoolUse]] = defaultdict(list)
        for use in uses:
            groups[use.spec.together].append(use)
        for group in groups.keys() - {""}:
            self._runs.setdefault(group, {})[run] = room(groups[group], self._density)

    def end(self, run: str) -> None:
        """Forget a run that is over or rests."""
        for group in [group for group, runs in self._runs.items() if run in runs]:
            del self._runs[group][run]
            if not self._runs[group]:
                del self._runs[group]
                self._kept.discard(group)

    async def where(self, spec: PoolSpec) -> Mapping[str, Any]:
        """Ray's options for a cell that starts now."""
        group = spec.together
        async with self._asking[group]:
            living = await self._cluster.now()
            last = self.last.get(group, "")
            node = place(self._nodes_of(group), last, group in self._kept, living)
            if node is None:
                node = await self._find(spec)
                living = await self._cluster.now()
            if node not in living:
                raise PlatformUnavailable(f"{node} was lost before anybody was there")
            if node != last:
                self.last[group] = node
                self._moved(group, node)
            if group in self._runs:
                self._kept.add(group)
        return on_node(living[node]["NodeID"])

    def _of(self, group: str) -> list[Pool]:
        return [pool for pool in self._pools() if pool.spec.together == group]

    def _nodes_of(self, group: str) -> set[str]:
        return {record.node for pool in self._of(group) for record in pool.members.values()}

    async def _find(self, spec: PoolSpec) -> str:
        """Find a node with room for the largest active run. Waits as long as a cell of the group is wanted."""
        from ray.util.placement_group import placement_group, placement_group_table, remove_placement_group

        group, slots = spec.together, slots_of(spec.node)
        runs = [*self._runs.get(group, {}).values(), room([PoolUse(spec, {})], self._density)]
        wanted = max(runs, key=lambda run: run[slots])
        if (node := only(self._cluster.living, wanted)) is not None:
            return node
        last = self._cluster.living.get(self.last.get(group, ""), {}).get("NodeID")
        name = f"{RESERVATION}{uuid.uuid4().hex}"
        bundle = await asyncio.to_thread(
            placement_group, [wanted], "STRICT_PACK", name, _soft_target_node_id=last
        )
        try:
            while any(pool.wanted for pool in self._of(group)):
                found = await asyncio.to_thread(placement_group_table, bundle)
                if found["state"] == "CREATED":
                    return self._cluster.name(found["bundles_to_node_id"][0])
                await asyncio.sleep(LOOK_EVERY_S)
        finally:
            remove_placement_group(bundle)
        raise PlatformUnavailable("no cell waits for a node any more")


def remove_reservations() -> None:
    """Remove reservations of an orchestrator that ended while it waited for one."""
    from ray.util.placement_group import get_placement_group, placement_group_table, remove_placement_group

    for found in placement_group_table().values():
        if found["name"].startswith(RESERVATION) and found["state"] != "REMOVED":
            remove_placement_group(get_placement_group(found["name"]))
