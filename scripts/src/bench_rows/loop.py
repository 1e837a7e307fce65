"""The loop of an `LLMAgent` in a service: ten calls of a model that answers at once, and nine of a tool."""

from __future__ import annotations

import statistics
import subprocess
import sys
import time

from .peers import LOOP, SCRIPTS
from .row import Row, measured
from .stage import RunFailed, Stage

BENCH = "loop"
STEPS = 10  # As `loop_endpoint.py` makes them.
ROUNDS, WARM_UP, LOOPS = 3, 3, 10
SERVICE = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: loop}}
limits: {{budget: {{tokens: 100000000}}}}
models:
  quick: {{base_url: "{url}", model: quick, max_output_tokens: 100}}
agents:
  looker: {{use: "looker:Looker"}}
"""
# A module of its own, so that the agents of other benchmarks do not import the models.
LOOKER = f'''
import aip


class Looker(aip.LLMAgent):
    model = "quick"
    steps_max = {STEPS}

    @aip.capability
    async def look(self, n: int) -> int:
        """Look a number up."""
        return n
'''


def rows(stage: Stage) -> list[Row]:
    command = [sys.executable, str(SCRIPTS / "loop_endpoint.py")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as endpoint:
        assert endpoint.stdout is not None
        plan = stage.plan("loop", SERVICE.format(url=endpoint.stdout.readline().strip()))
        plan.with_name("looker.py").write_text(LOOKER)
        stage.platform.submit(plan, {})
        for _ in range(WARM_UP):
            _step_ms(stage)
        cpu_s = stage.cpu_s()
        rounds = [statistics.median(_step_ms(stage) for _ in range(LOOPS)) for _ in range(ROUNDS)]
        cpu_ms = 1e3 * (stage.cpu_s() - cpu_s) / (ROUNDS * LOOPS * STEPS)
    checks = ", ".join(stage.platform.status()["checks"])
    note = f"{cpu_ms:.1f} ms CPU each, the whole platform; checks: {checks}, audit; budget drawn on"
    return [measured(BENCH, LOOP, rounds, "ms", note=note)]


def _step_ms(stage: Stage) -> float:
    began = time.perf_counter()
    answer = stage.platform.call("loop.looker/any", "ask", {"prompt": "Go."})
    took_s = time.perf_counter() - began
    if answer != f"done after {STEPS} steps":
        raise RunFailed(f"the loop answered {answer!r}")
    return 1e3 * took_s / STEPS
