"""Several nodes: the cost of messages between them, and ten thousand new agents while messages flow.

The nodes are processes of this machine (`aip up --nodes`): two cores carry all of them, so a figure here is the cost of a call
and not what a network does. `flow_rows` lets Ray's autoscaler find out how many nodes the agents need; one agent asks them all
the time, from before the first node is there until all of them are, and every answer it got is looked for again at the end."""

from __future__ import annotations

import time

from aip.actors.launch.ray_head import LaunchOptions

from . import ask, bare_ray
from .row import Row, measured, spread
from .stage import Stage

BENCH = "cluster"
BETWEEN = LaunchOptions(
    nodes=2, slots_per_node=8
)  # A cell of the asking plan wants 8: one fits on each node.
NODES_MAX = 5
FLOW = LaunchOptions(nodes_max=NODES_MAX, slots_per_node=2_500, node_idle_s=30.0)
AGENTS = 10_000
DENSITY = 500
# Each is journaled before it is answered; enough to meet every agent some times while nodes come.
PER_S = 400
FLOW_S = 150.0
GONE_WITHIN_S = 300.0
CHAIN = 50
CROSS_GOAL = 2.0  # Times the bare Ray call.

CHAIN_PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: chain}
agents: {worker: {use: "agents:Worker", density: 8}}
tasks:
"""
FLOW_PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: flow}}
agents:
  flow: {{use: "agents:Flow", density: {density}}}
  keeper: {{use: "agents:Keeper", density: {density}}}
tasks:
  run:
    agent: flow
    capability: run
    timeout: 15m
    with: {{agents: {agents}, seconds: {seconds}, per_s: {per_s}}}
outputs: {{found: "${{{{ tasks.run.output }}}}"}}
"""


def between_rows(stage: Stage, *, rounds: int = 3, count: int = 1_000) -> list[Row]:
    """Calls between nodes beside bare Ray calls, and a chain of tasks."""
    plan = stage.plan("ask", ask.PLAN.format(budget="", may="", rounds=rounds, count=count))
    ask.spread_out(stage, plan)
    asked = ask.measure(stage, plan, here=False)
    bare = bare_ray.rounds(stage.record, ask.RAY_COUNT, ask.RAY_ROUNDS)
    call_us = spread([found["p50_us"] for found in bare]).median
    calls_per_s = spread([found["per_s"] for found in bare]).median
    one, many = ([found[part] for found in asked] for part in ("one", "many"))
    chain = [_chain_s(stage) / CHAIN * 1e3 for _ in range(rounds)]
    return [
        measured(
            BENCH,
            "ask between two nodes, p50",
            [found["p50_us"] for found in one],
            "us",
            reference="bare Ray actor call",
            reference_value=call_us,
            goal=CROSS_GOAL * call_us,
            note="there and back are two Ray calls; policy, kill and budget asked on both sides",
        ),
        measured(
            BENCH,
            "asks between two nodes, many at once",
            [found["per_s"] for found in many],
            "asks/s",
            reference="bare Ray calls, many at once",
            reference_value=calls_per_s,
            more_is_better=True,
        ),
        measured(
            BENCH,
            f"a task of a chain of {CHAIN}, its agent on another node than the run",
            chain,
            "ms",
            note="from RunAccepted to RunFinished; each is journaled before it is dispatched",
        ),
    ]


def _chain_s(stage: Stage) -> float:
    steps = [
        f"  t{number}: {{agent: worker, capability: step, needs: [t{number - 1}]}}"
        for number in range(1, CHAIN)
    ]
    plan = CHAIN_PLAN + "\n".join(["  t0: {agent: worker, capability: step}", *steps]) + "\n"
    return stage.run(stage.plan("chain", plan)).run_s


def flow_rows(stage: Stage, *, agents: int = AGENTS, seconds: float = FLOW_S) -> list[Row]:
    """Agents start and nodes are added; then the agents end, and the nodes are removed."""
    text = FLOW_PLAN.format(density=DENSITY, agents=agents, seconds=seconds, per_s=PER_S)
    with stage.running(stage.plan("flow", text), timeout_s=seconds * 4 + 300) as ended:
        nodes_most = 0
        while (view := ended()) is None:
            nodes_most = max(nodes_most, _nodes(stage))
            time.sleep(1.0)
    found = view["outputs"]["found"]
    began = time.monotonic()
    while _nodes(stage) and time.monotonic() - began < GONE_WITHIN_S:
        time.sleep(1.0)
    gone_s = time.monotonic() - began if not _nodes(stage) else None
    answered = (
        f"{found['answered']:,} answers over {seconds:.0f} s, {found['refused']:,} errors: {found['errors']}"
    )
    return [
        Row(BENCH, f"live agents at once, of {agents:,}", found["living"], "agents", goal=agents, more_is_better=True,
            note=f"on up to {nodes_most} nodes that the autoscaler started; {answered}"),
        Row(BENCH, "acknowledged messages that were lost", found["lost"], "messages", goal=0,
            note="each answer was looked for again in its agent's state"),
        Row(BENCH, "an ask while nodes come, p50", found["p50_ms"], "ms", note=f"p99 {found['p99_ms']:.0f} ms"),
        Row(BENCH, "until the last node had gone", gone_s, "s",
            note=f"idle cells stay warm for 2 min, idle nodes for {FLOW.node_idle_s:.0f} s"),
    ]  # fmt: skip


def _nodes(stage: Stage) -> int:
    """Beside the control node."""
    states = [node["state"] for node in stage.platform.status()["nodes"].values()]
    return len(states) - states.count("lost") - 1
