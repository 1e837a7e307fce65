"""Asks Ray's autoscaler for nodes ahead of upcoming work, before a cell has to wait for a slot.

Ray itself sees only the cells that are already waiting for a slot. The orchestrator also foresees these needs:

    need                                              why Ray cannot see it yet
    a plan's agents will fill more cells than exist   the next cell starts only once the previous one is full
    a pool's cells are busy (`spreading.py`)          its next cell needs a node with a free processor
    a pool has more agents than the nodes have slots  its cells are limited by the processors, and so all have room
    a run is queued for slots (`admission.py`)        a queued run has no cells yet. (A long queue first causes a
                                                      request for up to twice the cluster's current slots.)

A request names the *total* number of slots that the cluster should have, as Ray's `request_resources` expects. The total
includes the slots in use. Each run causes only one request. The request is withdrawn once there is room for the run, or after
`PATIENCE_S`. Unused nodes are then removed like any idle node.

If no node declares slots, the request names processors instead: those that the cluster has, and enough for the missing slots.

Ray keeps only one request per cluster, until the next request replaces it. So this module withdraws a request left by a
previous orchestrator, but never replaces another program's request. `aip down` withdraws our request if Ray keeps running. Ray
meets a request completely or not at all. A request above the cluster's maximum size has no effect.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from ..nodes.cluster import SLOTS, SLOTS_PER_PROCESSOR, ClusterNodes
from ..records.pool import Pool

LOOK_EVERY_S = 1.0
PATIENCE_S = 1_200.0  # How long a request to the autoscaler lasts: as long as a cell waits for a new machine.
# `needs` returns slot counts by run id. One extra key stands for the whole run queue. That key is this prefix followed by the
# cluster's current slot count, such as `line/2000`. An overfull pool's request for all its nodes has this prefix too.
LINE = "line/"
# How long to ask the autoscaler for enough slots for all queued runs. An autoscaler that can meet the request starts adding
# nodes within this time. Afterwards the request covers only the next run in the queue.
LINE_PATIENCE_S = 30.0
BUNDLE_SLOTS = 100  # Agent slots per Ray resource bundle. Each bundle must fit on any node that hosts agents.
# A request has at most this many resource bundles, since the autoscaler repacks them on every round.
BUNDLES_MAX = 200
# The bundle that stands for one processor. Ray stores no owner with a request, and other programs ask for whole processors.
PROCESSOR = {"CPU": 0.999}


class AutoscalerHints:
    """Computes how many slots to request from Ray's autoscaler. Does no I/O."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}  # The time at which each run first lacked slots.
        self._served: set[str] = set()

    def wanted(self, needs: Mapping[str, int], room: int, now: float) -> int:
        """Return the total number of agent slots to request from the autoscaler, or 0 for no request.

        `room` is the cluster's current number of slots. `needs` maps each run to the total that the cluster needs for that run
        to fit.
        """
        self._since = {run: self._since.get(run, now) for run in needs}
        self._served = {
            run
            for run, slots in needs.items()
            if run in self._served or slots <= room or now - self._since[run] >= _patience_s(run)
        }
        return max((slots for run, slots in needs.items() if run not in self._served), default=0)


def _patience_s(run: str) -> float:
    return LINE_PATIENCE_S if run.startswith(LINE) else PATIENCE_S


def needs(pools: Iterable[Pool], cells_max: int, next_in_line: Mapping[str, int]) -> dict[str, int]:
    """Map each run that needs more cells to the total number of agent slots that the cluster would then need.

    `next_in_line` has the same figures for queued runs, and is merged into the result.
    """
    # Count only ordinary agent slots: skip pools that run on the control node or on a special kind of node, such as `gpu`.
    apart = [pool for pool in pools if not (pool.spec.at_control or pool.spec.node or pool.is_unplaceable)]
    # Some pools must run together on one node. Count no future cells for them, since `colocation.py` requests their node
    # itself.
    coming = {pool.spec.pool: 0 if pool.spec.together else pool.coming(cells_max) for pool in apart}
    in_all = sum(sum(map(pool.slots, pool.wanted)) + coming[pool.spec.pool] * pool.density for pool in apart)
    by_run = {run: in_all for pool in apart if coming[pool.spec.pool] for run in pool.expected}
    return {**by_run, **next_in_line}


def bundles(slots: int) -> list[dict[str, float]]:
    size = max(BUNDLE_SLOTS, -(-slots // BUNDLES_MAX))
    return [{SLOTS: size} for _ in range(-(-slots // size))]


def bundles_for(slots: int, cluster: ClusterNodes) -> list[dict[str, float]]:
    """Return the request that gives the cluster this total number of slots."""
    if cluster.declares_slots or not (cluster.is_guest and slots):
        return bundles(max(0, slots - cluster.room_by_processors()))
    present = sum(node["Resources"].get("CPU", 0) for node in cluster.living.values())
    return [PROCESSOR] * (int(present) + -(-(slots - cluster.room()) // SLOTS_PER_PROCESSOR))


class AutoscalerRequests:
    """Passes the requests to Ray, in threads, since Ray has no asynchronous call for it."""

    def __init__(
        self, needs: Callable[[], Mapping[str, int]], cluster: ClusterNodes, note: Callable[..., None]
    ) -> None:
        self._needs = needs
        self._cluster = cluster
        self._note = note
        self._ahead = AutoscalerHints()

    async def keep(self) -> None:
        # The current request is unknown at first, since a previous orchestrator may have made one.
        requested: int | None = None
        is_reported = False
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            wanted = self._ahead.wanted(self._needs(), self._cluster.room(), time.monotonic())
            if wanted == requested:
                continue
            try:
                is_ours = await asyncio.to_thread(request, bundles_for(wanted, self._cluster))
            except Exception as error:  # noqa: BLE001 - Ray may raise anything; the next round retries
                if not is_reported:
                    self._note("node.not_asked", "ray", {"slots": wanted, "error": str(error)[:500]})
                is_reported = True
                continue
            if is_ours and (wanted or requested):
                self._note("node.asked", "ray", {"slots": wanted})
            requested, is_reported = wanted, False


def request(wanted: list[dict[str, float]]) -> bool:
    """Request these bundles, or withdraw the request if there are none. Return False if another program has a request."""
    from ray.autoscaler.sdk import request_resources

    standing = _standing()
    if any(bundle.keys() != {SLOTS} and bundle != PROCESSOR for bundle in standing):
        return False
    if standing or wanted:
        request_resources(bundles=wanted)
    return True


def _standing() -> list[Mapping[str, Any]]:
    """Return the resource bundles that are currently requested from Ray's autoscaler, whether that is v1 or v2."""
    from ray._private.ray_constants import AUTOSCALER_RESOURCE_REQUEST_CHANNEL
    from ray.autoscaler.v2.sdk import get_cluster_resource_state
    from ray.autoscaler.v2.utils import is_autoscaler_v2
    from ray.experimental.internal_kv import _internal_kv_get, internal_kv_get_gcs_client

    if not is_autoscaler_v2():
        stored: list[Mapping[str, Any]] = json.loads(
            _internal_kv_get(AUTOSCALER_RESOURCE_REQUEST_CHANNEL) or b"[]"
        )
        return stored
    state = get_cluster_resource_state(internal_kv_get_gcs_client())
    requests = [
        entry for constraint in state.cluster_resource_constraints for entry in constraint.resource_requests
    ]
    return [dict(entry.request.resources_bundle) for entry in requests]
