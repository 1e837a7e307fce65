"""Processor time of a platform that has a gateway and no work, over all of its processes and Ray's."""

from __future__ import annotations

import time
from collections import Counter

from aip.actors.launch.ray_head import free_port
from aip.actors.records.processes import process_costs
from aip.actors.serving import deployment as serving

from .row import Row
from .stage import Stage

SETTLE_S = 10.0
WINDOW_S = 30.0  # A multiple of the periods of Ray's reports.
GOAL_CORES, GOAL_MIB = 0.05, 600
ROLES_NAMED = 4


def rows(stage: Stage) -> list[Row]:
    place = {"host": "127.0.0.1", "port": free_port()}
    began = time.monotonic()
    serving.up(stage.home, serving.Deployment("aip.gateway.app:replica", (place,)))
    start_s = time.monotonic() - began
    time.sleep(SETTLE_S)
    before, began = {one.pid: one.cpu_s for one in process_costs(stage.home)}, time.monotonic()
    time.sleep(WINDOW_S)
    used_ms: Counter[str] = Counter()
    for one in (costs := process_costs(stage.home)):
        used_ms[one.role] += round((one.cpu_s - before.get(one.pid, 0.0)) * 1e3)
    window_ms = (time.monotonic() - began) * 1e3
    note = ", ".join(f"{role} {ms / window_ms:.3f}" for role, ms in used_ms.most_common(ROLES_NAMED))
    name = "processor time of an idle platform with a gateway"
    memory_mib = sum(one.pss_bytes or one.rss_bytes for one in costs) / 2**20
    return [
        Row("idle", name, used_ms.total() / window_ms, "cores", goal=GOAL_CORES, note=note),
        Row("idle", "memory of an idle platform with a gateway", memory_mib, "MiB", goal=GOAL_MIB),
        Row("idle", "start of the gateway", start_s, "s"),
    ]
