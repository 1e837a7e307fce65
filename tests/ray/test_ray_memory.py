"""Memories on the real platform: known without a deployment, for all runs, also after kill -9."""

from __future__ import annotations

from pathlib import Path

import pytest
from ray_kit import kill9, pids, until

pytestmark = pytest.mark.ray

EXAMPLES = Path(__file__).parents[2] / "examples"
AGENTS = """
import aip


class Friend(aip.Agent):
    @aip.capability
    async def ask(self, whose: str, ctx: aip.Context) -> list[str]:
        return [hit["run"] for hit in await ctx.memory(whose).recall(query="allergic to nuts")]


class Counter(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.count = ctx.restored or 0

    @aip.capability
    async def add(self, ctx: aip.Context) -> int:
        self.count += 1
        await ctx.checkpoint(self.count)
        return self.count
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: friends}
inputs: {user: {type: string}}
agents:
  friend: {use: "memory_friends:Friend"}
  counter: {use: "memory_friends:Counter", key: "${{ inputs.user }}"}
tasks:
  ask: {agent: friend, capability: ask, with: {whose: "${{ inputs.user }}"}}
  count: {agent: counter, capability: add}
outputs: {runs: "${{ tasks.ask.output }}", count: "${{ tasks.count.output }}"}
"""


def outputs(platform, plan, **inputs):
    run = platform.submit(plan, inputs)
    *_, view = platform.watch(run)
    assert view["state"] == "succeeded", view["error"]
    return run, view["outputs"]


@pytest.mark.slow
def test_memory_is_shared_between_runs_across_kill_9(platform, tmp_path):
    plan, ada = EXAMPLES / "assistant" / "plan.yaml", "ada@example.org"
    first, _ = outputs(platform, plan, user=ada, say="I am allergic to nuts")
    (cell,) = [name for name in pids(platform) if name.startswith("cell-000000000000-")]
    old = pids(platform)[cell]
    kill9(old)
    until(lambda: pids(platform).get(cell) not in (None, old))
    _, told = outputs(platform, plan, user=ada, say="Am I allergic to anything?")
    assert "“I am allergic to nuts”" in told["answer"]
    (tmp_path / "memory_friends.py").write_text(AGENTS)
    (tmp_path / "plan.yaml").write_text(PLAN)
    counts = [outputs(platform, tmp_path / "plan.yaml", user=ada)[1] for _ in range(2)]
    assert counts == [{"runs": [first], "count": 1}, {"runs": [first], "count": 2}]
    assert platform.call("memory/ada@example.org", "erase", {"person": ada}) == 1
    assert not any((platform.home.root / "memory").rglob("*ada*"))
