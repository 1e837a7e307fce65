"""Hints for Ray's autoscaler: requests nodes for work that is about to come, before a cell waits for a slot.

A cell that waits for a slot is a demand that Ray sees. Only the orchestrator knows these:

    a plan whose replicas fill more cells than there are    its second cell is wanted only once the first one is full
    a pool whose cells are busy (`spreading.py`)            its next cell needs a node with a free processor
    the next run in the queue for slots (`run_queue.py`)   it has no cell before its turn; for a long queue, twice the current
                                                            slots are requested first

A request names the slots that the cluster should have *in all*, as `request_resources` counts them, including used ones. Each
run is requested for once: when there was room for it, or after `PATIENCE_S`, the request is withdrawn, and unused nodes end as
idle nodes do.

Ray keeps one request for a whole cluster, until the next one. So a request of an earlier orchestrator is found and withdrawn, a
request of another program is left alone, and `aip down` withdraws ours if Ray continues. A request is met as a whole or not at
all: one that exceeds the cluster's maximum has no effect.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Callable, Iterable, Mapping
from typing import Any

from ..nodes.cluster import SLOTS
from ..records.pool import Pool

LOOK_EVERY_S = 1.0
PATIENCE_S = 1_200.0  # As long as a cell waits for a machine.
LINE = "line/"  # Prefix of requests for the whole queue, at a size of the cluster.
# By then an autoscaler has begun if it can. Otherwise the next run is requested alone.
LINE_PATIENCE_S = 30.0
BUNDLE_SLOTS = 100  # Small enough for any node that takes agents,
BUNDLES_MAX = 200  # and few enough, since the autoscaler packs them anew each time.


class AutoscalerHints:
    """Decides what to request. Pure."""

    def __init__(self) -> None:
        self._since: dict[str, float] = {}  # run -> when it was first short of room
        self._served: set[str] = set()

    def wanted(self, needs: Mapping[str, int], room: int, now: float) -> int:
        """Slots in all; 0 for no request. `needs` has, by run, the slots that the cluster would need for it."""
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
    """By run, the slots that the cluster would need in all."""
    # Other pools need no slots, or slots of another kind.
    apart = [pool for pool in pools if not pool.spec.at_control and not pool.spec.node]
    # Colocated pools request a node for all of them.
    coming = {pool.spec.pool: 0 if pool.spec.together else pool.coming(cells_max) for pool in apart}
    in_all = sum(sum(map(pool.slots, pool.wanted)) + coming[pool.spec.pool] * pool.density for pool in apart)
    found = {run: in_all for pool in apart if coming[pool.spec.pool] for run in pool.expected}
    return {**found, **next_in_line}


def bundles(slots: int) -> list[dict[str, int]]:
    size = max(BUNDLE_SLOTS, -(-slots // BUNDLES_MAX))
    return [{SLOTS: size} for _ in range(-(-slots // size))]


class AutoscalerRequests:
    """Passes the requests to Ray, in threads, since Ray has no asynchronous call for it."""

    def __init__(
        self, needs: Callable[[], Mapping[str, int]], room: Callable[[], int], note: Callable[..., None]
    ) -> None:
        self._needs = needs
        self._room = room
        self._note = note
        self._ahead = AutoscalerHints()

    async def keep(self) -> None:
        asked: int | None = None  # Unknown at first: an earlier orchestrator may have a request.
        is_told = False
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            wanted = self._ahead.wanted(self._needs(), self._room(), time.monotonic())
            if wanted == asked:
                continue
            try:
                is_ours = await asyncio.to_thread(request, wanted)
            except Exception as error:  # noqa: BLE001 - whatever Ray fails with: the next look asks again
                if not is_told:
                    self._note("node.not_asked", "ray", {"slots": wanted, "error": str(error)[:500]})
                is_told = True
                continue
            if is_ours and (wanted or asked):
                self._note("node.asked", "ray", {"slots": wanted})
            asked, is_told = wanted, False


def request(slots: int) -> bool:
    """Request this many slots in all; 0 withdraws the request. False if another program has a request."""
    from ray.autoscaler.sdk import request_resources

    standing = _standing()
    if any(bundle.keys() != {SLOTS} for bundle in standing):
        return False
    if standing or slots:
        request_resources(bundles=bundles(slots))
    return True


def _standing() -> list[Mapping[str, Any]]:
    """The bundles of the cluster's one request, which the two versions of the autoscaler keep in different places."""
    from ray._private.ray_constants import AUTOSCALER_RESOURCE_REQUEST_CHANNEL
    from ray.autoscaler.v2.sdk import get_cluster_resource_state
    from ray.autoscaler.v2.utils import is_autoscaler_v2
    from ray.experimental.internal_kv import _internal_kv_get, internal_kv_get_gcs_client

    if not is_autoscaler_v2():
        found: list[Mapping[str, Any]] = json.loads(
            _internal_kv_get(AUTOSCALER_RESOURCE_REQUEST_CHANNEL) or b"[]"
        )
        return found
    state = get_cluster_resource_state(internal_kv_get_gcs_client())
    requests = [
        one for constraint in state.cluster_resource_constraints for one in constraint.resource_requests
    ]
    return [dict(one.request.resources_bundle) for one in requests]
