"""The same guarantees on Ray, inside an application and with a database, across `kill -9`, a move, and several workers."""

from __future__ import annotations

import os
import shutil
import signal
import tempfile
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from application_kit import said, stand_in
from hosts_kit import hosting
from ray_kit import CommandLine, until

import aip
from aip.actors.launch import launcher
from aip.errors import Killed, Unavailable
from aip.governance.policy import rollout
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.timeout(600)]

AGENTS = """
import dataclasses, os, time
import aip

VERSION = 1

def pay(what):
    with open(os.environ["LEDGER"], "a") as ledger:
        print(what, file=ledger)
    return f"paid {what}"

class Support(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True)
    def refund(self, order: str, usd: int) -> str:
        return pay(order)

@dataclasses.dataclass
class Count:
    visits: int = 0
    upgrades: int = 0

    def add(self):
        self.visits += 1

class Clerk(aip.Agent):
    State = Count

    async def on_upgrade(self, state, version):
        return {**state, "upgrades": state["upgrades"] + 1}

    @aip.capability(durable=True)
    async def visit(self, ctx: aip.Context) -> list[int]:
        await ctx.update(Count.add)
        return [VERSION, *dataclasses.astuple(await ctx.state())]

    @aip.capability(durable=True)
    async def ship(self, ctx: aip.Context) -> None:
        await ctx.effect("deposit", pay, "deposit")
        await ctx.wait_for_event("arrived")
        await ctx.effect("rest", pay, "rest")

    @aip.capability(durable=True)
    async def remind(self, ctx: aip.Context) -> None:
        await ctx.effect("invoice", pay, "invoice")
        await ctx.sleep(5)
        await ctx.effect("fee", pay, "fee")

    @aip.capability(effect=True)
    def wire(self) -> None:
        pay("wire")
        time.sleep(3_600)
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
untrusted: allow
env: {LEDGER: "PATH"}
limits: {budget: {per_person: {per_day: {model_calls: 4}}}}
models: {writer: {base_url: "URL", model: stand-in}}
agents:
  support: {use: "hosted_shop:Support"}
  clerk: {use: "hosted_shop:Clerk"}
"""
RULES = """
rules:
  - name: daily
    capability: refund
    total: {of: args.usd, by: person, per: day}
    when: total > 500
    then: approval
    approvers: [role:approver]
"""


class Shop:
    def __init__(self, stack: ExitStack, folder: Path, policy: Path) -> None:
        # A killed worker's check of a release runs in a child process, which may still make folders here.
        folders = tempfile.TemporaryDirectory(prefix="aip-test-", ignore_cleanup_errors=True)
        self.home = Home(Path(stack.enter_context(folders)))
        stack.callback(launcher.stop, self.home, drain_s=None)
        self._stack, self._ledger, self.plan = stack, folder / "ledger", folder / "app" / "plan.yaml"
        self._ledger.touch()
        self.plan.parent.mkdir()
        self.plan.with_name("hosted_shop.py").write_text(AGENTS)
        self.plan.write_text(
            PLAN.replace("URL", stack.enter_context(stand_in())).replace("PATH", str(self._ledger))
        )
        self.aip = CommandLine(self.home)
        self.home.make()
        shutil.copytree(policy, rollout.folder(self.home))
        self.platform = stack.enter_context(aip.connect(self.home, lazy=True))
        self.customer = self.platform.as_user(1, app="shop", timeout_s=240)
        self.manager = self.platform.as_user(2, app="shop", role="approver", timeout_s=240)

    def started(self, form):
        return self._stack.enter_context(hosting(form, self.home, self.plan)).start()

    def paid(self):
        return Counter(self._ledger.read_text().split())

    def say(self, text):
        return said(self.customer, text, agent="shop.support")

    def waiting(self, capability):
        """Send a message, and return its id when it has made its first payment and left its cell."""
        id = self.platform.send(f"shop.clerk/{capability}", {}, capability)
        until(lambda: self.platform.message(id)["state"] not in ("accepted", "working"))
        return id

    def await_done(self, *ids):
        until(lambda: all(self.platform.message(id)["state"] == "done" for id in ids))


@pytest.fixture(scope="module")
def policy(tmp_path_factory):
    """The folder of an active policy with the rules. Each activation takes seconds."""
    home, rules = Home(tmp_path_factory.mktemp("policy")), tmp_path_factory.mktemp("rules") / "rules.yaml"
    rules.write_text(RULES)
    CommandLine(home)("policy", "reload", rules)
    return rollout.folder(home)


@pytest.fixture
def shop(tmp_path, policy):
    with ExitStack() as stack:
        yield Shop(stack, tmp_path, policy)


@pytest.mark.parametrize("form", ["embedded", "ray", pytest.param("database", marks=pytest.mark.nightly)])
def test_all_kinds_of_waiting_work_outlast_a_kill_and_pay_once(shop, form):
    host, platform = shop.started(form), shop.platform
    assert shop.say("refund A1 300")["answer"] == "Result: paid A1."
    second = shop.say("refund A2 400")
    shipment, wire = shop.waiting("ship"), platform.send("shop.clerk/wire", {}, "wire")
    until(lambda: shop.paid()["wire"])
    reminder = shop.waiting("remind")

    host.kill()
    host.start()

    (approval,) = shop.manager.approvals()
    assert "the total would be 700" in approval["question"]
    shop.manager.decide_approval(approval["id"])
    platform.send_event("arrived")
    (doubt,) = until(lambda: [row for row in platform.approvals(kinds=["doubt"]) if row["message"] == wire])
    platform.resolve_effect(doubt["id"], happened=True)
    shop.await_done(second["turn"], shipment, wire, reminder)
    assert shop.paid() == Counter(["A1", "A2", "deposit", "rest", "wire", "invoice", "fee"])
    assert shop.say("hello")["error"]["message"] == "your budget for today is used up"

    shop.aip("kill", "platform", "--reason", "a drill")
    with pytest.raises(Killed):
        platform.call("shop.clerk/a", "visit")
    host.stop()
    shop.aip("audit", "verify")
    assert shop.manager.person in shop.aip("audit", "query", "--kind", "approval.decided", "-o", "ndjson")


@pytest.mark.nightly
def test_waiting_work_moves_to_ray_and_back(shop):
    application = shop.started("embedded")
    refund, shipment = shop.say("refund A1 600"), shop.waiting("ship")
    with pytest.raises(Unavailable, match="runs inside an application"):
        launcher.stop(shop.home)
    application.stop()

    ray = shop.started("ray")
    shop.manager.decide_approval(shop.manager.approvals()[0]["id"])
    shop.await_done(refund["turn"])
    later = shop.say("refund A2 1")
    with pytest.raises(Unavailable, match="runs on Ray"):
        aip.embed(shop.plan, home=shop.home).open()
    ray.stop()

    application.start()
    shop.manager.decide_approval(shop.manager.approvals()[0]["id"])
    shop.platform.send_event("arrived")
    shop.await_done(later["turn"], shipment)
    application.stop()
    assert shop.paid() == Counter(["A1", "A2", "deposit", "rest"])


def test_workers_take_over_after_a_kill_and_in_a_rolling_restart(shop):
    visit = "platform.call('shop.clerk/a', 'visit', timeout_s=240)"
    first, second = shop.started("embedded"), shop.started("embedded")
    assert [worker.evaluate(visit) for worker in (first, second)] == [[1, 1, 0], [1, 2, 0]]
    shipment = shop.waiting("ship")

    child = first.evaluate("__import__('os').fork() or __import__('time').sleep(3_600)")
    try:
        first.kill()
        assert second.evaluate(visit) == [1, 3, 0]
    finally:
        os.kill(child, signal.SIGKILL)
    assert shop.platform.record.pid == second.process.pid

    shop.plan.with_name("hosted_shop.py").write_text(AGENTS.replace("VERSION = 1", "VERSION = 1 + 1"))
    with pytest.raises(Unavailable, match="only the code that it imported"):
        shop.platform.submit(shop.plan, {}, update=True)
    newer, turns = shop.started("embedded"), []
    with ThreadPoolExecutor(1) as thread:
        stopping = thread.submit(second.stop)
        while not (stopping.done() and turns):
            user = f"platform.as_user({100 + len(turns)}, app='shop', timeout_s=240)"
            turns.append(
                newer.evaluate(f"{user}.chat.send('refund B{len(turns)} 0', agent='shop.support')['turn']")
            )
        stopping.result()
    assert newer.evaluate(visit) == [2, 4, 1]
    shop.platform.send_event("arrived")
    shop.await_done(shipment, *turns)
    assert shop.paid() == Counter(["deposit", "rest", *(f"B{number}" for number in range(len(turns)))])
