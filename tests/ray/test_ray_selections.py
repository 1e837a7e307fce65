"""The inbox lists and decides dead letters across the processes of a platform on Ray."""

from pathlib import Path

import pytest
from ray_kit import until

pytestmark = pytest.mark.ray

AGENTS = """
import aip


class Porter(aip.Agent):
    @aip.capability(durable=True)
    async def carry(self, order: str, ctx: aip.Context) -> None:
        await ctx.effect("lift", len, order)
        raise aip.errors.Denied("too heavy")
"""
PLAN = "{apiVersion: aip/v3, kind: Plan, metadata: {name: depot}, agents: {porter: {use: 'depot:Porter'}}}"


def test_dead_letters_have_their_cause_and_acts_and_are_dismissed_together(platform, tmp_path: Path):
    (tmp_path / "depot.py").write_text(AGENTS)
    (tmp_path / "plan.yaml").write_text(PLAN)
    run = platform.submit(tmp_path / "plan.yaml", {})
    until(lambda: platform.run(run)["state"] == "serving")
    ids = {platform.send(f"depot.porter/{order}", order) for order in "abc"}
    rows = until(lambda: len(rows := platform.inbox(agent="depot", cause="refused")) == 3 and rows)
    assert {(row["id"], row["cause"], row["acts"][0]["effect"]) for row in rows} == {
        (id, "refused.denied", "lift") for id in ids
    }
    assert {
        item["id"] for item in platform.decide_inbox("dismiss", agent="depot")["items"] if item["done"]
    } == ids
    assert platform.inbox([*ids]) == []
    platform.cancel(run)
