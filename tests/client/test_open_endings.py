"""An ending loses nothing and pays nothing unasked: a cancellation's backlog, a service's states, a failed batch (W13, R6)."""

import asyncio
import json
import os
import threading
from collections import Counter
from contextlib import closing
from http.server import BaseHTTPRequestHandler, HTTPServer
from unittest.mock import Mock

import pytest
from click.testing import CliRunner
from starlette.testclient import TestClient
from test_embedded import until

from aip.actors.records.plan_releases import change_release, latest_release
from aip.actors.runs.run import ActiveRun
from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.errors import AIPError, Corrupt, PlanInvalid
from aip.gateway.app import application as gateway
from aip.governance.session_labels import SessionLabels
from aip.storage import stores
from aip.testing import application

AGENTS = """
import asyncio
import json
import os
import time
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
    async def bill(self, to: str, after: float, ctx: aip.Context) -> str:
        return await ctx.send(to or await ctx.spawn(Wallet), {"claim": 1}, "pay", after=after or None)

    @aip.capability(durable=True)
    async def reserve(self, ctx: aip.Context) -> None:
        await ctx.effect("hold", book, "hold")
        try:
            await ctx.wait_for_event("go")
            await ctx.effect("pay", book, "pay")
        except asyncio.CancelledError:
            if not has("keep"):
                await ctx.effect("free", book, "free")
            raise

    @aip.capability
    async def post(self, to: list[str], ctx: aip.Context) -> list[str]:
        return [await ctx.send(address, {"claim": 1}, "pay" if "." in address else "") for address in to]

    @aip.capability
    async def wire(self, text: str, ctx: aip.Context) -> dict:
        return await ctx.effect("bank", {"method": "POST", "url": os.environ["BANK_URL"], "body": text})

    @aip.capability
    async def hang(self) -> None:
        await asyncio.sleep(100)

    @aip.capability(effect=True)
    def charge(self, who: str) -> str:
        if has(who):
            raise aip.EffectFailed("the card is declined")
        if has(f"lost {who}"):
            raise TimeoutError("the bank does not answer")
        book(f"+{who}")
        while has(f"slow {who}"):
            time.sleep(0.01)
        return who

    @aip.capability(effect=True)
    def refund(self, charged: list[str | None]) -> None:
        if has("timeout"):
            raise TimeoutError("the bank does not answer")
        for who in filter(None, charged):
            book(f"-{who}")
"""


def plan(name="shop", tasks=None, agent="wallet", **settings):
    limits = {} if tasks else {"message_limits": {"concurrency": 1}}
    agents = {agent: {"use": "wallets:Wallet", **limits, **settings}}
    head = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": name}, "untrusted": "allow"}
    return head | {"agents": agents} | ({"tasks": tasks} if tasks else {})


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

    def submit(self, inputs=None, force=False, **how):
        document = plan(**how) | ({"inputs": {name: {"type": "array"} for name in inputs}} if inputs else {})
        (file := self.folder / f"{document['metadata']['name']}.yaml").write_text(json.dumps(document))
        return self.platform.submit(file, inputs or {}, force=force)

    def cancel(self, run=""):
        run = run or next(row["run"] for row in self.platform.runs() if row["state"] == "serving")
        self.platform.cancel(run)
        self.ended(run, "cancelled")
        return run

    def ended(self, run, state):
        until(lambda: self.platform.run(run)["state"] == state)

    def hanging(self, run):
        until(lambda: self.platform.run(run)["tasks"].get("b", {}).get("state") == "running")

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
    # The first message may have been on its way to its agent, and then fails there. It is listed in both cases.
    assert (shop.states(ids[1:]), shop.ledger) == (["refused"] * 4, [99])
    assert ids[0] in str(shop.platform.failed_messages())


def test_a_cancelled_run_takes_back_what_it_has_sent_unless_a_compensation_undoes_or_sends_it(shop):
    shop.platform.pause(service := shop.platform.runs()[0]["run"])
    order = task("order", **{"with": {"to": "shop.wallet/bob"}})
    undo = {"capability": "order", "with": {"to": "shop.wallet/eve"}}
    undone = task("post", compensate=undo, **{"with": {"to": ["shop.wallet/bob"]}})
    run = shop.submit(name="job", tasks={"fee": order, "a": undone, "b": task("hang", needs=["fee", "a"])})
    shop.hanging(run)
    ids = [row["message"] for row in shop.platform.messages()]
    shop.platform.cancel(run)
    assert Counter(shop.states(ids)) == {"refused": 2, "cancelled": 1, "accepted": 1}
    shop.ended(run, "cancelled")
    shop.platform.resume(service)
    until(lambda: len(shop.ledger) == 3)
    assert sorted(shop.ledger) == [1, 1, 2]


@pytest.mark.parametrize("since", ["kept", "freed", "removed"])
def test_a_cancelled_message_goes_on_in_the_next_run_only_if_nothing_is_undone(shop, since):
    shop.trouble(*["keep"] * (since == "kept"))
    message = shop.platform.send("shop.wallet/ada", {}, "reserve")
    until(lambda: shop.states([message]) == ["scheduled"])
    shop.platform.cancel_message(message)
    until(lambda: shop.platform.message(message)["clean_up"]["state"] == "done")
    run = shop.cancel()
    if since == "removed":
        shop.remove(run)
    shop.submit()
    shop.platform.send_event("go")
    for _ in range(1 if since == "kept" else 2):
        message = shop.platform.retry_message(message)["message"]
        until(lambda: shop.platform.message(message)["ended_at"])  # noqa: B023
    assert shop.ledger == ["hold", "pay" if since == "kept" else "free"]
    if since != "kept":
        assert "--fresh" in shop.platform.message(message)["error"]["hint"]
        shop.app.wait_for(shop.platform.retry_message(message, fresh=True)["message"])
        assert shop.ledger[2:] == ["hold", "pay"]


def test_each_withdrawn_message_can_be_retried_however_far_it_had_come(shop):
    shop.cancel(shop.platform.runs()[0]["run"])
    run = shop.submit(message_limits={"concurrency": 3})
    shop.trouble("closed")
    ids = [shop.platform.send("shop.wallet/ada", {"claim": claim}, "pay") for claim in range(3)]
    until(lambda: "working" in shop.states(ids))
    shop.cancel(run)
    shop.trouble()
    shop.submit()
    for id in ids:
        shop.app.wait_for(shop.platform.retry_message(id)["message"])
    assert shop.ledger == [0, 1, 2]


def test_a_cancelled_service_takes_back_what_it_has_sent_to_agents_queues_and_subscribers(shop):
    platform, run = shop.platform, shop.platform.runs()[0]["run"]
    platform.pause(other := shop.submit(name="depot"))
    platform.subscribe("topic/claims", "queue/copies")
    *ids, published = platform.call(
        "shop.wallet/ada", "post", {"to": ["depot.wallet/bob", "queue/claims", "topic/claims"]}
    )
    ids += [copy["message"] for copy in shop.app.wait_for(published)["answer"]]
    foreign = platform.send("queue/claims", {"claim": 2})
    platform.cancel(run)
    assert shop.states(ids) == ["refused"] * 3
    assert sum(row["count"] for row in platform.failed_messages()) == 3
    assert [taken["message"] for taken in platform.take_messages("queue/claims", 9)] == [foreign]
    shop.ended(run, "cancelled")
    platform.resume(other)
    shop.app.wait_for(platform.retry_message(ids[0])["message"])
    assert shop.ledger == [1]


def test_a_cancellation_reaches_finished_children_but_not_what_their_finally_has_sent(shop):
    shop.platform.pause(shop.platform.runs()[0]["run"])
    order, last = (task("order", **{"with": {"to": f"shop.wallet/{who}"}}) for who in ("bob", "eve"))
    (shop.folder / "inner.yaml").write_text(
        json.dumps(plan("inner", {"a": order}) | {"finally": {"z": last}})
    )
    (shop.folder / "child.yaml").write_text(json.dumps(plan("child", {"a": {"plan": "inner.yaml"}})))
    run = shop.submit(name="job", tasks={"a": {"plan": "child.yaml"}, "b": task("hang", needs=["a"])})
    shop.hanging(run)
    shop.platform.cancel(run)
    ended = Counter(
        (row["recipient"][-3:], row["state"])
        for row in shop.platform.messages()
        if row["state"] in ("refused", "cancelled")
    )
    assert (ended, len(shop.platform.messages())) == ({("bob", "refused"): 2, ("bob", "cancelled"): 1}, 6)


@pytest.fixture
def bank(shop, monkeypatch):
    """The requests that the connector `bank` has delivered. It queues them during the trouble `closed`."""
    accepted = []

    class Bank(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["content-length"])).decode()
            if is_open := not (shop.folder.parent / "troubles/closed").exists():
                accepted.append(body)
            self.send_response(204 if is_open else 503)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Bank) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        monkeypatch.setenv("BANK_URL", url := f"http://127.0.0.1:{server.server_port}/wire")
        connector = {"connector": "http", "allow": [{"url": url, "methods": ["POST"]}], "keep": "1h"}
        connectors = {"bank": connector | {"private": ["127.0.0.1/32"]}}
        (shop.platform.home.root / "effects.yaml").write_text(json.dumps({"connectors": connectors}))
        yield accepted
        server.shutdown()


def test_a_queued_effect_is_withdrawn_and_listed_unless_a_compensation_undoes_it(shop, bank):
    def wire(text, **more):
        return task("wire", **{"with": {"text": text}}, **more)

    shop.trouble("closed")
    (shop.folder / "child.yaml").write_text(json.dumps(plan("child", {"a": wire("+2")}, effects=["bank"])))
    tasks = {
        "fee": wire("fee"),
        "own": wire("+1", compensate=wire("-1")),
        "child": {"plan": "child.yaml", "compensate": wire("-2")},
        "b": task("hang", needs=["fee", "own", "child"]),
    }
    shop.hanging(run := shop.submit(name="job", tasks=tasks, effects=["bank"]))
    shop.platform.cancel(run)
    (withdrawn,) = shop.platform.messages("refused")
    assert [row["count"] for row in shop.platform.failed_messages()] == [1]
    shop.ended(run, "cancelled")
    shop.trouble()
    until(lambda: len(bank) == 4)
    assert sorted(bank) == ["+1", "+2", "-1", "-2"]
    shop.app.wait_for(shop.platform.retry_message(withdrawn["message"])["message"])
    assert bank[4:] == ["fee"]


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
    with pytest.raises(AIPError, match="states of agents that it no longer has:\n  wallet, with 2"):
        shop.submit(agent="purse")
    shop.submit(agent="purse", force=True)
    assert shop.add(0, "shop.purse/ada") == 0
    shop.cancel()
    shop.submit(force=True)
    shop.app.skip(1)
    assert (shop.add(1), shop.add(0, "shop.wallet/bob")) == (502, 7)
    stored = [call("shop.wallet/eve", "add_at", {"address": old, "amount": 0}) for old in (own, child)]
    assert stored == [502, 3]
    call("shop.wallet/ada", "charge", {"who": "ann"}, idempotency_key="invoice 1")
    assert shop.ledger == ["+ann"]


def test_an_update_is_checked_against_the_states_of_earlier_runs(shop):
    shop.add(500)
    shop.cancel()
    shop.submit()
    (file := shop.folder / "shop.yaml").write_text(json.dumps(plan(agent="purse")))
    with pytest.raises(AIPError, match="wallet, with 1"):
        shop.platform.submit(file, {}, update=True)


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


def test_only_an_admin_deletes_states_through_the_gateway(shop):
    def forget(role, **parameters):
        key = shop.typed("project", "key", "default", "--for", f"user:{role}", "--role", role).stdout.strip()
        with TestClient(gateway(shop.platform.home), base_url="http://127.0.0.1") as client:
            headers = {"authorization": f"Bearer {key}"}
            answer = client.delete("/v1/services/shop/states", params=parameters, headers=headers)
        return answer.json() if answer.is_success else answer.status_code

    shop.add(500)
    shop.cancel()
    assert [forget("operator"), forget("admin", project="acme")] == [403, 404]
    assert [forget("admin", dry_run=True), shop.platform.forget_service("shop", dry_run=True)] == [
        {"states": 1},
        1,
    ]
    assert [forget("admin"), forget("admin")] == [{"states": 1}, 404]


def test_the_rules_of_a_plan_are_removed_once_nothing_can_run_it(shop):
    (shop.folder / "child.yaml").write_text(json.dumps(plan("child", {"a": task("hang")})))
    run = shop.submit(name="job", tasks={"a": {"plan": "child.yaml", "if": "${{ false }}"}})
    shop.ended(run, "succeeded")
    home, names = shop.platform.home, ("gone", "job", "child")

    def kept():
        for file in stores.PLAN_RELEASES.at(home).iterdir():
            os.utime(file, (0, 0))
        assert shop.typed("gc", "--yes").exit_code == 0
        return [name for name in names if latest_release(home, "", name).rules]

    for name in names:
        change_release(home, "", name, rules=b"\x80")
    assert kept() == ["job", "child"]
    shop.remove(run)
    assert (kept(), bool(latest_release(home, "", "shop").id)) == ([], True)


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


@pytest.mark.parametrize("happened", [True, False])
def test_an_item_in_doubt_is_refunded_if_it_has_happened(shop, happened):
    shop.trouble("lost bob", "cy")
    run = shop.submit(PEOPLE, **charges())
    until(lambda: shop.platform.run(run)["state"] in ("held", "failed"))
    shop.trouble()
    (doubt,) = shop.platform.approvals(kinds=["doubt"])
    shop.platform.resolve_effect(doubt["id"], happened, "bob" if happened else None)
    shop.ended(run, "failed")
    assert shop.ledger == ["+ann", "-ann", *["-bob"] * happened]


@pytest.mark.parametrize("trouble", ["lost bob", "slow bob"])
def test_a_cancellation_lists_an_item_that_has_acted_and_cannot_be_refunded(shop, trouble):
    shop.trouble(trouble)
    run = shop.submit(PEOPLE, **charges())
    until(lambda: shop.platform.run(run)["state"] == "held" if "lost" in trouble else "+bob" in shop.ledger)
    shop.platform.cancel(run)
    shop.trouble()
    rows = until(shop.platform.stranded_work)
    assert [(row["run"], row["not_undone"]) for row in rows] == [(run, ["charge"])]


@pytest.mark.parametrize("damage", [Corrupt("a line is cut"), OSError(5, "I/O error")])
def test_a_cancelled_run_is_listed_if_its_effects_cannot_be_read(shop, monkeypatch, damage):
    monkeypatch.setattr("aip.actors.records.made_effects.about_run", Mock(side_effect=damage))
    test_a_cancellation_lists_an_item_that_has_acted_and_cannot_be_refunded(shop, "slow bob")


def billed(to, after):
    """Return a task that sends a charge, by default to an agent of its own run."""
    return task("bill", **{"with": {"to": to, "after": after}})


REFUND = task("refund", **{"with": {"charged": ["ann"]}})


@pytest.mark.parametrize(
    ("first", "end"),
    [
        (billed("shop.wallet/bob", 3_600), "cancelled"),
        (billed("", 0), "cancelled"),
        (billed("", 3_600), "failed"),
        ({"plan": "child.yaml"}, "cancelled"),
    ],
)
def test_a_refund_waits_for_a_person_if_its_charge_is_never_delivered(shop, first, end):
    shop.trouble("closed", "cy")
    (shop.folder / "child.yaml").write_text(
        json.dumps(plan("child", {"a": billed("shop.wallet/bob", 3_600)}))
    )
    last = task("hang") if end == "cancelled" else task("charge", **{"with": {"who": "cy"}})
    run = shop.submit(name="job", tasks={"a": first | {"compensate": REFUND}, "b": last | {"needs": ["a"]}})
    if end == "cancelled":
        shop.hanging(run)
        shop.platform.cancel(run)
    shop.ended(run, end)
    assert shop.ledger == []
    assert [row["not_undone"] for row in until(shop.platform.stranded_work)] == [["a"]]
    assert f"aip retry {run}/a.compensate" in shop.platform.run(run)["tasks"]["a.compensate"]["error"]["hint"]
    shop.platform.retry(run, "a.compensate")
    until(lambda: shop.ledger == ["-ann"])


def test_the_refund_of_a_failed_run_follows_a_charge_that_is_on_its_way(shop):
    shop.trouble("closed", "cy")
    last = task("charge", needs=["a"], **{"with": {"who": "cy"}})
    run = shop.submit(name="job", tasks={"a": billed("", 0) | {"compensate": REFUND}, "b": last})
    until(
        lambda: (
            shop.platform.run(run)["tasks"].get("a.compensate", {}).get("state") in ("running", "succeeded")
        )
    )
    shop.trouble()
    shop.ended(run, "failed")
    assert shop.ledger == [1, "-ann"]


def test_a_compensation_that_reads_the_whole_list_is_refused(shop):
    with pytest.raises(PlanInvalid, match="reads the whole list") as refusal:
        shop.submit(PEOPLE, **charges("${{ inputs.people }}"))
    assert "tasks.charge.outputs" in str(refusal.value.details) + refusal.value.hint
