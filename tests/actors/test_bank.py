"""The bank with the platform's real processes: what it has answered is on disk, and only people reach it."""

from __future__ import annotations

import asyncio
import dataclasses
import itertools
import random
import time
from collections.abc import AsyncIterator, Awaitable, Callable
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock, patch

import msgspec
import pytest
from processes_kit import POOL, Echo, Log, Processes, Waiter, in_force, processes
from skipped_deadlines import DEADLINE_S, expired

import aip.testing
from aip import offers
from aip.actors.bank.process import Bank
from aip.actors.bank.sales import PriceTooHigh, _name
from aip.actors.bank.stakes import Declared, OfferClosed, PromiseBroken
from aip.actors.clients.bank import BankClient
from aip.actors.clients.client_cell import ClientCell
from aip.actors.clients.proxy_ledger import ProxyLedger
from aip.actors.clients.shard import ShardClient
from aip.actors.ipc.platform_keys import credentials_of
from aip.actors.ipc.request import handlers_of
from aip.actors.root.ledger import LedgerKeeper
from aip.agent import manifest
from aip.base.formats.json_schema import UntrustedSchema
from aip.economy.bank import Entry, NoFunds, Payment
from aip.errors import (
    AIPError,
    Denied,
    InvalidPayload,
    Killed,
    NotFound,
    PlatformUnavailable,
    UnknownCapability,
    UsageError,
)
from aip.gateway.purchases import accounted_purchase
from aip.governance.kill import Fence, Level
from aip.governance.kill.orders import new_order
from aip.governance.policy import rollout
from aip.governance.projects import ProjectStore, Role
from aip.governance.projects.project import Offer, mint
from aip.governance.projects.quota import Quota
from aip.runtime import codec
from aip.runtime.delivery.frame_auth import SenderNotAllowed

OWNER, ACME, DEFAULT = "outside:owner", "project:acme", "project:default"


class Client:
    def __init__(self, made: Processes, cell: ClientCell) -> None:
        self.made, self.cell, self.banks = made, cell, list[Bank]()
        self.bank = BankClient(cell.peers)

    async def start(self) -> Bank:
        if self.banks:  # As kill -9 does, which also frees the journal's lock.
            last = self.banks[-1]
            self.cell.peers.forget(BankClient.process)
            for task in list(last._tasks):
                task.cancel()
            await last.endpoint.close()
            last.books.journal.journal.close()
        self.banks.append(Bank(self.made.site, BankClient.process, len(self.banks) + 1))
        await self.banks[-1].open()
        return self.banks[-1]

    async def ask(self, method: str, **arguments: Any) -> Any:
        return await getattr(self.bank, method)(**arguments)

    async def pay(self, source: str, target: str, usd_micro: int, **more: Any) -> Any:
        return await self.bank.pay(source, target, usd_micro, by="user:ada", **more)


@pytest.fixture
async def client(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Client]:
    async with processes(tmp_path, 1, monkeypatch) as made:
        home = made.site.home
        fence, credentials = Fence(home.state / "kill"), credentials_of(home)
        cell = ClientCell(Path(made.site.sockets), "client-1", fence, made.site.limits, credentials)
        await cell.join()
        one = Client(made, cell)
        await one.start()
        yield one
        await one.banks[-1].closing()
        await cell.leave()


async def test_payments_survive_a_bank_restart_and_are_idempotent(client: Client) -> None:
    first = await client.pay(OWNER, ACME, 5_000_000, id="march")
    assert (first["payment"], first["account"], first["usd_micro"]) == ("march", ACME, 5_000_000)
    await client.pay(ACME, DEFAULT, 1_500_000, purpose="=1+1")
    await client.start()
    await client.pay(OWNER, ACME, 5_000_000, id="march")
    assert {one["account"]: one["usd_micro"] for one in await client.ask("accounts")} == {
        OWNER: -5_000_000,
        ACME: 3_500_000,
        DEFAULT: 1_500_000,
    }
    assert (await client.ask("check"))["problems"] == []


async def test_payments_that_wait_together_share_a_request_and_an_fsync(client: Client) -> None:
    await client.pay(OWNER, ACME, 1_000)
    journal = client.banks[-1].books.journal
    before = journal.syncs
    client.made.costs.clear()
    await asyncio.gather(*(client.pay(ACME, DEFAULT, 1) for _ in range(200)))
    assert journal.syncs - before < 5
    assert client.made.costs["transfer"] < 5
    assert (await client.ask("statement", project="default"))["usd_micro"] == 200


async def test_payments_of_one_request_share_a_write(client: Client, monkeypatch: pytest.MonkeyPatch) -> None:
    await client.pay(OWNER, ACME, 1_000)
    journal = client.banks[-1].books.journal.journal
    monkeypatch.setattr(journal, "append_many", writes := Mock(wraps=journal.append_many))
    await asyncio.gather(*(client.pay(ACME, DEFAULT, 1) for _ in range(200)))
    assert 0 < writes.call_count < 5


async def test_the_code_of_agents_cannot_pay(client: Client) -> None:
    cell = client.made.cell_processes()[0]
    asked = msgspec.msgpack.encode([Payment("p", OWNER, ACME, 1, "user:eve")])
    with pytest.raises(SenderNotAllowed):
        await cell.peers.request_with_retry(BankClient.process, "transfer", asked)
    with pytest.raises(UsageError):
        await client.pay(OWNER, ACME, -1)
    assert await client.ask("accounts") == []


async def test_a_project_reads_its_statement_over_the_gateway(
    client: Client, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.pay(OWNER, DEFAULT, 100, purpose="=HYPERLINK()")
    async with client.made.gateway(monkeypatch) as http:
        shown = (await http.get("/v1/bank/statement")).json()
        table = await http.get("/v1/bank/statement", params={"format": "csv"})
        other = await http.get("/v1/bank/statement", params={"project": "acme"})
    assert shown["usd_micro"] == 100
    assert [line["account"] for line in shown["lines"]] == [OWNER]
    head, line = table.text.splitlines()
    assert head == '"day","account","purpose","count","usd_micro"'
    assert line.endswith('"outside:owner","\'=HYPERLINK()","1","100"')
    assert other.status_code == 404


@pytest.fixture
def shop(client: Client) -> Callable[..., Awaitable[Any]]:
    """The home's own project sells calls of two agents to beta, which has 10 micro-dollars."""
    with ProjectStore(client.made.site.home).changed(lambda changes: None) as page:
        page.create("beta", 0.0)
        page.create("gamma", 0.0)
        offers = {
            "echo": Offer("echo", "echo", 4, ("beta",)),
            "wait": Offer("waiter", "wait", 4),
            "fail": Offer("echo", "nothing", 4),
        }
        page.put(msgspec.structs.replace(page.project("default"), offers=offers))

    async def buy(offer: str, key: str, buyer: str = "beta", **more: Any) -> Any:
        more.setdefault("arguments", {"n": 7})
        order = {"offer": f"default/{offer}", "buyer": buyer, "key": key, "timeout_s": 30.0, "by": "user:bob"}
        return await client.bank.purchase({**order, **more})

    return buy


async def test_an_answer_is_paid_once_for_each_key(client: Client, shop: Callable[..., Any]) -> None:
    await client.pay(OWNER, "project:beta", 10)
    assert await shop("echo", "1") == {"answer": 7, "usd_micro": 4}
    with patch.object(client.banks[-1]._sales, "call", side_effect=AssertionError("the seller works again")):
        assert await shop("echo", "1") == {"answer": 7, "usd_micro": 0}
    with pytest.raises(UsageError, match="has paid for a call of default/echo with other arguments"):
        await shop("echo", "1", arguments={"n": 8})
    assert await shop("echo", "2", price_max=4) == {"answer": 7, "usd_micro": 4}
    with pytest.raises(NoFunds):
        await shop("echo", "3")
    with pytest.raises(PriceTooHigh):
        await shop("echo", "4", price_max=3)
    for buyer, offer in (("gamma", "echo"), ("beta", "none")):
        with pytest.raises(NotFound):
            await shop(offer, "5", buyer)
    with pytest.raises(UsageError, match="too many nested sales: the limit is 4"):
        await shop("echo", "6", depth=4)
    bought, sold = (
        await client.ask("statement", project="beta"),
        await client.ask("statement", project="default"),
    )
    assert (bought["usd_micro"], sold["usd_micro"]) == (2, 8)
    assert [(line["purpose"], line["count"]) for line in sold["lines"]] == [("default/echo", 2)]


@pytest.mark.parametrize("level", [Level.PAUSE, Level.TERMINATE, Level.LOCKDOWN])
async def test_a_project_under_a_kill_order_buys_nothing(client: Client, shop, level) -> None:
    for buyer in ("beta", "gamma"):
        await client.pay(OWNER, f"project:{buyer}", 10)
    client.banks[-1].fence.write(new_order("tenant:gamma", "user:ada", "", 0.0, level))
    with pytest.raises(Killed, match="tenant:gamma"):
        await shop("wait", "1", "gamma")
    assert (await client.ask("statement", project="gamma"))["usd_micro"] == 10
    assert await shop("echo", "1") == {"answer": 7, "usd_micro": 4}


async def test_failed_and_cancelled_calls_cost_nothing(client: Client, shop: Callable[..., Any]) -> None:
    await client.pay(OWNER, "project:beta", 10)
    for _ in range(2):
        with pytest.raises(UnknownCapability):
            await shop("fail", "1")
    waiting = asyncio.ensure_future(shop("wait", "1", arguments={"name": "bought"}))
    async with asyncio.timeout(60):
        while "bought" not in Waiter.begun:
            await asyncio.sleep(0.01)
        assert (await client.ask("statement", project="beta"))["held"] == 4
        again = {"offer": "default/wait", "buyer": "beta", "key": "1", "timeout_s": 30.0, "by": "user:bob"}
        # `purchase` would repeat this request until the first sale has timed out.
        with pytest.raises(PlatformUnavailable, match="in progress"):
            await client.bank.buy.once(codec.encode(again | {"arguments": {"name": "bought"}}))
        waiting.cancel()
        while "bought" not in Waiter.stopped:
            await asyncio.sleep(0.01)
        while (found := await client.ask("statement", project="beta"))["held"]:
            await asyncio.sleep(0.01)
    assert found["usd_micro"] == 10


async def test_a_buyer_does_not_see_the_sellers_code(client: Client, shop, monkeypatch) -> None:
    await client.pay(OWNER, "project:beta", 10)
    failure = AIPError(
        "ValueError: no", type="ValueError", location="seller.py:6", traceback="raise ValueError"
    )
    monkeypatch.setattr(ClientCell, "call", AsyncMock(side_effect=failure))
    with pytest.raises(AIPError, match="ValueError: no") as raised:
        await shop("echo", "1")
    assert raised.value.details.keys() & {"type", "location", "traceback"} == {"type"}


async def test_a_bank_restart_releases_held_money(client: Client, shop: Callable[..., Any]) -> None:
    await client.pay(OWNER, "project:beta", 10)
    books = client.banks[-1].books
    books.write(
        books.hold(
            Entry(f"{_name('beta', 'default/echo', '1')}.1", 1.0, "project:beta", DEFAULT, 4, "", 9e12)
        )
    )
    await client.start()
    assert await shop("echo", "1") == {"answer": 7, "usd_micro": 4}


async def test_a_late_answer_is_paid_for_by_its_seller(client: Client, shop: Callable[..., Any]) -> None:
    """P3."""
    await client.pay(OWNER, "project:beta", 10)
    await client.pay(OWNER, DEFAULT, 100)
    store = ProjectStore(client.made.site.home)

    def sell(**offers: Offer) -> None:
        with store.changed(lambda changes: None) as page:
            page.put(msgspec.structs.replace(page.project("default"), offers=offers))

    async def balances() -> list[int]:
        found = {one["account"]: one["usd_micro"] for one in await client.ask("accounts")}
        return [found.get(one, 0) for one in ("project:beta", DEFAULT, "stake:default/slow")]

    async def late(key: str) -> None:
        begun = len(Waiter.begun)
        await expired(shop("slow", key, arguments={"name": "late"}), once=lambda: len(Waiter.begun) > begun)

    slow = Offer("waiter", "wait", 4, stake=90, within_s=DEADLINE_S)
    sell(slow=slow, echo=Offer("echo", "echo", 4, stake=90, within_s=60.0))
    with pytest.raises(OfferClosed):  # Its stake is not there yet.
        await shop("slow", "1", arguments={"name": "late"})
    await client.ask("stake", offer="default/slow", usd_micro=90, by="user:ada")
    for _ in range(2):  # The repeated one is late again, and was compensated.
        with pytest.raises(PromiseBroken) as broken:
            await late("1")
    assert (broken.value.details["reason"], "late" in Waiter.stopped) == ("late", True)
    assert await balances() == [50, 10, 50]
    with pytest.raises(PromiseBroken) as broken:
        await late("2")
    assert broken.value.details["usd_micro"] == 40
    with pytest.raises(OfferClosed):
        await shop("slow", "3", arguments={"name": "late"})
    assert await balances() == [90, 10, 10]
    log = next(one for one in client.made._opened if isinstance(one, Log))
    assert log.kinds["bank.promise_broken"] == 3
    shown = await client.cell.registry.reputation(f"waiter@{POOL}", "user:bob")
    assert shown["factors"]["responsiveness"]["mean"] < 0.5

    sell()
    client.banks[-1]._sales.stakes.return_withdrawn()
    assert await balances() == [90, 20, 0]


async def test_an_answer_that_breaks_its_schema_is_paid_for_by_its_seller(
    client: Client, shop: Callable[..., Any]
) -> None:
    """P3."""
    await client.pay(OWNER, "project:beta", 10)
    await client.pay(OWNER, DEFAULT, 100)
    with ProjectStore(client.made.site.home).changed(lambda changes: None) as page:
        offers = {"echo": Offer("echo", "echo", 4, stake=100)}
        page.put(msgspec.structs.replace(page.project("default"), offers=offers))
    await client.ask("stake", offer="default/echo", usd_micro=100, by="user:ada")
    assert await shop("echo", "1") == {"answer": 7, "usd_micro": 4}
    declared = Declared(UntrustedSchema({"type": "string"}), is_effect=False)
    client.banks[-1]._sales.stakes._declared[f"echo@{POOL}", "echo"] = declared
    with pytest.raises(PromiseBroken, match="breaks its schema") as broken:
        await shop("echo", "2")
    assert (broken.value.details["reason"], broken.value.details["usd_micro"]) == ("schema", 40)
    assert (await client.ask("statement", project="beta"))["usd_micro"] == 46
    shown = await client.cell.registry.reputation(f"echo@{POOL}", "user:bob")
    assert shown["factors"]["quality"]["mean"] == 0.5  # The good answer counts as well.


async def test_under_kill_9_of_the_bank_each_answer_is_paid_once(
    client: Client, shop: Callable[..., Any]
) -> None:
    """P1, P2. Clients repeat what is not answered. `scripts/acceptance` also ends the gateway, the cells and the root."""
    await client.pay(OWNER, "project:beta", 10_000)
    rng, buyers, calls = random.Random(7), 6, 20
    # The buyers' progress times the kills. Each meets the other buyers in the middle of a request.
    kills_due = set(rng.sample(range(buyers * (calls - 1)), 8))
    begun, restarting = itertools.count(), asyncio.Lock()

    async def until_answered(ask: Callable[[], Awaitable[Any]]) -> Any:
        while True:
            try:
                return await ask()
            except PlatformUnavailable:  # The first request with this key is still in progress.
                await asyncio.sleep(0.01)
            except UsageError as error:
                if error.message != "the journal is closed":  # kill -9 would have silenced that bank.
                    raise

    async def buy(buyer: int) -> None:
        for number in range(calls):
            if next(begun) in kills_due:
                async with restarting:
                    await asyncio.sleep(rng.uniform(0.0, 0.005))
                    await client.start()
            key = f"{buyer}-{number}"
            await until_answered(lambda key=key: client.pay(OWNER, ACME, 1, id=key))  # type: ignore[misc]
            bought = await until_answered(lambda key=key: shop("echo", key))  # type: ignore[misc]
            assert bought["answer"] == 7

    async with asyncio.TaskGroup() as group:
        for buyer in range(buyers):
            group.create_task(buy(buyer))
    assert len(client.banks) == 1 + len(kills_due)
    sold = (await client.ask("statement", project="default"))["lines"]
    assert [(line["count"], line["usd_micro"]) for line in sold] == [(buyers * calls, 4 * buyers * calls)]
    assert (await client.ask("statement", project="acme"))["usd_micro"] == buyers * calls
    assert (await client.ask("check"))["problems"] == []


async def test_an_offer_takes_part_in_a_market_and_keeps_to_its_bid(
    client: Client, shop: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.pay(OWNER, "project:beta", 10)
    home = client.made.site.home
    monkeypatch.setenv("AIP_HOME", str(home.root))
    monkeypatch.setattr(offers, "find", lambda home: home)
    monkeypatch.setattr(offers, "sockets_of", lambda record: Path(client.made.site.sockets))
    monkeypatch.setattr(offers, "project_of", lambda address: "beta")
    echo = aip.testing.configured(offers.Offer, "echo", offer="default/echo", price_max="0.000009")
    work = {"capability": "work", "arguments": {"n": 7}}
    async with aip.testing.platform(echo) as p:
        bid = await p.call("echo/1", "bid", **work, max_price={"usd_micro": 10})
        assert bid == {"price": {"usd_micro": 4}}
        with pytest.raises(InvalidPayload, match="price in dollars"):
            await p.call("echo/1", "bid", **work, max_price=10)
        with ProjectStore(home).changed(lambda changes: None) as page:
            dearer = {"echo": Offer("echo", "echo", 5, ("beta",))}
            page.put(msgspec.structs.replace(page.project("default"), offers=dearer))
        with pytest.raises(PriceTooHigh, match=r"0\.000005, more than \$0\.000004"):
            await p.call("echo/1", "work", n=7)
        assert await p.call("echo/1", "work", n=8) == 8
    assert (await client.ask("statement", project="beta"))["usd_micro"] == 5


async def test_a_project_buys_over_the_gateway(
    client: Client, shop: Callable[..., Any], ledger, monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.pay(OWNER, "project:beta", 10)
    record, key = mint("beta", Role.OPERATOR, "user:bob", time.time())
    with ProjectStore(client.made.site.home).changed(lambda changes: None) as page:
        page.add_key(record)
    headers = {"Authorization": f"Bearer {key}", "Idempotency-Key": "k"}
    async with client.made.gateway(monkeypatch) as http:
        for price in (4, 0):
            done = await http.post("/v1/offers/default/echo", json={"n": 3}, headers=headers)
            assert (done.status_code, done.json()) == (200, {"answer": 3, "usd_micro": price})
        assert (
            await http.post("/v1/offers/default/echo", json={"n": 3})
        ).status_code == 404  # Its own offer.


@pytest.fixture
async def ledger(client: Client):
    quotas = Mock(usage=AsyncMock(), money=lambda *_: (10, 0), left_for_calls=lambda *_: 10)
    keeper = LedgerKeeper(client.made.site.home, 1, quotas, lambda _: True)
    next(process for process in client.made._opened if process.role == "orchestrator").methods.update(
        handlers_of(keeper)
    )
    yield keeper
    await keeper.close()


@pytest.fixture
async def order(client: Client, shop, ledger, monkeypatch):
    """Buy over the gateway with a new key of beta. Return the price paid, or the code of the refusal."""
    await client.pay(OWNER, "project:beta", 100)

    async def post(key, may=(), offer="echo", arguments=None):
        record, shown = mint("beta", Role.OPERATOR, "user:bob", time.time())
        with ProjectStore(client.made.site.home).changed(lambda changes: None) as page:
            page.add_key(msgspec.structs.replace(record, may=may))
        headers = {"Authorization": f"Bearer {shown}", "Idempotency-Key": key}
        answer = (
            await http.post(f"/v1/offers/default/{offer}", json=arguments or {"n": 3}, headers=headers)
        ).json()
        return answer.get("code") or answer["usd_micro"]

    async with client.made.gateway(monkeypatch) as http:
        yield post


async def test_a_narrowed_key_buys_only_if_it_may(order) -> None:
    assert [await order("k", (may,)) for may in ("echo.echo", "offer.buy")] == ["refused.credential", 4]


@pytest.mark.parametrize(
    "decision",
    [
        '{"allow": false, "reasons": [{"rule": "no", "text": "no"}], "obligations": []}',
        '{"allow": true, "reasons": [], "obligations": [{"kind": "approval", "approvers": ["role:operator"]}]}',
    ],
)
async def test_the_policy_decides_on_the_buyer(client: Client, order, tmp_path: Path, decision) -> None:
    (folder := tmp_path / "rego").mkdir()
    (folder / "policy.rego").write_text(
        'package aip\ndefault decision := {"allow": true, "reasons": [], "obligations": []}\n'
        f'decision := {decision} if input.subject.tenant == "beta"\n'
    )
    rollout.activate(client.made.site.home, folder)
    assert await order("k") == ("refused.denied" if "approval" in decision else "refused.policy")
    assert (await client.ask("statement", project="beta"))["usd_micro"] == 100


@pytest.mark.parametrize(
    ("rule", "code"),
    [
        ("when: args.n > 5, then: deny", "refused.policy"),
        ("when: args.n > 5, then: approval", "refused.denied"),
        ("total: {of: args.n, by: person, per: day}, when: total > 9, then: deny", "refused.policy"),
    ],
)
@pytest.mark.matrix(first=1)
async def test_the_rules_of_the_policy_bind_a_purchase(client: Client, order, tmp_path, rule, code) -> None:
    (folder := tmp_path / "rules").mkdir()
    (folder / "rules.yaml").write_text(f"base: laptop\nrules: [{{name: cap, capability: offer.buy, {rule}}}]")
    rollout.activate(client.made.site.home, folder)
    orders = ("a", 4), ("a", 4), ("b", 6), ("c", 5)
    assert [await order(key, arguments={"n": n}) for key, n in orders] == [4, 0, code, 4]
    assert (await client.ask("statement", project="beta"))["usd_micro"] == 92


@pytest.mark.parametrize("is_effect", [True, False])
async def test_a_key_pays_for_an_effect_at_only_one_of_its_offers(client: Client, shop, is_effect) -> None:
    await client.pay(OWNER, "project:beta", 100)
    with ProjectStore(client.made.site.home).changed(lambda changes: None) as page:
        offers = {"slow": Offer("echo", "echo", 4), "fast": Offer("echo", "echo", 6)}
        page.put(msgspec.structs.replace(page.project("default"), offers=offers))
    declared = Declared(UntrustedSchema({}), is_effect)
    client.banks[-1]._sales.stakes._declared[f"echo@{POOL}", "echo"] = declared
    sales = await asyncio.gather(shop("slow", "1"), shop("fast", "1"), return_exceptions=True)
    assert sum(isinstance(sale, dict) for sale in sales) == (1 if is_effect else 2)
    repeats = await asyncio.gather(shop("slow", "1"), shop("fast", "1"), return_exceptions=True)
    assert sum("sells the same effect" in str(repeat) for repeat in repeats) == is_effect
    assert (await client.ask("statement", project="beta"))["usd_micro"] in ((96, 94) if is_effect else (90,))


async def test_the_key_of_a_withdrawn_offer_pays_at_no_other(client: Client, shop) -> None:
    await client.pay(OWNER, "project:beta", 100)
    sales = client.banks[-1]._sales
    sales.stakes._declared[f"echo@{POOL}", "echo"] = Declared(UntrustedSchema({}), True)
    await shop("echo", "1")
    with ProjectStore(client.made.site.home).changed(lambda changes: None) as page:
        page.put(msgspec.structs.replace(page.project("default"), offers={"fast": Offer("echo", "echo", 6)}))
    for _ in range(2):
        with pytest.raises(UsageError, match="was withdrawn"):
            await shop("fast", "1")
        del sales._sold  # After a restart, only the books know the offer.
    assert (await shop("fast", "2"))["usd_micro"] == 6


async def test_a_failed_purchase_of_an_effect_moves_to_another_offer_only_unchanged(
    client: Client, shop
) -> None:
    await client.pay(OWNER, "project:beta", 100)
    with ProjectStore(client.made.site.home).changed(lambda changes: None) as page:
        offers = {"slow": Offer("echo", "echo", 4), "fast": Offer("echo", "echo", 6)}
        page.put(msgspec.structs.replace(page.project("default"), offers=offers))
    client.banks[-1]._sales.stakes._declared[f"echo@{POOL}", "echo"] = Declared(UntrustedSchema({}), True)
    with (
        patch.object(ClientCell, "call", side_effect=AIPError("lost")),
        pytest.raises(AIPError, match="lost"),
    ):
        await shop("slow", "1")
    for offer in ("slow", "fast"):
        with pytest.raises(UsageError, match="sells the same effect"):
            await shop(offer, "1", arguments={"n": 8})
    assert await shop("fast", "1") == {"answer": 7, "usd_micro": 6}


def activate_rule(client: Client, tmp_path: Path, rule: str) -> Awaitable[Any]:
    """Put one rule in force, and wait until the processes have it."""
    (folder := tmp_path / "rules").mkdir(exist_ok=True)
    (folder / "rules.yaml").write_text(f"base: laptop\nrules: [{{name: cap, {rule}}}]")
    return in_force(client.made.site.home, folder)


FULL = "total: {of: args.n, by: person}, when: total > 3, then: deny"


@pytest.mark.nightly
@pytest.mark.parametrize("capability", ["offer.buy", "echo.echo"])
@pytest.mark.parametrize(
    ("rule", "repeated"),
    [(FULL, 0), ("then: approval", 0), ("when: args.n > 3, then: deny", "refused.policy")],
)
@pytest.mark.matrix(first=1)
async def test_only_a_plain_denial_refuses_the_repeat_of_a_paid_key(
    client: Client, order, tmp_path, capability, rule, repeated
) -> None:
    assert await order("a", arguments={"n": 4}) == 4
    await activate_rule(client, tmp_path, f"capability: {capability}, {rule}")
    assert await order("a", arguments={"n": 4}) == repeated
    assert await order("b", arguments={"n": 4}) != 4
    assert (await client.ask("statement", project="beta"))["usd_micro"] == 96


@pytest.mark.nightly
async def test_a_repeat_and_a_refused_key_count_in_no_total(client: Client, order, tmp_path) -> None:
    assert await order("a", arguments={"n": 3}) == 4
    await activate_rule(client, tmp_path, f"capability: offer.buy, {FULL}")
    orders = ("a", 3), ("a", 2), ("b", 3)
    assert [await order(key, arguments={"n": n}) for key, n in orders] == [0, "user.usage", 4]


async def test_repeats_of_a_paid_key_may_overlap(client: Client, shop) -> None:
    await client.pay(OWNER, "project:beta", 10)
    await shop("echo", "1")
    assert await asyncio.gather(shop("echo", "1"), shop("echo", "1")) == [{"answer": 7, "usd_micro": 0}] * 2


async def test_a_rule_counts_the_purchase_of_an_agent_once_for_its_key(
    client: Client, buyer, tmp_path
) -> None:
    (folder := tmp_path / "rules").mkdir()
    (folder / "rules.yaml").write_text(f"base: laptop\nrules: [{{capability: work, {FULL}}}]")
    async with aip.testing.platform(buyer, policy=folder) as p:
        assert [await p.call("echo/1", "work", n=3, fields={"idempotency_key": "a"}) for _ in range(2)] == [
            3,
            3,
        ]
        with pytest.raises(Denied):
            await p.call("echo/1", "work", n=1, fields={"idempotency_key": "b"})
    assert (await client.ask("statement", project="beta"))["usd_micro"] == 6


@pytest.fixture
async def buyer(client: Client, shop, monkeypatch):
    """An `Offer` agent of the project beta, which has 10 to spend."""
    await client.pay(OWNER, "project:beta", 10)
    monkeypatch.setattr(offers, "find", lambda home: home)
    monkeypatch.setattr(offers, "sockets_of", lambda record: Path(client.made.site.sockets))
    monkeypatch.setattr(offers, "project_of", lambda address: "beta")
    return aip.testing.configured(offers.Offer, "echo", offer="default/echo", price_max="0.000009")


@pytest.mark.parametrize("is_key_versioned", [False, True])
async def test_a_purchase_is_paid_once_across_versions_of_its_agent(
    client: Client, buyer, is_key_versioned
) -> None:
    old, new = (f"echo@{digit * 12}" for digit in "12")
    if is_key_versioned:  # An earlier release has stored the sale.
        order = {"offer": "default/echo", "buyer": "beta", "arguments": {"n": 3}, "by": "", "timeout_s": 60}
        await client.bank.purchase(order | {"key": f"{old}/1 a"})
        await ShardClient(client.bank.peers).succeed(successor=new, predecessors=[old])
    for kind in [new] if is_key_versioned else [old, new]:  # The code of the other version is gone.
        async with aip.testing.platform(dataclasses.replace(buyer, name=kind)) as p:
            assert await p.call(f"{kind}/1", "work", n=3, fields={"idempotency_key": "a"}) == 3
    assert (await client.ask("statement", project="beta"))["usd_micro"] == 6


@pytest.mark.parametrize("has_paid", [False, True])
async def test_a_purchase_that_is_cut_off_stays_its_persons_and_one_that_fails_does_not(
    client: Client, buyer, has_paid
) -> None:
    purchase = BankClient.purchase

    async def broken(bank: BankClient, order: Any) -> None:
        if not has_paid:
            raise NoFunds("the account is empty")
        await purchase(bank, order)
        raise PlatformUnavailable("the answer is lost")

    async with aip.testing.platform(buyer) as p:

        def buy(user: str) -> Awaitable[int]:
            fields = {"idempotency_key": "across-runs:a"}
            return p.as_user(user, app="shop").call("echo/1", "work", n=3, fields=fields)

        with patch.object(BankClient, "purchase", broken), pytest.raises(AIPError, match=r"empty|lost"):
            await buy("ada")
        owner, other = ("ada", "bob") if has_paid else ("bob", "ada")
        if not has_paid:
            assert await buy(owner) == 3
        with pytest.raises(aip.errors.AlreadyDone):
            await buy(other)
        assert await buy(owner) == 3
    assert (await client.ask("statement", project="beta"))["usd_micro"] == 6


async def test_a_purchase_is_refused_if_the_time_in_its_key_has_paid_in_utc(buyer) -> None:
    async with aip.testing.platform(buyer) as p:
        await p.call("echo/1", "work", n=3, fields={"idempotency_key": "across-runs:2027-04-01T00:30Z"})
        with pytest.raises(aip.errors.AlreadyDone, match="in UTC"):
            await p.call(
                "echo/1", "work", n=3, fields={"idempotency_key": "across-runs:2027-04-01T02:30+02:00"}
            )


async def test_an_ambiguous_offer_sells_nothing_until_it_names_its_plan(
    client: Client, shop, monkeypatch
) -> None:
    monkeypatch.setattr("aip.actors.bank.sales.TYPES_FOR_S", -1.0)
    await client.pay(OWNER, "project:beta", 10)
    declare, described = client.cell.registry.declare, manifest(Echo)
    await declare(f"echo@{POOL}", POOL, described, plans={"shop": ["echo"]})
    await declare(f"echo@{POOL}", POOL, described, plans={"same-code": []})
    assert (await shop("echo", "1"))["usd_micro"] == 4
    await declare("echo@ffffffffffff", "ffffffffffff", described, plans={"trial": ["echo"]})
    with pytest.raises(UsageError, match="from the plans same-code, shop, trial") as refused:
        await shop("echo", "2")
    assert "--plan" in refused.value.hint
    books = client.banks[-1].books
    assert (len(books.ended), books.held) == (2, {})
    with ProjectStore(client.made.site.home).changed(lambda changes: None) as page:
        page.put(
            msgspec.structs.replace(
                page.project("default"), offers={"echo": Offer("echo", "echo", 4, plan="shop")}
            )
        )
    assert await shop("echo", "2") == {"answer": 7, "usd_micro": 4}


@pytest.mark.nightly
async def test_a_purchase_without_funds_counts_in_no_total(client: Client, order, tmp_path) -> None:
    (folder := tmp_path / "rules").mkdir()
    rule = "{capability: offer.buy, total: {of: args.n, by: person}, when: total > 3, then: deny}"
    (folder / "rules.yaml").write_text(f"base: laptop\nrules: [{rule}]")
    rollout.activate(client.made.site.home, folder)
    await client.pay("project:beta", OWNER, 100)
    assert await order("a") == "refused.funds"
    await client.pay(OWNER, "project:beta", 100)
    assert [await order(key) for key in "bc"] == [4, "refused.policy"]


async def test_the_audit_log_has_a_payment_when_the_bank_answers(client: Client, shop, monkeypatch) -> None:
    monkeypatch.setattr("aip.actors.bank.process.LOGGED_S_MAX", 60.0)
    log = next(one for one in client.made._opened if isinstance(one, Log))
    await client.pay(OWNER, "project:beta", 5)
    assert log.kinds["bank.transfer"] == 1
    await shop("echo", "1")
    await client.start()
    assert log.kinds["bank.sale"] == 1
    with pytest.raises(NoFunds):
        await shop("echo", "2")
    await shop("echo", "1")
    assert [log.kinds[kind] for kind in ("bank.sale", "bank.sale_repeated", "message.refused")] == [1, 1, 1]


async def test_purchases_count_against_the_quota(client: Client, order) -> None:
    home = client.made.site.home
    with ProjectStore(home).changed(lambda changes: None) as page:
        page.put(msgspec.structs.replace(page.project("beta"), quota=Quota(usd_a_day=10)))
    left = asyncio.ensure_future(order("left", offer="wait", arguments={"name": "left"}))
    async with asyncio.timeout(60):
        while "left" not in Waiter.begun:
            await asyncio.sleep(0.01)
    left.cancel()
    await asyncio.wait([left])
    assert [await order(key) for key in "aabca"] == [4, 0, 4, "refused.quota", 0]


async def test_purchases_without_a_quota_count_once_in_the_spending_of_the_day(order, ledger) -> None:
    assert [await order(key) for key in "aab"] == [4, 0, 4]
    await order("c", may=("echo.echo",))  # The ledger answers this reservation after the earlier changes.
    (spent,) = ledger.state.spending.days.values()
    assert spent == {("beta", "user:bob", ""): [0, 0, 0, 8]}
    assert ledger.state.of_calls("project:beta", time.time())[0] == 8


async def test_a_purchase_of_the_default_project_counts_before_it_has_a_quota(client: Client, ledger) -> None:
    bank = Mock(purchase=AsyncMock(return_value={"answer": 3, "usd_micro": 4}))
    proxy = ProxyLedger(lambda: client.cell.peers, "client-1")
    buyer = ProjectStore(client.made.site.home).page().project("default")
    await accounted_purchase(bank, proxy, buyer, "user:bob", {}, 4)
    await proxy.flush()
    assert ledger.state.of_calls(DEFAULT, time.time()) == (4, 0)


async def test_a_sale_costs_one_request_and_no_task_of_its_own(
    client: Client, shop: Callable[..., Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    await client.pay(OWNER, "project:beta", 10)
    await shop("echo", "starts what the first sale needs")
    loop = asyncio.get_running_loop()
    monkeypatch.setattr(loop, "create_task", started := Mock(wraps=loop.create_task))
    client.made.costs.clear()
    await shop("echo", "2")
    await asyncio.ensure_future(asyncio.sleep(0))  # This control shows that new tasks are seen.
    names = [call.args[0].__qualname__ for call in started.call_args_list]
    assert "sleep" in names
    assert [name for name in names if name.startswith("Sales.")] == []
    assert client.made.costs["buy"] == 1
