"""Effects that are kept, because their receiver is away: from the agent through the effect gateway to the broker's journal and
back, beside the group commit of as many writers on the same disk.
"""

from __future__ import annotations

import asyncio

from aip.actors.launch.ray_head import free_port

from .messages import commit_s
from .row import Row, measured, spread
from .stage import Stage

BENCH = "compute"
ROUNDS = 5
COUNT = 256  # In each round.
AT_ONCE = (1, 16)
CONNECTORS = """
connectors:
  away: {{connector: http, allow: [{{url: "{url}", methods: [POST]}}], private: [127.0.0.1/32], keep: 1h}}
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: kept}
inputs: {url: {type: string}, first: {type: string}, at_once: {type: integer}, count: {type: integer}}
agents: {till: {use: "agents:Till", effects: [away]}}
tasks:
  sell:
    agent: till
    capability: sell
    with: {url: "${{ inputs.url }}", first: "${{ inputs.first }}", at_once: "${{ inputs.at_once }}", count: "${{ inputs.count }}"}
outputs: {rate: "${{ tasks.sell.output }}"}
"""


def rows(stage: Stage) -> list[Row]:
    url = f"http://127.0.0.1:{free_port()}/sales"
    (stage.home.root / "effects.yaml").write_text(CONNECTORS.format(url=url))
    plan, found = stage.plan("kept", PLAN), []

    def kept_per_s(at_once: int, first: str, count: int = COUNT) -> float:
        inputs = {"url": url, "first": first, "at_once": at_once, "count": count}
        return float(stage.run(plan, inputs).view["outputs"]["rate"])

    kept_per_s(1, "warm", 16)
    for at_once in AT_ONCE:
        rates, floors = [], []
        for round_ in range(ROUNDS):  # In turn, so that a busy disk slows both.
            folder = stage.home.root / "floor" / f"kept-{at_once}-{round_}"
            floors.append(COUNT / asyncio.run(commit_s(folder, at_once, COUNT)))
            rates.append(kept_per_s(at_once, f"{at_once}-{round_}"))
        floor = spread(floors).median
        found.append(
            measured(
                BENCH,
                f"kept effects, {at_once} at once",
                rates,
                "effects/s",
                reference="group commit alone, as many writers",
                reference_value=floor,
                more_is_better=True,
            )
        )
    return found
