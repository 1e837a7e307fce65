"""The ceiling of chat on the control node, with the broker as one process and in partitions.

A ceiling is computed: one over the processor time that the busiest process takes for a turn, as if each had a core of its own.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator

from aip.actors.records.processes import process_costs

from . import chat, service_load
from .row import Row
from .stage import Stage

BENCH = "partitions"
COUNTS = (1, 4, 8)
PEOPLE, TURNS = 200, 2_000
GOAL_PER_S = 2_000
SETTLE_S = 2.0  # The last transcripts of a crowd are filed after its end.
NEXT = {"run-": "the service's process", "checkpoint-": "the step store, with its threads"}


def settings(count: int) -> str:
    return f"limits: {{broker_partitions: {count}}}"


def rows(stage: Stage, count: int, *, turns: int = TURNS) -> Iterator[Row]:
    with chat.service(stage, people=PEOPLE) as (port, keys, _):
        asyncio.run(_crowd(port, keys, PEOPLE))  # It starts the processes.
        before = _cpu_s(stage)
        asyncio.run(_crowd(port, keys, turns))
        turn_s = {name: (cpu_s - before.get(name, 0.0)) / turns for name, cpu_s in _cpu_s(stage).items()}
    brokers = [one for name, one in turn_s.items() if name.startswith("broker")]
    name = f"the broker in {count} partitions" if count > 1 else "the broker as one process"
    yield Row(BENCH, f"{name}: its CPU of a turn", 1e3 * sum(brokers), "ms")
    yield Row(BENCH, f"{name}: ceiling", 1 / max(brokers), "turns/s", goal=GOAL_PER_S, more_is_better=True)
    for prefix, process in NEXT.items() if count == COUNTS[-1] else ():
        most_s = max(one for name, one in turn_s.items() if name.startswith(prefix))
        yield Row(BENCH, f"{process}: ceiling", 1 / most_s, "turns/s", goal=GOAL_PER_S, more_is_better=True)


async def _crowd(port: int, keys: list[str], count: int) -> None:
    turns = (service_load.turn(port, keys[one % len(keys)], 0.0) for one in range(count))
    await asyncio.wait_for(asyncio.gather(*turns), chat.ALL_S_MAX)


def _cpu_s(stage: Stage) -> dict[str, float]:
    time.sleep(SETTLE_S)
    by_pid = {one.pid: one.cpu_s for one in process_costs(stage.home)}
    return {one["process"]: by_pid.get(one["pid"], 0.0) for one in stage.platform.processes()}
