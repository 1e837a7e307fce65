"""An ending loses nothing and pays nothing unasked: a cancellation's backlog, a service's states, a failed batch (W13, R6)."""

import asyncio
import json
from collections import Counter
from contextlib import closing

import pytest
from click.testing import CliRunner
from test_embedded import until

from aip.actors.runs.run import ActiveRun
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import PlanInvalid
from aip.governance.session_labels import SessionLabels
from aip.storage import stores
from aip.testing import application

AGENTS = """
import asyncio
import json
import os
from pathlib import Path

from pydantic import BaseModel

import aip


def has(trouble):
    return Path(os.environ["BANK"], "troubles", trouble).exists()


def book(entry):
    with Path(os.environ["BANK"], "ledger").open("a") as ledger:
        print(json.dumps(entry), file=ledger)


class Credit(BaseModel):
    usd: int = 0

    def add(self, amount: int) -> int:
        self.usd += amount
        return self.usd


class Wallet(aip.Agent):
    State = Credit

    @aip.capability
    async def add(self, amount: int, ctx: aip.Context) -> int:
        return await ctx.update(Credit.add, amount)

    @aip.capability
    async def add_at(self, address: str, amount: int, ctx: aip.Context) -> int:
        return await ctx.call(address, "add", {"amount": amount})

    @aip.capability
    async def addresses(self, ctx: aip.Context) -> list[str]:
        return [ctx.agent, await ctx.spawn(Wallet)]

    @aip.capability(durable=True)
    async def pay(self, claim: int, ctx: aip.Context) -> None:
        while has("closed"):
            await asyncio.sleep(0.01)
        await ctx.effect("transfer", book, claim)

    @aip.capability
    async def order(self, to: str, ctx: aip.Context) -> list[str]:
        sent = [await ctx.send(to, {"claim": claim}, "pay") for claim in (1, 2)]
        return [*sent, await ctx.send(to, {"claim": 3}, "pay", after=3_600)]

    @aip.capability
    async def hang(self) -> None:
        await asyncio.sleep(100)

    @aip.capability(effect=True)
    def charge(self, who: str) -> str:
        if has(who):
            raise aip.EffectFailed("the card is declined")
        book(f"+{who}")
        return who

    @aip.capability(effect=True)
    def refund(self, charged: list[str | None]) -> None:
        if has("timeout"):
            raise TimeoutError("the bank does not answer")
        for who in filter(None, charged):
            book(f"-{who}")
"""


def plan(name="shop", tasks=None, agent="wallet"):
    agents = {agent: {"use": "wallets:Wallet", **({} if tasks else {"message_limits": {"concurrency": 1}})}}
    return {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": name}, "agents": agents} | (
        {"tasks": tasks} if tasks else {}
    )


def task(capability, **more):
    return {"agent": "wallet", "capability": capability, **more}


class Shop:
    """An application with the service `shop`, whose folder has the plans that a test submits."""

    def __init__(self, folder, app):
        self.folder, self.app, self.platform = folder, app, app.platform

    @property
    def ledger(self):
        return [*map(json.loads, (self.folder.parent / "ledger").read_text().splitlines())]

    def trouble(self, *names):
        for file in (troubles := self.folder.parent / "troubles").iterdir():
            file.unlink()
        for name in names:
            (troubles / name).touch()

    def submit(self, inputs=None, **how):
        document = plan(**how) | ({"inputs": {name: {"type": "array"} for name in inputs}} if inputs else {})
        (file := self.folder / f"{document['metadata']['name']}.yaml").write_text(json.dumps(document))
        return self.platform.submit(file, inputs or {})

    def cancel(self, run=""):
        run = run or next(row["run"] for row in self.platform.runs() if row["state"] == "serving")
        self.platform.cancel(run)
        self.ended(run, "cancelled")
        return run

    def ended(self, run, state):
        until(lambda: self.platform.run(run)["state"] == state)

    def add(self, amount, address="shop.wallet/ada", **more):
        return self.platform.call(address, "add", {"amount": amount}, **more)

    def states(self, ids):
        return [self.platform.message(id)["state"] for id in ids]

    def remove(self, run):
        assert self.typed("run", "rm", run).exit_code == 0

    def typed(self, *words):
        return CliRunner().invoke(command_line, words, obj=Session(home=self.platform.home))


@pytest.fixture
def shop(tmp_path, monkeypatch):
    monkeypatch.setenv("BANK", str(tmp_path))
    for name in "plans", "troubles":
        (tmp_path / name).mkdir()
    (tmp_path / "ledger").touch()
    (tmp_path / "plans/wallets.py").write_text(AGENTS)
    (tmp_path / "plans/shop.yaml").write_text(json.dumps(plan()))
    with application(plan=tmp_path / "plans/shop.yaml") as app:
        yield Shop(tmp_path / "plans", app)


# Backlog and timers


def backlog(shop):
    shop.trouble("closed")
    ids = [shop.platform.send(f"shop.wallet/{claim}", {"claim": claim}, "pay") for claim in range(10, 20)]
    return ids + shop.platform.call("shop.wallet/ada", "order", {"to": "wallet/bob"})


def assert_nothing_is_paid_next(shop):
    shop.trouble()
    shop.submit()
    shop.app.wait_for(shop.platform.send("shop.wallet/bob", {"claim": 99}, "pay"))
    assert shop.ledger == [99]


def test_a_cancellation_withdraws_backlog_and_timers_before_it_returns(shop):
    ids, run = backlog(shop), shop.platform.runs()[0]["run"]
    shop.platform.cancel(run)
    assert shop.states(ids) == ["refused"] * 12 + ["cancelled"]
    shop.trouble()
    shop.ended(run, "cancelled")
    assert sum(row["count"] for row in shop.platform.failed_messages(cause="refused.service_ended")) == 12
    assert_nothing_is_paid_next(shop)
    shop.app.wait_for(shop.platform.retry_message(ids[9])["message"])
    assert shop.ledger == [99, 19]


def test_a_restart_completes_a_withdrawal_before_the_service_is_deployed_again(shop, monkeypatch):
    shop.platform.pause(run := shop.platform.runs()[0]["run"])
    ids = [shop.platform.send(f"shop.wallet/{claim}", {"claim": claim}, "pay") for claim in range(5)]
    with monkeypatch.context() as cut_off:
        cut_off.setattr("aip.actors.runs.run.has_open_messages", lambda *_: asyncio.sleep(0))
        cut_off.setattr("aip.actors.runs.run.withdraw_backlog", lambda *_: asyncio.sleep(0))
        stopped = []
        cut_off.setattr(ActiveRun, "_keep_labels", lambda _: stopped.append(run) or asyncio.Event().wait())
        shop.platform.cancel(run)
        until(lambda: stopped)
        assert "refused" not in shop.states(ids)
    shop.app.skip(1)
    shop.app.wait_for(shop.platform.send("shop.wallet/bob", {"claim": 99}, "pay"))
    assert (shop.states(ids), shop.ledger) == (["refused"] * 5, [99])


def test_a_cancelled_run_takes_back_what_it_has_sent_but_not_what_its_compensation_sends(shop):
    shop.platform.pause(service := shop.platform.runs()[0]["run"])
    order = task("order", **{"with": {"to": "shop.wallet/bob"}})
    undo = {"capability": "order", "with": {"to": "shop.wallet/eve"}}
    run = shop.submit(name="job", tasks={"a": order | {"compensate": undo}, "b": task("hang", needs=["a"])})
    until(lambda: shop.platform.run(run)["tasks"].get("b", {}).get("state") == "running")
    ids = [row["message"] for row in shop.platform.messages()]
    shop.platform.cancel(run)
    assert Counter(shop.states(ids)) == {"refused": 2, "cancelled": 1}
    shop.ended(run, "cancelled")
    shop.platform.resume(service)
    until(lambda: len(shop.ledger) == 2)
    assert sorted(shop.ledger) == [1, 2]


# States


def test_states_and_effects_return_with_each_submission_even_after_their_run_is_removed(shop):
    call = shop.platform.call
    own, child = call("shop.wallet/ada", "addresses", {})
    assert (shop.add(500), shop.add(7, "shop.wallet/bob"), shop.add(3, child)) == (500, 7, 3)
    call("shop.wallet/ada", "charge", {"who": "ann"}, idempotency_key="invoice 1")
    shop.remove(shop.cancel())
    shop.submit()
    assert shop.add(1) == 501
    shop.cancel()
    shop.submit(agent="purse")
    assert shop.add(0, "shop.purse/ada") == 0
    shop.cancel()
    shop.submit()
    shop.app.skip(1)
    assert (shop.add(1), shop.add(0, "shop.wallet/bob")) == (502, 7)
    stored = [call("shop.wallet/eve", "add_at", {"address": old, "amount": 0}) for old in (own, child)]
    assert stored == [502, 3]
    call("shop.wallet/ada", "charge", {"who": "ann"}, idempotency_key="invoice 1")
    assert shop.ledger == ["+ann"]


def test_the_labels_of_a_state_return_with_it(shop):
    assert shop.add(500) == 500
    run = shop.platform.runs()[0]["run"]
    with closing(SessionLabels(stores.LABELS.at(shop.platform.home))) as labels:
        labels.add(f"{run}/wallet:ada state", ("secret",), 0.0)
        shop.cancel()
        shop.remove(run)
        run = shop.submit()
        assert (shop.add(0), labels.seen(f"{run}/wallet:ada state")) == (500, ("secret",))


def test_states_are_deleted_only_after_a_cancellation_and_a_confirmation(shop, monkeypatch):
    shop.add(500)
    with monkeypatch.context() as hasty:
        hasty.setattr("aip.actors.shard.service_states.LEAVES_WITHIN_S", 0.0)
        assert "while the service runs" in shop.typed("agents", "forget", "shop", "--yes").output
    shop.cancel()
    assert "confirmation is required" in shop.typed("agents", "forget", "shop").output
    assert json.loads(shop.typed("agents", "forget", "shop", "--dry-run", "-o", "json").stdout)["states"] == 1
    assert "1 state deleted" in shop.typed("agents", "forget", "shop", "--yes").output
    assert "no service 'shop'" in shop.typed("agents", "forget", "shop", "--yes").output
    assert (
        shop.typed("audit", "query", "--kind", "service.forgotten", "-o", "json").stdout.count('"states"')
        == 1
    )
    shop.submit()
    assert shop.add(1) == 1


# Compensations

PEOPLE = {"people": ["ann", "bob", "cy"]}


def charges(charged="${{ tasks.charge.outputs }}"):
    undo = {"capability": "refund", "with": {"charged": charged}}
    each = {"for_each": "${{ inputs.people }}", "with": {"who": "${{ item }}"}, "max_parallel": 1}
    return {"name": "batch", "tasks": {"charge": task("charge", compensate=undo, **each)}}


def test_a_failed_batch_is_refunded_after_a_verdict_and_charged_again_by_a_retry(shop):
    shop.trouble("cy", "timeout")
    run = shop.submit(PEOPLE, **charges())
    until(lambda: shop.platform.run(run)["tasks"].get("charge.compensate.doubt-1"))
    shop.app.skip(1)
    (doubt,) = shop.platform.approvals(kinds=["doubt"])
    assert (shop.platform.run(run)["state"], shop.ledger) == ("compensating", ["+ann", "+bob"])
    shop.trouble()
    shop.platform.resolve_effect(doubt["id"], False)
    shop.ended(run, "failed")
    shop.platform.retry(run, "charge")
    shop.ended(run, "succeeded")
    assert shop.ledger == ["+ann", "+bob", "-ann", "-bob", "+ann", "+bob", "+cy"]


def test_a_compensation_that_reads_the_whole_list_is_refused(shop):
    with pytest.raises(PlanInvalid, match="reads the whole list") as refusal:
        shop.submit(PEOPLE, **charges("${{ inputs.people }}"))
    assert "tasks.charge.outputs" in str(refusal.value.details) + refusal.value.hint
