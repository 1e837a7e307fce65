"""Work that is not durable acts once on the real platform, across an approval and kill -9 (semantics W30, E13)."""

from __future__ import annotations

import pytest
from ray_kit import kill9, pids, until
from test_ray_explicit_rules import approved, no_sandbox

from aip.errors import ApprovalNeeded

pytestmark = pytest.mark.ray

AGENTS = """
from dataclasses import dataclass

import aip

@dataclass
class Books:
    balance: int = 100

    def take(self, usd: int) -> int:
        self.balance -= usd
        return self.balance

class Account(aip.Agent):
    State = Books

    @aip.capability(effect=True, approval=aip.Approval("role:editor"))
    async def refund(self, usd: int) -> str:
        return f"refunded {usd}"

    @aip.capability
    async def take(self, usd: int, ctx: aip.Context) -> int:
        return await ctx.update(Books.take, usd)

    @aip.capability
    async def close(self, usd: int, ctx: aip.Context) -> list:
        left = await ctx.update(Books.take, usd)
        await ctx.call("account/bob", "take", {"usd": 1})
        await ctx.send("account/bob", {"usd": 2}, "take", idempotency_key="fee")
        return [left, await ctx.call_own("refund", {"usd": usd})]
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: acts-{isolation}}}
agents:
  account: {{use: "acting_accounts:Account", isolation: {isolation}}}
"""


@pytest.mark.parametrize("isolation", ["cell", pytest.param("container", marks=no_sandbox)])
def test_each_act_counts_once_across_an_approval_and_a_crash(platform, tmp_path, isolation):
    (tmp_path / "acting_accounts.py").write_text(AGENTS)
    (tmp_path / "plan.yaml").write_text(PLAN.format(isolation=isolation))
    run, account = platform.submit(tmp_path / "plan.yaml", {}), f"acts-{isolation}.account"
    try:
        list(platform.watch(run))
        with pytest.raises(ApprovalNeeded) as needed:
            platform.call(f"{account}/ada", "close", {"usd": 30})
        until(lambda: platform.call(f"{account}/bob", "take", {"usd": 0}) == 97)
        kill9(pids(platform)["checkpoint-0"])
        assert approved(platform, needed.value.details["message_id"]) == [70, "refunded 30"]
        assert platform.call(f"{account}/bob", "take", {"usd": 2}, idempotency_key="fee") == 97
        assert [platform.call(f"{account}/{name}", "take", {"usd": 0}) for name in ("ada", "bob")] == [70, 97]
    finally:
        platform.cancel(run)
