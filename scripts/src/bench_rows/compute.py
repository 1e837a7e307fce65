"""Services, the agents of plans without tasks: their first call after a sleep, and a call to one that is awake.

The platform ends idle processes after a second, so that the service sleeps between two rounds. It has neither a process of its
run nor a cell then.
"""

from __future__ import annotations

import statistics
import time
from collections.abc import Iterator

from aip import client
from aip.results.platform import ProcessTree
from aip.storage.settings.file import FILE

from . import bare_ray_start
from .row import Row, measured
from .stage import Stage, temporary_home

BENCH = "compute"
SOON = "limits: {idle_passivate_s: 1, idle_pool_s: 1, idle_run_s: 1}"
ROUNDS = 5
CALL_ROUNDS, COUNT = 15, 200  # Short rounds, in turn, so that a busy moment meets both kinds of calls.
ASLEEP_WITHIN_S = 120.0
WAKE_GOAL = 3.0  # Times a new actor of a bare Ray that answers.
SERVICE = """
apiVersion: aip/v3
kind: Plan
metadata: {name: desk}
agents: {echo: {use: "agents:Echo"}}
"""
ASK = f"""
apiVersion: aip/v3
kind: Plan
metadata: {{name: ask}}
inputs: {{targets: {{type: array}}}}
agents: {{asker: {{use: "agents:Asker"}}}}
tasks:
  measure:
    agent: asker
    capability: compare
    with: {{targets: "${{{{ inputs.targets }}}}", rounds: {CALL_ROUNDS}, count: {COUNT}}}
outputs: {{measured: "${{{{ tasks.measure.output }}}}"}}
"""


def rows() -> list[Row]:
    with temporary_home() as home:
        home.make()
        (home.root / FILE).write_text(SOON)
        with client.connect(home, start=True) as platform:
            stage = Stage(home, platform)
            service = stage.plan("desk", SERVICE)
            run = platform.submit(service, {})
            woken = [_first_call_s(stage, run) for _ in range(ROUNDS)]
            served = next(one["type"] for one in platform.types() if one["type"].startswith("desk.echo@"))
            ask = stage.plan("ask", ASK)
            apart = stage.plan("apart", SERVICE)  # Other code, so that its agents have cells of their own.
            apart.with_name("agents.py").write_text(apart.with_name("agents.py").read_text() + "\n")
            plain = platform.deploy(apart.parent, "agents:Echo")
            asked = stage.run(ask, {"targets": [plain, f"{served}/any"]})
            between_us, called_us = asked.view["outputs"]["measured"]
    bare_s = statistics.median(bare_ray_start.measure(ROUNDS).actors_s)
    cells_us = statistics.median(between_us)
    return [
        measured(
            BENCH,
            "first call to a sleeping service",
            woken,
            "s",
            reference="a new Ray actor answers",
            reference_value=bare_s,
            goal=WAKE_GOAL * bare_s,
        ),
        measured(
            BENCH,
            "call to a service that is awake, p50",
            called_us,
            "us",
            reference="call between two cells",
            reference_value=cells_us,
            note="through the process of its run",
        ),
    ]


def _first_call_s(stage: Stage, run: str) -> float:
    """Wait until nothing of the service runs, then call it."""
    until = time.monotonic() + ASLEEP_WITHIN_S
    own = "cell-", f"run-{run}"
    while any(name.startswith(own) for name in _running(stage.platform.status()["tree"])):
        if time.monotonic() > until:
            raise AssertionError("the service does not sleep")
        time.sleep(0.2)
    began = time.perf_counter()
    stage.platform.call("desk.echo/any", "echo", {"n": 1})
    return time.perf_counter() - began


def _running(node: ProcessTree) -> Iterator[str]:
    """The names of all processes of the platform."""
    if node["pid"]:
        yield node["name"]
    for child in node["children"]:
        yield from _running(child)
