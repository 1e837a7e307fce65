"""A kill order destroys nothing of a service, and its end repeats no payment (K12, K13, W13)."""

from __future__ import annotations

import shutil
import tempfile
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from ray_kit import CommandLine, until

from aip.cli.framework.session import Session
from aip.cli.main import aip as command
from aip.client import Platform, connect
from aip.errors import AIPError, InputNeeded, Killed, UsageError
from aip.storage.settings import Home

pytestmark = pytest.mark.ray

AGENTS = """
import asyncio

import aip


def pay(what):
    with open("LEDGER", "a") as ledger:
        print(what, file=ledger)


class CashDesk(aip.Agent):
    async def on_start(self, ctx):
        self.count = ctx.restored or 0

    @aip.capability("till.add")
    async def add(self, ctx: aip.Context) -> int:
        self.count += 1
        await ctx.checkpoint(self.count)
        return self.count

    @aip.capability("till.plain")
    async def plain(self, ctx: aip.Context) -> None:
        await ctx.effect("deposit", lambda: pay("deposit"))
        await ctx.question("Where to?", name="town")
        await ctx.effect("rest", lambda: pay("rest"))

    @aip.capability("till.buy", durable=True)
    async def buy(self, ctx: aip.Context) -> None:
        await ctx.step("quote", lambda: pay("quote"))
        await self.plain(ctx)

    @aip.capability("till.remind")
    async def remind(self, ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, {}, "till.add", after=2)

    @aip.capability
    async def tick(self, ctx: aip.Context) -> str:
        return await ctx.send(ctx.agent, {}, "till.add", every=1)

    @aip.capability
    async def note(self, text: str, seconds: float = 0) -> None:
        pay(text)
        await asyncio.sleep(seconds)
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: drill}
transcripts: "off"
limits: {budget: {tokens: 1000}}
agents: {cashier: {use: "agents:CashDesk"}}
"""
ADA = "drill.cashier/ada"


class Shop:
    def __init__(self, platform: Platform, folder: Path) -> None:
        self.platform, self.plan, self.ledger = platform, folder / "plan.yaml", folder / "ledger"
        (folder / "agents.py").write_text(AGENTS.replace("LEDGER", str(self.ledger)))
        self.plan.write_text(PLAN)
        self.open()

    def open(self) -> None:
        self.run = self.platform.submit(self.plan, {})
        self.becomes("serving")

    def close(self) -> None:
        with suppress(UsageError):
            self.platform.cancel(self.run)
        until(lambda: not [one for one in self.platform.types() if one["type"].startswith("drill.")])

    def becomes(self, state: str) -> Any:
        return until(lambda: (view := self.platform.run(self.run))["state"] == state and view)

    def message(self, id: str, *states: str) -> Any:
        return until(lambda: (view := self.platform.message(id))["state"] in states and view)

    def asking(self, capability: str) -> str:
        return self.message(self.platform.send(ADA, {}, capability), "asking")["message"]

    def stop(self, target: str, level: str) -> list[str]:
        """Issue an order, under which a purchase gets its answer and a timer becomes due."""
        platform = self.platform
        assert platform.call(ADA, "till.add") == 1
        purchase, timer = self.asking("till.buy"), platform.call(ADA, "till.remind")
        platform.kill(target, "a drill", level=level)
        platform.answer_message(purchase, {"town": "Oslo"})
        with pytest.raises(Killed):
            platform.call(ADA, "till.add")
        assert "a drill" in self.message(purchase, "scheduled", "refused")["error"]["message"]
        until(lambda: (view := platform.message(timer))["error"] or view["ended_at"])
        assert self.ledger.read_text().split() == ["quote", "deposit"]
        return [purchase, timer]

    def goes_on(self, messages: list[str]) -> None:
        for id in messages:
            assert self.message(id, "done", "refused", "failed")["error"] is None
        assert self.ledger.read_text().split() == ["quote", "deposit", "rest"]
        assert self.platform.call(ADA, "till.add") == 3
        self.becomes("serving")


@pytest.fixture
def shop(platform: Platform, tmp_path: Path) -> Iterator[Shop]:
    shop = Shop(platform, tmp_path)
    yield shop
    for order in platform.orders():
        if order["reason"] == "a drill":
            platform.lift(order["target"])
    shop.close()


MORE_ORDERS = [
    ("run/RUN", "lockdown"),
    ("plan:drill", "revoke"),
    ("plan:drill", "drain"),
    ("tenant:default", "terminate"),
    ("node:node-0", "terminate"),
    ("capability:till", "terminate"),
    ("cashier", "revoke"),
    ("platform", "terminate"),
]


@pytest.mark.parametrize(
    ("target", "level"),
    [("plan:drill", "terminate"), *(pytest.param(*one, marks=pytest.mark.nightly) for one in MORE_ORDERS)],
)
def test_a_service_goes_on_after_the_lift(shop: Shop, target: str, level: str) -> None:
    target = target.replace("RUN", shop.run)
    waiting = shop.stop(target, level)
    shop.platform.lift(target)
    shop.goes_on(waiting)


def test_queued_messages_keep_their_order_and_a_repeating_timer_goes_on(shop: Shop) -> None:
    platform = shop.platform
    platform.call("drill.cashier/clock", "tick")
    stopped = platform.send(ADA, {"text": "stopped", "seconds": 600}, "note")
    queued = [platform.send(ADA, {"text": text}, "note") for text in "abc"]
    until(shop.ledger.exists)
    platform.kill("plan:drill", "a drill")
    shop.message(stopped, "scheduled")
    platform.cancel_message(stopped)
    shop.message(queued[-1], "scheduled")
    shop.message(platform.send(ADA, {"text": "late"}, "note"), "scheduled")
    (tick,) = until(
        lambda: [
            one for one in platform.messages("scheduled") if "clock" in one["sender"] and not one["every_s"]
        ]
    )
    platform.lift("plan:drill")
    shop.message(platform.send(ADA, {"text": "d"}, "note"), "done")
    assert shop.ledger.read_text().split() == ["stopped", *"abc", "late", "d"]
    shop.message(tick["message"], "done")


def test_a_killed_service_has_no_agents_and_only_the_lift_resumes_it(shop: Shop) -> None:
    platform = shop.platform
    platform.call(ADA, "till.add")
    platform.kill("plan:drill", "a drill")
    assert "a drill" in shop.becomes("paused")["reason"]
    shown = CliRunner().invoke(command, ["run", "show", shop.run], obj=Session(home=platform.home))
    assert "next  aip kill --list" in shown.output
    with pytest.raises(Killed):
        platform.resume(shop.run)
    until(lambda: not platform.agents(shop.run) and shop.run not in platform.status()["active_runs"])
    platform.lift("plan:drill")
    shop.becomes("serving")

    platform.kill("plan:drill", "a drill")
    shop.becomes("paused")
    platform.pause(shop.run)
    platform.lift("plan:drill")
    with pytest.raises(AIPError, match="is paused"):
        platform.call(ADA, "till.add")
    platform.kill("plan:drill", "a drill")
    shop.close()


def test_work_that_waited_in_a_cancelled_service_pays_nothing_in_the_next(shop: Shop) -> None:
    platform = shop.platform
    waiting = [shop.asking("till.buy"), shop.asking("till.plain")]
    with pytest.raises(InputNeeded):
        platform.call(ADA, "till.buy", idempotency_key=(key := shop.run))
    paid = shop.ledger.read_text()
    shop.close()
    shop.open()
    with pytest.raises(AIPError) as refused:
        platform.call(ADA, "till.buy", idempotency_key=key)
    assert refused.value.code == "refused.service_ended"
    for id in waiting:
        assert shop.message(id, "done", "refused", "asking")["error"]["code"] == "refused.service_ended"
    assert shop.ledger.read_text() == paid
    shop.asking("till.buy")


@pytest.mark.nightly
@pytest.mark.apart
@pytest.mark.slow
def test_a_lockdown_is_lifted_after_a_restart(tmp_path: Path) -> None:
    aip = CommandLine(Home(Path(tempfile.mkdtemp(prefix="aip-test-"))))
    try:
        with connect(aip.home, start=True) as platform:
            shop = Shop(platform, tmp_path)
            waiting = shop.stop("platform", "lockdown")
        aip("down")
        with connect(aip.home, start=True) as shop.platform:
            aip("kill", "--lift", "--all")
            shop.goes_on(waiting)
    finally:
        aip("down")
        shutil.rmtree(aip.home.root, ignore_errors=True)
