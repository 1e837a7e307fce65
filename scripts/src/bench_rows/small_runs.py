"""Many small runs, as when each ticket or mail gets one: their rate, the time of one, and the memory of a thousand.

A small run is a chain of three tasks that do nothing. It lasts from `submit` until its client has the last view. The clients are
threads of one program; each submits its next run when its last one has succeeded.
"""

from __future__ import annotations

import time
from collections import deque
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from bench_peers.measurement import SMALL_STEPS, UNDER_WAY, rate, timed

from aip.actors.records.processes import process_costs

from . import bare_ray, durable
from .peers import SMALL_RUNS
from .row import Row, measured, quantile, spread
from .stage import RUN_TIMEOUT_S, RunFailed, Stage

BENCH = "runs"
ROUNDS = 3
RUNS, CALLS = 30, 500  # In each round: ours, and Ray's.
LATENCY_GOAL = 20.0  # Times a bare Ray call.
AT_WORK = 1_000
MEMORY_GOAL_MIB = 1_024.0
MEMORY_MIB_MAX = 3_072.0  # More than idle: the measurement ends before the machine runs out of memory.
WAITING = """
apiVersion: aip/v3
kind: Plan
metadata: {name: waiting}
inputs: {folder: {type: string}}
agents:
  waiter: {use: "agents:Waiter"}
tasks:
  wait: {agent: waiter, capability: wait, with: {folder: "${{ inputs.folder }}", name: "${{ run.id }}"}}
"""


def rows(stage: Stage) -> list[Row]:
    plan = stage.plan("small", durable.chain(SMALL_STEPS))
    stage.run(plan)

    def run() -> None:
        _await_success(stage, stage.platform.submit(plan, {}))

    p50_ms = [quantile([timed(run) for _ in range(RUNS)], 0.5) * 1e3 for _ in range(ROUNDS)]
    bare_ms = spread([one["p50_us"] for one in bare_ray.rounds(stage.record, CALLS, ROUNDS)]).median / 1e3
    return [
        measured(
            BENCH,
            "small run from a program, p50",
            p50_ms,
            "ms",
            reference="bare Ray call",
            reference_value=bare_ms,
            goal=LATENCY_GOAL * bare_ms,
        ),
        Row(BENCH, SMALL_RUNS, rate(run), "runs/s", more_is_better=True),
    ]


def memory_row(stage: Stage, count: int = AT_WORK) -> Row:
    """The memory that runs add to a platform that has had none, while an agent of each is inside its task."""
    plan, folder = stage.plan("waiting", WAITING), stage.home.root / "at-work"
    folder.mkdir()
    name = f"memory of {count:,} runs at work, more than idle"
    idle_mib, runs, until = _memory_mib(stage), list[str](), time.monotonic() + RUN_TIMEOUT_S
    with ThreadPoolExecutor(UNDER_WAY) as clients:
        while len(runs) < count:
            batch = range(min(UNDER_WAY, count - len(runs)))
            runs += clients.map(lambda _: stage.platform.submit(plan, {"folder": str(folder)}), batch)
            at_work = _await_files(folder, len(runs), until)
            more_mib = _memory_mib(stage) - idle_mib
            if at_work < len(runs) or more_mib > MEMORY_MIB_MAX:
                note = f"given up with {at_work:,} at work, which took {more_mib:,.0f} MiB"
                return Row(BENCH, name, None, "MiB", goal=MEMORY_GOAL_MIB, note=note)
    note = f"proportional set size of {len(process_costs(stage.home))} processes, with the runs' agents"
    (folder / "stop").touch()
    for run in runs:
        _await_success(stage, run)
    return Row(BENCH, name, more_mib, "MiB", "the idle platform", idle_mib, MEMORY_GOAL_MIB, note=note)


def _await_success(stage: Stage, run: str) -> None:
    (view,) = deque(stage.platform.watch(run), maxlen=1)
    if view["state"] != "succeeded":
        raise RunFailed(f"run {run} {view['state']}: {view.get('error') or view['reason']}")


def _await_files(folder: Path, count: int, until: float) -> int:
    while (found := len(list(folder.iterdir()))) < count and time.monotonic() < until:
        time.sleep(0.1)
    return found


def _memory_mib(stage: Stage) -> float:
    return sum(one.pss_bytes or one.rss_bytes for one in process_costs(stage.home)) / 2**20
