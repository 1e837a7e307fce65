"""Fleets of `LLMAgent`s that each make four model calls and three tool calls (`bench_peers/fleet_endpoint.py`).

A step is one model call with its tool call. Processor time is that of all processes, less what each uses while idle.
"""

from __future__ import annotations

import json
import statistics
import subprocess
import sys
import time
import urllib.request
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from bench_peers import fleet_endpoint
from bench_peers.fleet_endpoint import STEPS

from aip.actors.launch.ray_head import LaunchOptions
from aip.actors.records.processes import process_costs
from aip.orchestration.machine.run_lifecycle import ENDED

from .cpu_meter import CONTROL_NODE, CpuMeter, Name
from .peers import FLEET
from .row import Row, measured
from .stage import RunFailed, Stage

BENCH = "fleet"
NODES = LaunchOptions(nodes=3, slots_per_node=2_000)
FROM_ZERO = LaunchOptions(nodes_max=3, slots_per_node=500)
CONCURRENCY = 1_000
TOKENS_PER_MINUTE = 4_000_000
LOOK_EVERY_S, GIVE_UP_S = 4.0, 900.0


@contextmanager
def endpoint() -> Iterator[str]:
    command = [sys.executable, fleet_endpoint.__file__]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        yield process.stdout.readline().strip()


@dataclass(frozen=True, slots=True)
class Batch:
    failed: int
    took_s: float
    memory_bytes: int
    seen: Counter[str]
    step_ms: dict[Name, float]

    @property
    def all_ms(self) -> float:
        return sum(self.step_ms.values())


class Fleet:
    def __init__(self, stage: Stage, url: str) -> None:
        self._stage, self._url = stage, url
        self._meter = CpuMeter(stage)

    def warm_up(self) -> None:
        self.batch(100, concurrency=CONCURRENCY)
        self._meter.learn_idle_use()

    def _memory_bytes(self) -> int:
        return sum(one.pss_bytes or one.rss_bytes for one in process_costs(self._stage.home))

    def _model(self, path: str) -> Counter[str]:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(self._url + path) as reply:
            return Counter(json.load(reply))

    def batch(self, agents: int, *, runs: int = 1, limit: int = 0, **settings: Any) -> Batch:
        """Raises `RunFailed` if a run does not end well."""
        platform, each = self._stage.platform, agents // runs
        folder = self._stage.home.root / "plans" / BENCH
        folder.mkdir(parents=True, exist_ok=True)
        (folder / "clerk.py").write_text(fleet_endpoint.AGENT)
        (folder / "plan.yaml").write_text(fleet_endpoint.plan(self._url, each, **settings))
        self._model(f"/reset/{limit}")
        memory_bytes = self._memory_bytes()
        with self._meter.measuring() as used_s:
            began = found_at = time.monotonic()
            views = [
                platform.run(platform.submit(folder / "plan.yaml", {"items": list(range(each))}))
                for _ in range(runs)
            ]
            while any(one["state"] not in ENDED for one in views) and time.monotonic() - began < GIVE_UP_S:
                time.sleep(0.5)
                if time.monotonic() - found_at > LOOK_EVERY_S:
                    memory_bytes, found_at = max(memory_bytes, self._memory_bytes()), time.monotonic()
                views = [platform.run(one["run"]) for one in views]
            took_s = time.monotonic() - began
            if wrong := [one for one in views if one["state"] != "succeeded"]:
                raise RunFailed(f"a run of {each} agents is {wrong[0]['state']}: {wrong[0].get('error')}")
        step_ms = {name: 1e3 * cpu_s / (agents * STEPS) for name, cpu_s in used_s.items()}
        done = sum(one["tasks"]["work"]["items"]["done"] for one in views)
        return Batch(agents - done, took_s, memory_bytes, self._model("/seen"), step_ms)


def size_rows(fleet: Fleet, *, large: bool) -> Iterator[Row]:
    fleet.warm_up()
    rounds = [fleet.batch(100, concurrency=CONCURRENCY).all_ms for _ in range(3)]
    yield measured(BENCH, FLEET, rounds, "ms")
    small_ms = statistics.median(rounds)
    for agents in (1_000, 10_000) if large else (1_000,):
        batch, name = fleet.batch(agents, concurrency=CONCURRENCY), f"{agents:,} agents"
        yield Row(BENCH, f"CPU of a step, {name}", batch.all_ms, "ms", "100 agents", small_ms, 1.3 * small_ms)
    yield from outcome_rows(BENCH, name, batch, agents)


def outcome_rows(bench: str, name: str, batch: Batch, agents: int) -> Iterator[Row]:
    yield Row(bench, f"{name}: time for all {agents * STEPS:,} steps", batch.took_s, "s", goal=300)
    yield Row(bench, f"{name}: peak memory", batch.memory_bytes / 2**30, "GiB", goal=3)
    yield Row(bench, f"{name}: failed", batch.failed, "", goal=0)


def limit_rows(fleet: Fleet) -> Iterator[Row]:
    batch, name = fleet.batch(1_000, runs=2, limit=TOKENS_PER_MINUTE), "1,000 agents under a rate limit"
    seen = batch.seen
    yield Row(BENCH, f"{name}: failed", batch.failed, "", goal=0)
    yield Row(
        BENCH,
        f"{name}: part of it used",
        100 * seen["tokens"] / seen["allowed"],
        "%",
        goal=90,
        more_is_better=True,
    )
    yield Row(
        BENCH, f"{name}: requests refused", 100 * seen["refused"] / (seen["refused"] + seen["steps"]), "%"
    )


def node_rows(fleet: Fleet) -> Iterator[Row]:
    fleet.warm_up()
    batch, name = (
        fleet.batch(1_500, capability="ask_stream", concurrency=CONCURRENCY),
        "three nodes, streamed",
    )
    control = {process: ms for (node, process, _), ms in batch.step_ms.items() if node == CONTROL_NODE}
    own_ms = sum(ms for process, ms in batch.step_ms.items() if process.node)
    busiest = sorted(control.items(), key=lambda one: -one[1])
    note = ", ".join(f"{process} {ms:.2f} ms" for process, ms in busiest[:4])
    yield Row(BENCH, f"{name}: CPU of a step", batch.all_ms, "ms")
    yield Row(BENCH, f"{name}: control node's share", 100 * sum(control.values()) / own_ms, "%", goal=25)
    yield Row(
        BENCH,
        f"{name}: computed ceiling",
        1e3 / busiest[0][1],
        "steps/s",
        goal=2_000,
        more_is_better=True,
        note=note,
    )


def autoscaling_rows(fleet: Fleet) -> Iterator[Row]:
    batch, name = fleet.batch(1_500), "1,500 agents, autoscaling from zero"
    workers = {one.node for one, ms in batch.step_ms.items() if ms > batch.all_ms / 20} - {"", CONTROL_NODE}
    yield Row(BENCH, f"{name}: time", batch.took_s, "s")
    yield Row(BENCH, f"{name}: nodes at work", len(workers), "", goal=3, more_is_better=True)
    yield Row(BENCH, f"{name}: failed", batch.failed, "", goal=0)
