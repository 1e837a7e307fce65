"""Sales under load, while `kill -9` ends the bank, the gateway, the seller's cell and the root at random moments.

Buyers repeat a request under the same idempotency key until it is answered, as a good client does. In the end each answered
request is paid exactly once, and nothing else is.
"""

from __future__ import annotations

import os
import random
import re
import signal
import threading
import time
from collections import Counter, deque

import httpx2

from aip.actors.launch.ray_head import free_port
from aip.actors.records import processes
from aip.economy import bank
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import Journal
from aip.runtime.journal.state_journal import replay
from aip.storage.settings import Home

from .user import User

TARGETS = ("bank", "serve replica", "cell process", "orchestrator")
BUYERS = 8
PAUSE_S = 4.0  # At most, from the first answer after a kill to the next kill.
KILLS_A_MINUTE = (
    4  # Of one kind: a supervisor gives up after its fifth restart (`aip/runtime/supervision/supervisor.py`).
)
ANSWERED_WITHIN_S = 180.0


class Buyer(threading.Thread):
    """Buys one call after the other, until it is told to stop. `answers` has what each key was charged for its answer."""

    def __init__(self, name: str, url: str, key: str, stop: threading.Event) -> None:
        super().__init__(name=name, daemon=True)
        self.answers: dict[str, int] = {}
        self.wrong = ""
        self.repeats = 0
        self._http = httpx2.Client(base_url=url, headers={"Authorization": f"Bearer {key}"}, timeout=30.0)
        self._stopped = stop

    def run(self) -> None:
        while not self._stopped.is_set() and not self.wrong:
            self._buy(f"{self.name}-{len(self.answers)}")

    def _buy(self, key: str) -> None:
        until = time.monotonic() + ANSWERED_WITHIN_S
        said = "nothing"
        while time.monotonic() < until:
            try:
                done = self._http.post(
                    "/v1/offers/default/translate", json={"number": 4}, headers={"Idempotency-Key": key}
                )
            except httpx2.HTTPError as error:
                said = repr(error)
            else:
                said = done.text
                if done.status_code == 200:
                    self.answers[key] = done.json()["usd_micro"]
                    if done.json()["answer"] != "IV":
                        self.wrong = f"{key} was answered {said}"
                    return
            self.repeats += 1
            time.sleep(0.1)
        self.wrong = f"{key} has no answer after {ANSWERED_WITHIN_S:.0f} s; the last was {said[:500]}"


def sales_under_kill_9(user: User, kills: int) -> str:
    port, rng = free_port(), random.Random(kills)
    user.aip("submit", user.checkout / "examples/market/translator.yaml", code=0)
    user.aip("project", "create", "beta", code=0)
    offer = ("default", "translate", "translator.translate", "--price", "0.002")
    user.aip("project", "offer", *offer, code=0)
    user.aip("bank", "deposit", "beta", "1000000", code=0)
    user.aip("gateway", "up", "--port", port, code=0)
    key = user.aip("project", "key", "beta", "--role", "operator", code=0).stdout.strip()

    stop = threading.Event()
    buyers = [Buyer(f"buyer-{number}", f"http://127.0.0.1:{port}", key, stop) for number in range(BUYERS)]
    for buyer in buyers:
        buyer.start()
    try:
        user.until(lambda: all(buyer.answers for buyer in buyers), "a buyer has no answer", 60.0)
        killed = kill_at_random(Home(user.home), rng, kills, buyers)
    finally:
        stop.set()
        for buyer in buyers:
            buyer.join(ANSWERED_WITHIN_S + 60.0)
    for buyer in buyers:
        user.expect(not buyer.wrong, buyer.wrong)
    user.aip("bank", "check", code=0)  # The sum is 0 at every record.
    user.aip("gateway", "down", code=0)
    user.aip("down", code=0)

    answers = sum(len(buyer.answers) for buyer in buyers)
    paid = _paid(Home(user.home))
    user.expect(
        set(paid.values()) == {1}, f"paid twice: {[one for one, times in paid.items() if times > 1][:5]}"
    )
    user.expect(len(paid) == answers, f"{answers} calls were answered, and {len(paid)} paid")
    counts = ", ".join(f"{target} {count}" for target, count in sorted(killed.items()))
    return f"{answers} sales, {sum(buyer.repeats for buyer in buyers)} repeats; killed: {counts}"


def kill_at_random(home: Home, rng: random.Random, kills: int, buyers: list[Buyer]) -> Counter[str]:
    """End processes at random moments, each once the platform sells again. Stops when a buyer has failed."""
    killed, recent = Counter[str](), {target: deque[float](maxlen=KILLS_A_MINUTE) for target in TARGETS}
    while killed.total() < kills:
        before = [len(buyer.answers) for buyer in buyers]
        while [len(buyer.answers) for buyer in buyers] == before:
            if any(buyer.wrong for buyer in buyers):
                return killed
            time.sleep(0.05)
        time.sleep(rng.uniform(0.0, PAUSE_S))
        now = time.monotonic()
        ready = [one for one, at in recent.items() if len(at) < KILLS_A_MINUTE or now - at[0] > 65.0]
        there = [one for one in processes.process_costs(home) if one.role in ready]
        if there:
            chosen = rng.choice(sorted({one.role for one in there}))
            os.kill(rng.choice([one.pid for one in there if one.role == chosen]), signal.SIGKILL)
            recent[chosen].append(now)
            killed[chosen] += 1
    return killed


def _paid(home: Home) -> Counter[str]:
    """How often each sale was paid, by the id of the sale: without the number of the attempt behind it."""
    journal, books = Journal(DiskStorage(bank.folder(home), "acceptance")), bank.Books()
    replay(journal, books)
    journal.close()
    sales = [one for one in books.ended if one.paid and one.entry.purpose == "default/translate"]
    return Counter(re.sub(r"\W\d+\Z", "", one.entry.id) for one in sales)
