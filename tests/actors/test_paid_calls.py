"""Strangers pay for calls over HTTP 402: once each, and only for answers, whatever the facilitator does."""

from __future__ import annotations

import asyncio
import json
import threading
import time
from collections.abc import AsyncIterator, Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, patch

import httpx2
import msgspec
import pytest
from processes_kit import POOL, Echo, Processes, Waiter, in_force, processes
from x402_facilitator import Answer, Facilitator, Wallet, decoded, encoded, serving

from aip import secret
from aip.actors.bank import paid_calls
from aip.actors.bank.process import Bank
from aip.actors.bank.stakes import Declared
from aip.actors.clients.bank import BankClient
from aip.actors.clients.client_cell import ClientCell
from aip.actors.ipc.platform_keys import credentials_of
from aip.agent import manifest
from aip.base.formats.json_schema import UntrustedSchema
from aip.base.system.private_file import write_private
from aip.errors import AgentLost
from aip.gateway import settings
from aip.gateway.access import auth
from aip.gateway.service import Service
from aip.governance.kill import Fence
from aip.governance.projects import ProjectStore
from aip.governance.projects.project import Offer
from aip.protocols.x402 import facilitator as client
from aip.protocols.x402.payment import REQUIRED, RESPONSE, SIGNATURE
from aip.runtime.backoff import Backoff

PAY_TO = "0x209693bc6afc0c5328ba36faf03c514ef312287c"
ADA, BOB = Wallet(1), Wallet(2)
ECHO = "/v1/offers/default/echo"


class Shop:
    """The project `default` sells calls for 2,000 micro-dollars. Ada has 10,000 at the facilitator, Bob 1,999."""

    def __init__(self, made: Processes, facilitator: Facilitator, cell: ClientCell) -> None:
        self.made, self.facilitator, self.cell = made, facilitator, cell
        self.banks = list[Bank]()
        self.http: httpx2.AsyncClient
        self.gateway: Service

    async def start_bank(self) -> Bank:
        if self.banks:  # As kill -9 does, which also frees the journal's lock.
            last = self.banks[-1]
            for task in list(last._tasks):
                task.cancel()
            await last.endpoint.close()
            last.books.journal.journal.close()
            for cell in (self.cell, self.gateway.cell):
                cell.peers.forget("bank")
        self.banks.append(Bank(self.made.site, "bank", len(self.banks) + 1))
        await self.banks[-1].open()
        return self.banks[-1]

    async def call(self, payment: str = "", path: str = ECHO, n: int = 3, **more: Any) -> httpx2.Response:
        headers = {SIGNATURE: payment} if payment else {}
        return await self.http.post(path, json={"n": n}, headers=headers, **more)

    async def terms(self, path: str = ECHO) -> str:
        return (await self.call(path=path)).headers[REQUIRED]

    def moved(self) -> tuple[int, int]:
        """What the seller has at the facilitator, and in the books."""
        account = self.banks[-1].books.balance("project:default")
        return self.facilitator.balances.get(PAY_TO, 0), account.usd_micro

    async def doubts(self) -> list[dict[str, Any]]:
        return await BankClient(self.cell.peers).doubts()


@pytest.fixture
async def shop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[Shop]:
    monkeypatch.setattr(paid_calls, "AGAIN", Backoff(initial_s=3_600.0))  # Only what a test asks for.
    with serving({ADA.address: 10_000, BOB.address: 1_999}) as facilitator:
        async with processes(tmp_path, 1, monkeypatch) as made:
            home = made.site.home
            payments = {
                "facilitator": facilitator.url,
                "network": "eip155:84532",
                "asset": "0x036CbD53842c5426634e7929541eC2318f3dCF7e",
                "pay_to": PAY_TO,
            }
            (home.root / settings.FILE_NAME).write_text(json.dumps({"payments": payments}))
            with ProjectStore(home).changed(lambda changes: None) as page:
                offers = {
                    "echo": Offer("echo", "echo", 2_000, anyone=True),
                    "again": Offer("echo", "echo", 2_000, anyone=True),
                    "wait": Offer("waiter", "wait", 2_000, anyone=True),
                    "fail": Offer("echo", "nothing", 2_000, anyone=True),
                    "inside": Offer("echo", "echo", 2_000),
                }
                page.put(msgspec.structs.replace(page.project("default"), offers=offers))
            credentials, fence = credentials_of(home), Fence(home.state / "kill")
            cell = ClientCell(Path(made.site.sockets), "client-1", fence, made.site.limits, credentials)
            await cell.join()
            one = Shop(made, facilitator, cell)
            await one.start_bank()
            opened, over = asyncio.Event(), asyncio.Event()

            async def gateway() -> None:
                """In one task, which a fixture is not: it opens and closes groups of tasks."""
                async with made.gateway_app(monkeypatch) as (app, _):
                    one.gateway = app.state.service
                    transport = httpx2.ASGITransport(app=app, client=("192.0.2.7", 1))
                    async with httpx2.AsyncClient(transport=transport, base_url="http://aip") as one.http:
                        opened.set()
                        await over.wait()

            serving_gateway = asyncio.ensure_future(gateway())
            await opened.wait()
            yield one
            over.set()
            await serving_gateway
            await one.banks[-1].closing()
            await cell.leave()


async def test_an_anonymous_caller_pays_and_gets_the_answer(shop: Shop) -> None:
    asked = await shop.call()
    assert (asked.status_code, asked.json()["code"]) == (402, "refused.payment")
    (terms,) = decoded(asked.headers[REQUIRED])["accepts"]
    assert (terms["amount"], terms["payTo"], terms["extra"]) == (
        "2000",
        PAY_TO,
        {"name": "USDC", "version": "2"},
    )
    done = await shop.call(ADA.pay(asked.headers[REQUIRED]))
    assert (done.status_code, done.json()) == (200, {"answer": 3, "usd_micro": 2_000})
    settled = decoded(done.headers[RESPONSE])
    assert (settled["success"], settled["payer"]) == (True, ADA.address)
    assert settled["transaction"].startswith("0x")
    assert shop.moved() == (2_000, 2_000)
    assert shop.banks[-1].books.balance("outside:x402").usd_micro == -2_000
    assert not shop.banks[-1].books.settlements


async def test_one_payment_buys_one_call(shop: Shop) -> None:
    """P5."""
    payment = ADA.pay(await shop.terms())
    done = await asyncio.gather(*(shop.call(payment) for _ in range(4)))
    assert sorted(one.status_code for one in done) == [200, 402, 402, 402]
    assert {one.json()["details"]["reason"] for one in done if one.status_code == 402} <= {"in_use", "used"}
    for path in (ECHO, "/v1/offers/default/again"):
        again = await shop.call(payment, path)
        assert (again.status_code, again.json()["details"]["reason"]) == (402, "used")
    await shop.start_bank()
    assert (await shop.call(payment)).status_code == 402
    assert shop.moved() == (2_000, 2_000)


async def test_an_answer_that_the_gateway_did_not_send_can_be_fetched(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def dies(sale: str) -> None:
        pass

    payment = ADA.pay(await shop.terms())
    monkeypatch.setattr(paid_calls, "SENT_WITHIN_S", 0.05)
    with patch.object(shop.gateway, "sent", dies):
        assert (await shop.call(payment)).status_code == 200
    assert (await shop.call(payment, n=4)).status_code == 402
    assert (await shop.call(payment)).status_code == 200
    monkeypatch.setattr(
        paid_calls, "SENT_WITHIN_S", 60.0
    )  # This time the gateway reports that it has sent the answer.
    assert (await shop.call(payment)).status_code == 402
    assert shop.moved() == (2_000, 2_000)


@pytest.mark.matrix(first=1)
@pytest.mark.parametrize(
    ("rule", "status"),
    [
        ("total: {of: args.n, by: person}, when: total > 2, then: deny", 200),
        ("then: approval", 200),
        ("then: deny", 403),
    ],
)
async def test_only_a_plain_denial_refuses_the_repeat_of_a_paid_call(
    shop: Shop, monkeypatch: pytest.MonkeyPatch, tmp_path: Path, rule: str, status: int
) -> None:
    payment = ADA.pay(await shop.terms())
    monkeypatch.setattr(paid_calls, "SENT_WITHIN_S", 0.05)
    monkeypatch.setattr(shop.gateway, "sent", AsyncMock())
    assert (await shop.call(payment)).status_code == 200
    (folder := tmp_path / "rules").mkdir()
    (folder / "rules.yaml").write_text(f"base: laptop\nrules: [{{capability: echo.echo, {rule}}}]")
    await in_force(shop.made.site.home, folder)
    assert (await shop.call(payment)).status_code == status
    assert (await shop.call(ADA.pay(await shop.terms()))).status_code != 200
    assert shop.moved() == (2_000, 2_000)


async def test_a_payment_that_failed_at_an_effect_is_usable_only_for_the_same_arguments(shop: Shop) -> None:
    shop.banks[-1]._sales.stakes._declared[f"echo@{POOL}", "echo"] = Declared(UntrustedSchema({}), True)
    payment = ADA.pay(await shop.terms())
    with patch.object(ClientCell, "call", side_effect=AgentLost("lost")):
        assert (await shop.call(payment)).json()["code"] == AgentLost.code
    assert (await shop.call(payment, n=4)).json()["details"]["reason"] == "used"
    assert (await shop.call(payment)).json() == {"answer": 3, "usd_micro": 2_000}


async def test_an_ambiguous_offer_takes_no_payment(shop: Shop) -> None:
    for pool, plan in ((POOL, "shop"), ("ffffffffffff", "trial")):
        await shop.cell.registry.declare(f"echo@{pool}", pool, manifest(Echo), plans={plan: []})
    refused = await shop.call(ADA.pay(await shop.terms()))
    assert "from the plans shop, trial" in refused.text
    assert not shop.facilitator.asked


async def test_underpaid_forged_or_expired_payments_move_no_money(shop: Shop) -> None:
    terms = await shop.terms()
    forged = decoded(ADA.pay(terms))
    forged["payload"]["signature"] = decoded(BOB.pay(terms))["payload"]["signature"]
    bad = {
        "amount": ADA.pay(terms, value=1_999),
        "pay_to": ADA.pay(terms, to=BOB.address),
        "expired": ADA.pay(terms, validBefore=int(time.time()) + 10),
        "early": ADA.pay(terms, validAfter=int(time.time()) + 100),
        "invalid": encoded(forged),
    }
    for reason, payment in bad.items():
        refused = await shop.call(payment)
        assert (refused.status_code, refused.json()["details"]["reason"]) == (402, reason)
        assert refused.json()["hint"]
        assert refused.headers[REQUIRED]
    poor = await shop.call(BOB.pay(terms))
    assert poor.json()["details"]["word"] == "insufficient_funds"
    assert (await shop.call("nonsense")).status_code == 400
    assert "settle" not in shop.facilitator.asked
    assert shop.moved() == (0, 0)


async def test_a_raised_price_requires_a_new_payment(shop: Shop) -> None:
    payment = ADA.pay(await shop.terms())
    with ProjectStore(shop.made.site.home).changed(lambda changes: None) as page:
        offers = {"echo": Offer("echo", "echo", 3_000, anyone=True)}
        page.put(msgspec.structs.replace(page.project("default"), offers=offers))
    refused = await shop.call(payment)
    assert refused.json()["details"]["reason"] == "amount"
    assert decoded(refused.headers[REQUIRED])["accepts"][0]["amount"] == "3000"
    assert (await shop.call(ADA.pay(refused.headers[REQUIRED]))).json()["usd_micro"] == 3_000


async def test_non_public_offers_need_a_key(shop: Shop) -> None:
    for path in ("/v1/offers/default/inside", "/v1/offers/default/none", "/v1/types"):
        assert (await shop.call(path=path)).status_code in (401, 405)
    wrong = await shop.http.post(ECHO, json={}, headers={"Authorization": "Bearer aip_0_0"})
    assert wrong.status_code == 401


async def test_unpaid_requests_count_toward_the_anonymous_rate_limit(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    now = time.monotonic()
    monkeypatch.setattr(auth, "time", SimpleNamespace(monotonic=lambda: now))  # No allowance comes back.
    terms = await shop.terms()
    for _ in range(3):
        assert (await shop.call(ADA.pay(terms))).status_code == 200
    statuses = [(await shop.call()).status_code for _ in range(32)]
    assert statuses[:28] == [402] * 28  # 30 at once, of which one was spent on the terms.
    assert statuses[-1] == 429
    assert (await shop.call(ADA.pay(terms))).status_code == 429


async def test_a_failed_call_leaves_the_payment_usable(shop: Shop) -> None:
    payment = ADA.pay(await shop.terms())
    assert (await shop.call(payment, "/v1/offers/default/fail")).status_code == 404
    assert shop.moved() == (0, 0)
    assert (await shop.call(payment)).status_code == 200


async def test_a_client_that_disconnects_before_the_answer_pays_nothing(shop: Shop) -> None:
    terms = await shop.terms("/v1/offers/default/wait")
    headers = {SIGNATURE: ADA.pay(terms)}
    waiting = asyncio.ensure_future(
        shop.http.post("/v1/offers/default/wait", json={"name": "paid"}, headers=headers)
    )
    async with asyncio.timeout(60):
        while "paid" not in Waiter.begun:
            await asyncio.sleep(0.01)
        waiting.cancel()
        while "paid" not in Waiter.stopped or shop.banks[-1].books.held:
            await asyncio.sleep(0.01)
    assert "settle" not in shop.facilitator.asked


LIES: dict[str, Callable[[], Answer]] = {
    "an error": lambda: (500, b"{}"),
    "a redirect": lambda: (307, b""),
    "no JSON": lambda: (200, b"<html>"),
    "another form": lambda: (200, b'{"isValid": "yes", "success": 1}'),
    "too much": lambda: (200, b" " * 100_000),
    "another payer": lambda: (
        200,
        json.dumps(
            {"isValid": True, "success": True, "transaction": "0x1", "network": "x", "payer": BOB.address}
        ).encode(),
    ),
}


@pytest.mark.parametrize("lie", LIES)
async def test_an_invalid_verify_response_moves_no_money(shop: Shop, lie: str) -> None:
    payment = ADA.pay(await shop.terms())
    shop.facilitator.instead["verify"] = lambda _: LIES[lie]()
    refused = await shop.call(payment)
    assert (refused.status_code, refused.json()["code"]) == (502, "undelivered.facilitator")
    assert refused.json()["hint"]
    assert shop.facilitator.asked == ["verify"]  # Neither settled, nor followed elsewhere.
    assert not shop.banks[-1].books.held
    shop.facilitator.instead.clear()
    assert (await shop.call(payment)).status_code == 200


@pytest.mark.parametrize("lie", LIES)
async def test_a_settlement_without_an_answer_is_in_doubt_until_it_is_paid(shop: Shop, lie: str) -> None:
    payment = ADA.pay(await shop.terms())
    shop.facilitator.instead["settle"] = lambda _: LIES[lie]()
    refused = await shop.call(payment)
    assert (refused.status_code, refused.json()["code"]) == (503, "undelivered.settlement")
    assert refused.headers["Retry-After"] == "3600"
    (doubt,) = await shop.doubts()
    assert (doubt["offer"], doubt["payer"], doubt["usd_micro"]) == ("default/echo", ADA.address, 2_000)
    assert doubt["word"]
    assert shop.moved() == (0, 0)
    assert (await shop.call(payment, "/v1/offers/default/again")).status_code == 402
    shop.facilitator.instead.clear()
    assert (await shop.call(payment)).status_code == 200
    assert (await shop.call(payment)).status_code == 402
    assert (shop.moved(), await shop.doubts()) == ((2_000, 2_000), [])


async def test_a_slow_facilitator_times_out(shop: Shop, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(client, "VERIFY_S", 0.05)
    is_over = threading.Event()

    def slowly(_: Any) -> None:
        is_over.wait(60)

    shop.facilitator.instead["verify"] = slowly
    refused = await shop.call(ADA.pay(await shop.terms()))
    is_over.set()
    assert "within 0.05 s" in refused.json()["detail"]


async def test_the_bank_authenticates_to_the_facilitator_with_current_settings(shop: Shop) -> None:
    shop.facilitator.needs = "Bearer open-sesame"
    payment, home = ADA.pay(await shop.terms()), shop.made.site.home
    refused = await shop.call(payment)
    assert (refused.status_code, refused.json()["code"]) == (502, "undelivered.facilitator")
    assert "needs a login" in refused.json()["detail"]
    login = {"url": shop.facilitator.url, "headers": {"Authorization": "Bearer secret:AT_FACILITATOR"}}
    (home.root / "aip.yaml").write_text(json.dumps({"facilitator": login}))
    refused = await shop.call(payment)
    assert "cannot be made" in refused.json()["detail"]
    assert str(home.root) not in refused.text, "a stranger learns nothing of this machine"
    secret.file_of("AT_FACILITATOR", home).parent.mkdir(mode=0o700, exist_ok=True)
    write_private(secret.file_of("AT_FACILITATOR", home), "open-sesame")
    assert (await shop.call(payment)).status_code == 200
    assert shop.moved() == (2_000, 2_000)


@pytest.mark.parametrize("status", [200, 400])
async def test_a_facilitator_that_refuses_to_settle_ends_the_sale(shop: Shop, status: int) -> None:
    payment = ADA.pay(await shop.terms())
    said = {"success": False, "errorReason": "insufficient_funds", "transaction": "", "network": "x"}
    shop.facilitator.instead["settle"] = lambda _: (status, json.dumps(said).encode())
    refused = await shop.call(payment)
    assert (refused.status_code, refused.json()["details"]["word"]) == (402, "insufficient_funds")
    assert decoded(refused.headers[RESPONSE])["errorReason"] == "insufficient_funds"
    assert (await shop.doubts(), shop.moved()) == ([], (0, 0))


async def test_an_in_doubt_settlement_is_retried_after_a_bank_restart(shop: Shop) -> None:
    payment = ADA.pay(await shop.terms())
    shop.facilitator.instead["settle"] = lambda _: (500, b"")
    assert (await shop.call(payment)).status_code == 503
    shop.facilitator.instead.clear()
    await shop.start_bank()
    async with asyncio.timeout(60):
        while shop.moved() != (2_000, 2_000):
            await asyncio.sleep(0.01)
    assert (await shop.call(payment, n=5)).json()["details"]["reason"] == "used"  # Another call.
    late = await shop.call(payment)  # Paid, and not answered until now.
    assert (late.status_code, late.json()) == (200, {"answer": 3, "usd_micro": 2_000})
    assert (await shop.call(payment)).status_code == 402


@pytest.mark.parametrize("is_paid", [True, False])
async def test_the_owner_resolves_a_settlement_refused_after_being_in_doubt(
    shop: Shop, is_paid: bool
) -> None:
    def lost(body: Any) -> Answer:
        """The first request is settled, and its answer lost. Then the signature is used."""
        shop.facilitator.settle(body)
        return 500, b""

    payment = ADA.pay(await shop.terms())
    shop.facilitator.instead["settle"] = lost
    assert (await shop.call(payment)).status_code == 503
    shop.facilitator.instead.clear()
    assert (await shop.call(payment)).status_code == 503
    (doubt,) = await shop.doubts()
    assert doubt["word"] == "invalid_exact_evm_nonce_already_used"
    await BankClient(shop.cell.peers).decide(id=doubt["id"], is_paid=is_paid, by="user:ada")
    assert shop.moved() == (2_000, 2_000 if is_paid else 0)
    assert (await shop.call(payment)).status_code == (200 if is_paid else 402)
