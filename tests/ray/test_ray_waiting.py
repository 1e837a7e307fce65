"""Calls of a service that wait for an approval and a time, on the real platform."""

from __future__ import annotations

from pathlib import Path

import pytest
from ray_kit import kill9, pids, until

from aip.actors.launch import launcher
from aip.client import Platform, connect
from aip.client.local import whoami
from aip.errors import ApprovalNeeded
from aip.orchestration.stored_runs import stored_run
from aip.storage.settings import Home

pytestmark = pytest.mark.ray

AGENTS = """
import aip

class Till(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        await ctx.send(ctx.agent, {}, "tick", every=1, key="tick")

    @aip.capability
    async def tick(self) -> str:
        return "tock"

    @aip.capability(effect=True, approval=aip.Approval("role:editor"))
    async def refund(self, usd: float) -> str:
        return f"paid {usd}"

    @aip.capability(durable=True)
    async def settle(self, usd: float, ctx: aip.Context) -> str:
        paid = await ctx.call_own("refund", {"usd": usd})
        await ctx.sleep(3)
        return paid
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: refunds}
agents:
  till: {use: "tills:Till"}
"""


def test_a_call_of_a_service_goes_on_after_its_approval_and_its_sleep(
    platform: Platform, tmp_path: Path
) -> None:
    (tmp_path / "tills.py").write_text(AGENTS)
    (tmp_path / "plan.yaml").write_text(PLAN)
    run = platform.submit(tmp_path / "plan.yaml", {})
    list(platform.watch(run))

    def of_till(state: str, capability: str) -> list[str]:
        found = platform.messages(state)
        return [one["message"] for one in found if one["capability"] == capability and run in one["sender"]]

    try:
        with pytest.raises(ApprovalNeeded) as needed:
            platform.call("refunds.till/ada", "settle", {"usd": 80.0})
        id, key = needed.value.details["message_id"], needed.value.details["idempotency_key"]
        kill9(pids(platform)["broker"])
        (waiting,) = [one for one in platform.waiting_messages() if one["run"] == run]
        assert (waiting["message"], waiting["arguments"], waiting["mine"]) == (id, {"usd": 80.0}, True)
        assert platform.decide_message(id, waiting["approval"])["by"] == whoami()
        until(lambda: platform.message(id)["ended_at"])
        assert platform.message(id)["answer"] == "paid 80.0"
        assert platform.call("refunds.till/ada", "settle", {"usd": 80.0}, idempotency_key=key) == "paid 80.0"
        until(lambda: len(of_till("done", "tick")) > 1)
        assert len(of_till("scheduled", "tick")) == 1
    finally:
        platform.cancel(run)
    until(lambda: not of_till("scheduled", "tick"))


NAP = """
import aip

class Sleeper(aip.Agent):
    @aip.capability(durable=True)
    async def nap(self, ctx: aip.Context) -> None:
        await ctx.sleep(30)
"""


@pytest.mark.nightly
@pytest.mark.apart
def test_a_run_that_sleeps_keeps_an_idle_platform_up(tmp_path: Path, tmp_path_factory) -> None:
    home = Home(tmp_path_factory.mktemp("idle"))
    (home.root / "aip.yaml").write_text("limits: {idle_run_s: 1}")
    (tmp_path / "sleepers.py").write_text(NAP)
    tasks = "tasks: {nap: {agent: till, capability: nap}}"
    (tmp_path / "plan.yaml").write_text(PLAN.replace("tills:Till", "sleepers:Sleeper") + tasks)
    try:
        with connect(home, start=True, idle_stop_s=10.0) as platform:
            run = platform.submit(tmp_path / "plan.yaml", {})
        until(lambda: launcher.find(home) is None)
        assert stored_run(home, run)["state"] == "succeeded"
    finally:
        launcher.stop(home)
