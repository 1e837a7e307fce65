"""The update of a service on the real platform (semantics R14)."""

from __future__ import annotations

from pathlib import Path

import pytest
from ray_kit import pids, until

from aip.actors.records.run_spec import read_spec
from aip.client import Platform
from aip.errors import AIPError, ApprovalNeeded, BudgetExceeded, NotFound, PlanInvalid, UsageError

pytestmark = pytest.mark.ray

AGENTS = """
import asyncio
from collections.abc import AsyncIterator
from pathlib import Path

import aip


class Teller(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.calls = ctx.restored or 0

    @aip.capability(cost={"tokens": 10})
    async def count(self, ctx: aip.Context) -> str:
        self.calls += 1
        await ctx.checkpoint(self.calls)
        return f"VERSION {self.config.get('word', '-')} {self.calls}"

    @aip.capability
    async def words(self, until: str) -> AsyncIterator[str]:
        yield "before"
        while not Path(until).exists():
            await asyncio.sleep(0.02)
        yield "VERSION"

    @aip.capability(approval=aip.Approval("role:editor"))
    async def refund(self) -> str:
        return "refunded by VERSION"

    @aip.capability
    async def remind(self, ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, {}, "count", after="3d", key="soon")

    @aip.capability
    async def book(self, ctx: aip.Context) -> str:
        return await ctx.call("book", "count")


class Book(Teller):
    pass
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: counter}
limits: {budget: {tokens: %d}}
agents:
  book: {use: "agents:Book", key: counter-book}
"""
FIRST = "  a: {use: 'agents:Teller'}\n  b: {use: 'agents:Teller'}\n  gone: {use: 'agents:Teller'}\n"
SECOND = "  a: {use: 'agents:Teller', config: {word: new}}\n  b: {use: 'agents:Teller'}\n  c: {use: 'agents:Teller'}\n"


def test_an_update_keeps_the_state_of_a_service_and_a_failed_one_changes_nothing(
    platform: Platform, tmp_path: Path, thorough: bool
) -> None:
    folder = tmp_path / "counter"
    folder.mkdir()
    plan = folder / "plan.yaml"

    def submit(version: str, tokens: int, agents: str, *, update: bool = True, force: bool = False) -> str:
        (folder / "agents.py").write_text(AGENTS.replace("VERSION", version))
        plan.write_text(PLAN % tokens + agents)
        return platform.submit(plan, {}, update=update, force=force)

    def call(agent: str, capability: str = "count") -> str:
        return platform.call(f"counter.{agent}/ada", capability)

    run = submit("one", 1_000, FIRST)
    (old_pool,) = (use.spec.pool for use in read_spec(platform.home, run).pools)
    assert [call("a"), call("a"), call("b"), call("b", "book")] == [
        "one - 1",
        "one - 2",
        "one - 1",
        "one - 1",
    ]
    timer = call("a", "remind")
    with pytest.raises(ApprovalNeeded) as waits:
        call("b", "refund")
    stream = platform.stream("counter.b/bob", "words", {"until": str(tmp_path / "updated")})
    assert next(stream) == "before"

    with pytest.raises(UsageError, match="runs already") as refused:
        submit("two", 1_000, SECOND, update=False)
    assert "--update" in refused.value.hint
    with pytest.raises(PlanInvalid):
        submit("{", 1_000, SECOND)
    assert call("gone") == "one - 1"

    with pytest.raises(AIPError, match="leave behind the stored states"):
        submit("two", 2_000, SECOND)
    assert submit("two", 2_000, SECOND, force=True) == run
    (tmp_path / "updated").touch()
    assert list(stream) == ["one"]
    assert [call("a"), call("b"), call("c"), call("c", "book")] == [
        "two new 3",
        "two - 2",
        "two - 1",
        "two - 2",
    ]
    with pytest.raises(NotFound):
        call("gone")
    spend = platform.run(run)["spend"]
    assert (spend["limits"]["tokens"], spend["spent"]["tokens"]) == (2_000, 90)

    assert platform.message(timer)["state"] == "scheduled"
    again = call("a", "remind")  # Its key replaces the timer of the old version.
    assert [platform.message(one)["state"] for one in (timer, again)] == ["cancelled", "scheduled"]
    platform.cancel_message(again)
    message = waits.value.details["message_id"]
    platform.decide_approval(next(one["id"] for one in platform.approvals() if one["message"] == message))
    until(lambda: platform.message(message)["state"] == "done")
    assert platform.message(message)["answer"] == "refunded by two"
    until(lambda: not [name for name in pids(platform) if name.startswith(f"cell-{old_pool}-")])

    if thorough:
        until(lambda: f"run-{run}" not in pids(platform))  # It rests.
    assert submit("two", 50, SECOND) == run
    with pytest.raises(BudgetExceeded):
        call("a")
    assert "count failed: the service counter has spent" in list(platform.logs(run))[-1]["text"]
    platform.resume(run, {"tokens": 500})
    assert call("a") == "two new 4"
    if thorough:
        (folder / "agents.py").write_text(AGENTS.replace("VERSION", "three"))
        platform.resume(run, current_code=True)
        assert [call("a"), call("b")] == ["three new 5", "three - 3"]
    platform.cancel(run)
    until(lambda: platform.run(run)["state"] == "cancelled")
