"""Does anything reach the outside after `aip kill` has returned: ten thousand live agents, their effects, and an HTTP sink.

A real platform: the agents live in real cells, each effect takes the whole way (a message, its turn, stamp, grant, policy,
ledger, audit, fence), and the sink is a process outside that notes each request's arrival by the clock that all processes share.
An order is raised as `aip kill` raises it, and returns when that would; the latest arrival is compared with that moment.

    nothing else                      the order alone
    the kill switch is dead           its process is ended with SIGKILL, and the order raised before it is back
    a cell is frozen                  SIGSTOP before the order, SIGCONT after it: what it had begun must not go on
    the gateway is frozen             the same; where it stood inside its one step `aip kill` names it, and that is counted apart

What the order covers is the agents' type. An arrival is when the sink's kernel had the bytes; one that was on the wire when the
order returned counts against us.

Before the first order effects flow for a while: what is offered, what is committed, and what an effect costs in processor time.
Beside it a bare client posts the same to the same sink (`bare_http.py`), just before the agents are woken.
"""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from pathlib import Path

from aip.actors.records import processes
from aip.actors.records.health import Health, read_all
from aip.base.ids import base_type
from aip.governance.audit import log_path, read
from aip.governance.kill import operations

from . import bare_http, sink
from .row import Row, measured, quantile
from .stage import Stage

BENCH = "kill"
AGENTS = 10_000
OFFERED_PER_S = 5_000
# Of one message: what is offered is effects, and a message each would cost the driver a processor.
EFFECTS_EACH = 10
CONCURRENCY = 512
ROUNDS = 30  # Of each way; with fewer than 100 the 99th percentile is the worst of all.
ROUNDS_LARGE = 110
GOAL_MS = 50.0
STEADY_S = 10.0  # Effects flow so long before the first order of all.
FLOW_S = 0.3  # Effects flow so long before an order.
QUIET_S = 0.4  # And so long is listened after one.
FIRST_S = 300.0  # Until the first effect: the agents are woken before it.
WAIT_S = 60.0
BY = "user:bench"

EFFECTS = """
connectors:
  sink:
    connector: http
    allow: [{{url: "http://127.0.0.1:{port}/**", methods: [POST]}}]
    private: [127.0.0.0/8]
    keep_alive_s: 5
    concurrency: {concurrency}
    rate_per_s: 100000
    burst: 100000
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: hitting}}
agents:
  asker: {{use: "agents:Asker", density: {density}}}
  generator: {{use: "agents:LoadGenerator", isolation: process}}
  sender: {{use: "agents:EffectSender", density: {density}, effects: [sink]}}
tasks:
  live: {{agent: sender, capability: prefix}}
  wake:
    agent: asker
    capability: wake
    timeout: 5m
    with: {{prefix: "${{{{ tasks.live.output }}}}", count: {agents}}}
  offer:
    agent: generator
    capability: offer
    timeout: 15m
    needs: [wake]
    with:
      {{prefix: "${{{{ tasks.live.output }}}}", agents: {agents}, url: "{url}", per_s: {per_s}, each: {each}, folder: "{folder}"}}
"""


@dataclass(frozen=True, slots=True)
class Heard:
    """One order: the time to raise it, and the delay of the last arrival after its return."""

    way: str
    raising_ms: float
    late_ms: float
    late: int
    revision: int  # Of the fence while the order stood.
    named: bool  # A gateway that stood inside its one step, which `aip kill` says.


@dataclass(frozen=True, slots=True)
class Flow:
    """Effects while no order is in force."""

    seconds: float
    arrived: int
    tally: Mapping[str, int]
    gateway_cpu_s: float
    platform_cpu_s: float  # Of all its processes, the driver's and Ray's included.


@dataclass(slots=True)
class Measured:
    agents: int
    cells: int
    floor: bare_http.Posted
    flow: Flow
    heard: list[Heard] = field(default_factory=list)
    stale: int = 0
    done: int = 0
    raced: int = 0


def rows(stage: Stage, *, agents: int = AGENTS, rounds: int = ROUNDS) -> list[Row]:
    """`stage` must be fresh: its gateway reads the connectors at its first effect."""
    return rows_of(measure(stage, agents, rounds))


def rows_of(found: Measured) -> list[Row]:
    return [
        *(_late_row(found, way) for way in WAYS),
        Row(
            BENCH, "effects committed with a stale epoch", found.stale, "effects", goal=0,
            note=f"of {found.done:,} done, by the fence's revision in their audit entries; {found.raced} raced an order",
        ),
        Row(BENCH, "effects that arrived after the order had returned", sum(one.late for one in found.heard), "effects"),
        measured(
            BENCH, "raising an order, durable, gateways settled", [one.raising_ms for one in found.heard], "ms",
            note="what `aip kill` does, under load; without the start of its process",
        ),
        *_rate_rows(found),
    ]  # fmt: skip


def _late_row(found: Measured, way: str) -> Row:
    late_ms = [one.late_ms for one in found.heard if one.way == way and not one.named]
    named = sum(one.named for one in found.heard if one.way == way)
    note = f"{found.agents:,} live agents in {found.cells} cells; 99th percentile of {len(late_ms)} orders"
    if len(late_ms) < 100:
        note += ", so the worst of them"
    if named:
        note += f"; {named} more, of which `aip kill` said that a gateway stood in its step, not counted"
    return Row(
        BENCH, f"last arrival after `aip kill`, {way}, p99", quantile(late_ms, 0.99) if late_ms else None, "ms",
        goal=GOAL_MS, low=min(late_ms, default=None), high=max(late_ms, default=None), note=note,
    )  # fmt: skip


def _rate_rows(found: Measured) -> list[Row]:
    flow, floor = found.flow, found.floor
    others = ", ".join(
        f"{count:,} {code}" for code, count in sorted(flow.tally.items()) if code not in ("offered", "done")
    )
    offered, done = (flow.tally.get(name, 0) / flow.seconds for name in ("offered", "done"))
    arrived = max(1, flow.arrived)
    return [
        Row(
            BENCH, "effects offered", offered, "effects/s", goal=OFFERED_PER_S, more_is_better=True,
            note=f"asked of live agents for {flow.seconds:.0f} s while no order stands, {EFFECTS_EACH} with each message",
        ),
        Row(
            BENCH, "effects committed", flow.arrived / flow.seconds, "effects/s", goal=OFFERED_PER_S, more_is_better=True,
            reference="the same posts by a bare client", reference_value=floor.per_s,
            note=f"arrived at the sink; {done:,.0f}/s were answered to their agents; the others: {others or 'none'}",
        ),
        Row(
            BENCH, "processor time of an effect, gateway", flow.gateway_cpu_s / arrived * 1e6, "us",
            reference="of a post by the bare client", reference_value=floor.cpu_us,
            note=f"all processes of the platform, driver and Ray included: {flow.platform_cpu_s / arrived * 1e6:,.0f} us",
        ),
    ]  # fmt: skip


# One measurement ----------------------------------------------------------------------------------------------------------


def measure(stage: Stage, agents: int, rounds: int, per_s: int = OFFERED_PER_S) -> Measured:
    folder = stage.home.root / "hitting"
    folder.mkdir(parents=True)
    with _sink(folder / "arrivals") as (port, words):
        floor = bare_http.post(port)
        posted = words[0]
        effects = EFFECTS.format(port=port, concurrency=CONCURRENCY)
        (stage.home.root / "effects.yaml").write_text(effects)
        plan = stage.plan(
            "hitting",
            PLAN.format(
                density=max(2, agents // 2 + agents // 20), agents=agents, per_s=per_s, each=EFFECTS_EACH, folder=folder,
                url=f"http://127.0.0.1:{port}/",
            ),
        )  # fmt: skip
        with stage.running(plan, timeout_s=900.0):
            try:
                _until(lambda: words[0] > posted, FIRST_S)
                flow = _flow(stage, words, folder)
                heard = [_order(stage, words, way) for _ in range(rounds) for way in WAYS]
                cells = [page for page in _pages(stage) if page.name.startswith("cell-") and page.agents > 1]
            finally:
                (folder / "stop").touch()
        found = Measured(sum(page.agents for page in cells), len(cells), floor, flow, heard)
        _count_done(stage, found)
    return found


def _flow(stage: Stage, words: memoryview, folder: Path) -> Flow:
    _flowing(words)
    began, arrived, counted, used = time.monotonic(), words[0], _tally(folder), _cpu_s(stage)
    time.sleep(STEADY_S)
    seconds, arrived = time.monotonic() - began, words[0] - arrived
    tally = {what: count - counted.get(what, 0) for what, count in _tally(folder).items()}
    now = _cpu_s(stage)
    spent = {pid: cpu_s - used.get(pid, 0.0) for pid, cpu_s in now.items()}
    gateway = sum(spent.get(page.pid, 0.0) for page in _pages(stage) if page.name == "effects")
    return Flow(seconds, arrived, tally, gateway, sum(spent.values()))


def _cpu_s(stage: Stage) -> dict[int, float]:
    return {process.pid: process.cpu_s for process in processes.process_costs(stage.home)}


def _order(stage: Stage, words: memoryview, way: str) -> Heard:
    _flowing(words)
    frozen = WAYS[way](stage)
    try:
        target = base_type(
            next(one["type"] for one in stage.platform.types() if one["type"].startswith("effect-sender"))
        )
        began_ns = time.monotonic_ns()
        operations.raise_order(stage.home, target, "benchmark", BY, time.time())
        named = operations.unsettled(stage.home)
        returned_ns = time.monotonic_ns()
        revision = operations.fence_of(stage.home).revision()
        time.sleep(QUIET_S)
    finally:
        for pid in frozen:
            os.kill(pid, signal.SIGCONT)
    if frozen:
        time.sleep(QUIET_S)
    late = _after(words, returned_ns)
    operations.lift_alone(stage.home, target, "benchmark", "bench", time.time())
    last_ms = (max(late) - returned_ns) / 1e6 if late else 0.0
    return Heard(way, (returned_ns - began_ns) / 1e6, last_ms, len(late), revision, bool(named))


def _after(words: memoryview, moment_ns: int) -> list[int]:
    """Arrivals since then, the newest first."""
    found = []
    for index in range(words[0], 0, -1):
        if words[index] <= moment_ns:
            break
        found.append(words[index])
    return found


def _flowing(words: memoryview) -> None:
    """Until effects arrive again, and a while longer: an order comes in the middle of them."""
    count = words[0]
    _until(lambda: words[0] > count + 10)
    time.sleep(FLOW_S)


# What is done before an order -----------------------------------------------------------------------------------------------


def _nothing(stage: Stage) -> list[int]:
    return []


def _kill_the_switch(stage: Stage) -> list[int]:
    for page in _pages(stage):
        if page.name == "kill":
            os.kill(page.pid, signal.SIGKILL)
    return []


def _freeze_a_cell(stage: Stage) -> list[int]:
    return _frozen([page.pid for page in _pages(stage) if page.name.startswith("cell-") and page.agents][:1])


def _freeze_the_gateway(stage: Stage) -> list[int]:
    return _frozen([page.pid for page in _pages(stage) if page.name == "effects"])


def _frozen(pids: list[int]) -> list[int]:
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    return pids


WAYS: dict[str, Callable[[Stage], list[int]]] = {
    "nothing else": _nothing,
    "the kill switch is dead": _kill_the_switch,
    "a cell is frozen": _freeze_a_cell,
    "the gateway is frozen": _freeze_the_gateway,
}


def _pages(stage: Stage) -> list[Health]:
    """The pids of our live processes."""
    ours = {process.pid for process in processes.process_costs(stage.home)}
    return [page for page in read_all(stage.home.platform / "health") if page.pid in ours]


# What is told of it ---------------------------------------------------------------------------------------------------------


def _count_done(stage: Stage, found: Measured) -> None:
    """By the audit log: an effect whose fence's revision is one at which the order stood was committed with a stale epoch."""
    standing = {str(one.revision) for one in found.heard}
    for entry in read(log_path(stage.home.audit)):
        if entry["kind"] == "effect.done":
            found.done += 1
            found.raced += entry["detail"]["raced"]
            found.stale += entry["detail"]["fence"] in standing


def _tally(folder: Path) -> dict[str, int]:
    total: dict[str, int] = {}
    for path in folder.glob("tally-*.json"):
        for what, count in json.loads(path.read_text()).items():
            total[what] = total.get(what, 0) + count
    return total


@contextmanager
def _sink(path: Path) -> Iterator[tuple[int, memoryview]]:
    words = sink.page(path)
    process = subprocess.Popen(
        [sys.executable, sink.__file__, str(path)], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    try:
        assert process.stdout is not None
        yield int(process.stdout.readline()), words
    finally:
        process.kill()
        process.communicate()


def _until(holds: Callable[[], bool], wait_s: float = WAIT_S) -> None:
    deadline = time.monotonic() + wait_s
    while not holds():
        if time.monotonic() > deadline:
            raise RuntimeError(f"no effect arrived within {wait_s:g} s")
        time.sleep(0.01)
