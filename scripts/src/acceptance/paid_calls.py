"""Strangers buy over HTTP 402, while `kill -9` ends the bank, the gateway, the seller's cell and the root at random moments.

They send a request again, with the same payment, until it is answered. Some answers of the facilitator are lost, too. In the end
each payment that has moved on its chain has an answer and is in the books, and no other.
"""

from __future__ import annotations

import json
import random
import runpy
import threading
import time
from typing import Any

import httpx2

from aip.actors.launch.ray_head import free_port
from aip.storage.settings import Home

from .market import ANSWERED_WITHIN_S, BUYERS, Buyer, kill_at_random
from .user import User

PATH, PRICE = "/v1/offers/default/roman", 2_000
PAY_TO = "0x209693bc6afc0c5328ba36faf03c514ef312287c"
LOST = 0.1  # The share of settlements whose answers do not arrive.
ENDED = frozenset({"expired", "early"})  # Of a payment that has moved nothing: the next one may.


class Stranger(Buyer):
    """`answers` has what each payment was charged for its answer."""

    def __init__(self, name: str, url: str, wallet: Any, stop: threading.Event) -> None:
        super().__init__(name, url, "", stop)
        self._http = httpx2.Client(base_url=url, timeout=ANSWERED_WITHIN_S)
        self._wallet = wallet

    def _buy(self, key: str) -> None:
        until, payment, said = time.monotonic() + ANSWERED_WITHIN_S, "", "nothing"
        while time.monotonic() < until:
            headers = {"PAYMENT-SIGNATURE": payment} if payment else {}
            try:
                done = self._http.post(PATH, json={"number": 4}, headers=headers)
            except httpx2.HTTPError as error:
                said = repr(error)
            else:
                said = done.text
                reason = done.json().get("details", {}).get("reason") if done.status_code == 402 else ""
                if done.status_code == 200:
                    self.answers[payment] = done.json()["usd_micro"]
                    return
                if reason == "missing" or reason in ENDED:
                    payment = self._wallet.pay(done.headers["PAYMENT-REQUIRED"])
                    continue
                if reason and reason != "in_use":
                    break
            self.repeats += 1
            time.sleep(0.1)
        self.wrong = f"{self.name} has no answer for its payment; the last was {said[:500]}"


def paid_calls_under_kill_9(user: User, kills: int) -> str:
    tests = runpy.run_path(str(user.checkout / "tests/x402_facilitator.py"))
    port, rng, wallet = free_port(), random.Random(kills), tests["Wallet"](1)
    with tests["serving"]({wallet.address: 10**12}) as facilitator:
        payments = {
            "facilitator": facilitator.url,
            "network": "eip155:84532",
            "asset": "0x036CbD53842c5426634e7929541eC2318f3dCF7e",
            "pay_to": PAY_TO,
        }
        limits = {"strangers_per_s": 10_000, "all_strangers_per_s": 10_000}  # Repeated requests are unpaid.
        file = user.home / "gateway.yaml"
        user.home.mkdir(exist_ok=True)
        file.write_text(json.dumps({"payments": payments, "limits": limits}))

        def lose(body: Any) -> tuple[int, bytes] | None:
            if rng.random() >= LOST:
                return None
            facilitator.settle(body)
            return 500, b""

        facilitator.is_idempotent = True
        facilitator.instead["settle"] = lose
        user.aip("submit", user.checkout / "examples/market/translator.yaml", code=0)
        offer = ("default", "roman", "translator.translate", "--price", "0.002", "--to", "anyone")
        user.aip("project", "offer", *offer, code=0)
        user.aip("gateway", "up", "--port", port, code=0)
        stop, url = threading.Event(), f"http://127.0.0.1:{port}"
        buyers = [Stranger(f"stranger-{number}", url, wallet, stop) for number in range(BUYERS)]
        for buyer in buyers:
            buyer.start()
        try:
            user.until(lambda: all(buyer.answers for buyer in buyers), "a stranger has no answer", 60.0)
            killed = kill_at_random(Home(user.home), rng, kills, list(buyers))
        finally:
            stop.set()
            for buyer in buyers:
                buyer.join(ANSWERED_WITHIN_S + 60.0)
        for buyer in buyers:
            user.expect(not buyer.wrong, buyer.wrong)
    user.aip("bank", "check", code=0)
    lines = json.loads(user.aip("bank", "statement", "default", "-o", "json", code=0).stdout)["lines"]
    user.aip("gateway", "down", code=0)
    user.aip("down", code=0)
    file.unlink()

    answers = sum(len(buyer.answers) for buyer in buyers)
    moved = facilitator.balances[PAY_TO] // PRICE
    entered = sum(line["count"] for line in lines if line["account"] == "outside:x402")
    user.expect(
        answers == moved == entered,
        f"{answers} payments were answered, {moved} settled, and {entered} are in the books",
    )
    counts = ", ".join(f"{target} {count}" for target, count in sorted(killed.items()))
    return f"{answers} calls, {sum(buyer.repeats for buyer in buyers)} repeats; killed: {counts}"
