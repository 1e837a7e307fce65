"""Colocation: runs all agents of a plan with `together: true` on one node, so that they can exchange files.

Pools that belong together have the same *group* name. Each time a cell starts, its node is chosen as follows:

    state of the group                                where the new cell starts
    some cells are running                            on their node
    no cell is running, but a run is still active     on the group's last node, if it still exists
    otherwise                                         on a node with room for the whole group, preferably its last node

If a group's node is lost, the first cell to restart chooses the new node, and the other cells follow it there.

To find a node, this module asks Ray for a placement group with the resources of all the group's cells. If no node has room,
that request makes the autoscaler add one. The placement group is removed as soon as Ray has placed it, since cells reserve
their own resources. Other actors may take the room before the cells start. The cells then wait for room on the chosen node.

While a run is suspended, its group's last node is kept in the journal. The run's agents have their files on that node's disk.
"""

from __future__ import annotations

import asyncio
import uuid
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Collection, Iterable, Mapping
from contextlib import asynccontextmanager
from typing import Any

from aip.errors import PlatformUnavailable

from ..base.host import on_node
from ..nodes.cluster import ClusterNodes, slots_of
from ..records.pool import Pool, PoolSpec
from ..records.run_spec import PoolUse

RESERVATION = "aip-together:"  # The name prefix of our placement groups.
LOOK_EVERY_S = 0.1

FindRoom = Callable[[Mapping[str, float]], str | None]  # Returns a node that has these resources free.


def slots_of_cell(use: PoolUse, density: int) -> int:
    """Return the slots that one cell of the pool takes. `density` applies if the pool sets none."""
    return 1 if use.dedicated else use.spec.density or density


def room(uses: Iterable[PoolUse], density: int) -> dict[str, float]:
    """Return the Ray resources for the cells that a run starts with. `density` applies to pools that set none."""
    totals: defaultdict[str, float] = defaultdict(float)
    for use in uses:
        spec = use.spec
        cells = len(use.dedicated) or max(1, -(-len(use.warm) // (spec.density or density)))
        totals[slots_of(spec.node)] += cells * slots_of_cell(use, density)
        totals["CPU"] += cells * spec.cpu
        totals["memory"] += cells * spec.memory_bytes
    return {resource: amount for resource, amount in totals.items() if amount}


def place(
    nodes: Collection[str], last: str, is_kept: bool, living: Mapping[str, Mapping[str, Any]]
) -> str | None:
    """Choose the node for a new cell, whose pool belongs to a group of pools that share one node.

    `nodes` are the nodes with running cells of the group, and are preferred. The second choice is `last`, the node that the
    group last used. It is chosen only if `is_kept`, which means that some run has been active ever since. A node must be in
    `living` to be chosen. Return None if no node qualifies, so that the caller must search for one.
    """
    running = [node for node in sorted(nodes) if node in living]
    if running:
        return running[0]
    return last if is_kept and last in living else None


def only(living: Mapping[str, Mapping[str, Any]], wanted: Mapping[str, float]) -> str | None:
    """Return the platform's node if there is only one and the group fits on it, otherwise None."""
    (node, *others) = living
    offered = living[node]["Resources"]
    fits = all(offered.get(resource, 0) >= amount for resource, amount in wanted.items())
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
        self._density = density  # The number of agents per cell, for pools that do not set it.
        self.last: dict[str, str] = {}  # The last node of each group.
        # The resources of each active run, by group and run.
        self._runs: dict[str, dict[str, dict[str, float]]] = {}
        # Groups that must stay on their last node, since runs are still active there.
        self._kept: set[str] = set()
        self._asking: defaultdict[str, asyncio.Lock] = defaultdict(asyncio.Lock)

    def begin(self, run: str, uses: Iterable[PoolUse]) -> None:
        """Record the Ray resources that the starting `run` needs on a single node.

        Pools with the same `together` value share a node, so each such group gets its own total.
        """
        groups: defaultdict[str, list[PoolUse]] = defaultdict(list)
        for use in uses:
            groups[use.spec.together].append(use)
        for group in groups.keys() - {""}:
            self._runs.setdefault(group, {})[run] = room(groups[group], self._density)

    def end(self, run: str) -> None:
        """Forget a run that has ended or is passivated."""
        for group in [group for group, runs in self._runs.items() if run in runs]:
            del self._runs[group][run]
            if not self._runs[group]:
                del self._runs[group]
                self._kept.discard(group)

    async def where(self, spec: PoolSpec, unknown_to_ray: FindRoom = lambda _: None) -> Mapping[str, Any]:
        """Choose the node for a cell that is starting, and return the Ray options that place it there.

        `unknown_to_ray` finds room among the nodes that have their slots from their processors.
        """
        group = spec.together
        async with self._asking[group]:
            living = await self._cluster.now()
            last = self.last.get(group, "")
            node = place(self._nodes_of(group), last, group in self._kept, living)
            if node is None:
                node = await self._find(spec, unknown_to_ray)
                living = await self._cluster.now()
            if node not in living:
                raise PlatformUnavailable(f"{node} was lost before a cell could start on it")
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

    async def _find(self, spec: PoolSpec, unknown_to_ray: FindRoom) -> str:
        """Find a node for the pools that must share a node with pool `spec`.

        The node must have room for the largest active run of those pools. Keep waiting for a node until none of the pools needs
        a cell any more.
        """
        from ray.util.placement_group import placement_group_table

        group, slots = spec.together, slots_of(spec.node)
        runs = [*self._runs.get(group, {}).values(), room([PoolUse(spec, {})], self._density)]
        wanted = max(runs, key=lambda run: run[slots])
        if (node := only(self._cluster.living, wanted)) is not None:
            return node
        last = self._cluster.living.get(self.last.get(group, ""), {}).get("NodeID")
        async with reservation(wanted, last) as bundle:
            while any(pool.wanted for pool in self._of(group)):
                entry = await asyncio.to_thread(placement_group_table, bundle)
                if entry["state"] == "CREATED":
                    return self._cluster.name(entry["bundles_to_node_id"][0])
                if (node := unknown_to_ray(wanted)) is not None:
                    return node
                await asyncio.sleep(LOOK_EVERY_S)
        raise PlatformUnavailable(
            "the search for a node was abandoned: no cell is waiting for a node any more"
        )


@asynccontextmanager
async def reservation(wanted: Mapping[str, float], ray_node: str | None = None) -> AsyncIterator[Any]:
    """Hold a placement group with these resources, preferably on `ray_node`. The autoscaler adds a node for one that waits."""
    from ray.util.placement_group import placement_group, remove_placement_group

    name = f"{RESERVATION}{uuid.uuid4().hex}"
    group = await asyncio.to_thread(
        placement_group, [dict(wanted)], "STRICT_PACK", name, _soft_target_node_id=ray_node
    )
    try:
        yield group
    finally:
        remove_placement_group(group)


def remove_reservations() -> None:
    """Remove the placement groups that a previous orchestrator was waiting for when it died."""
    from ray.util.placement_group import get_placement_group, placement_group_table, remove_placement_group

    for entry in placement_group_table().values():
        if entry["name"].startswith(RESERVATION) and entry["state"] != "REMOVED":
            remove_placement_group(get_placement_group(entry["name"]))
