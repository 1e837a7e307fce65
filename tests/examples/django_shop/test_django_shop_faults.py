"""The Django example keeps its pages up and pays each refund once, while its workers and its database come and go.

Customers view pages, upload photos and ask for refunds. A manager approves the refunds, and resolves each one in doubt by looking
at the bank's ledger. All of them use only the shop's own pages.

A page may fail only by one of two rules, which compare the order of events:

    the connection was lost    while the request was open, the test killed a worker
    the answer was 500         while the request was open, the database was stopped
"""

from __future__ import annotations

import os
import random
import re
import signal
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from dataclasses import dataclass, field
from http.client import HTTPConnection, HTTPException
from itertools import count
from typing import Any

import httpx2
import psutil
import pytest
from django_shop_kit import CUSTOMERS, ORDERS, Shop, until

PAUSE_S = 0.15
PHOTO = bytes(range(256)) * 4096
UPLOADS_AT_FIRST = 40  # These photos are more than a copy of the code may have.
UPLOADS_MAX = 150
LOST, SERVER_ERROR = "lost", 500
HANG_UP = "Hang up: Master"
_ticks = count()  # All threads take their events' numbers from here.


@dataclass
class Span:
    """A request or a fault, between two numbers of events. `failure` is what the request got, or what the fault excuses."""

    failure: object = None
    began: int = field(default_factory=lambda: next(_ticks))
    ended: float = float("inf")

    def is_excused_by(self, fault: Span) -> bool:
        return self.failure == fault.failure and self.began < fault.ended and fault.began < self.ended


class Day:
    """The shop's visitors, and the faults that can befall it."""

    def __init__(self, shop: Shop) -> None:
        self.shop, self.bank, self.release = shop, shop.bank, "one"
        self.pages: list[Span] = []
        self.faults: list[Span] = []
        self.asked: list[str] = []
        self.doubts: dict[
            str, tuple[str, str]
        ] = {}  # The order and the manager's decision, by the doubt's id.
        self.is_closing, self.is_closed = threading.Event(), threading.Event()
        self._visitors = []

    def _until(self, condition: Callable[[], Any], what: str) -> Any:
        """Wait for a condition, but fail at once if a visitor has."""

        def checked() -> Any:
            for visitor in (self._manager, *self._visitors):
                if visitor.done():
                    visitor.result()
            return condition()

        return until(checked, what)

    # Visitors

    def _page(self, request: Callable[[], httpx2.Response]) -> None:
        page = Span()
        try:
            status = request().status_code
            page.failure = None if status in (200, 302) else status
        except httpx2.TransportError as error:
            page.failure = repr(error) if isinstance(error, httpx2.TimeoutException) else LOST
        page.ended = next(_ticks)
        self.pages.append(page)

    def view_pages(self) -> None:
        browser = self.shop.browser("customer")
        while not self.is_closing.wait(PAUSE_S):
            self._page(lambda: browser.get("/", headers={"accept": "text/html"}))

    def upload_photos(self) -> None:
        browser = self.shop.browser("customer")
        for _ in range(UPLOADS_MAX):
            if self.is_closing.wait(1.0):
                return
            self._page(
                lambda: browser.post("/complain", data={"order": "A17"}, files={"photo": ("a.jpg", PHOTO)})
            )

    def ask_for_refunds(self, name: str) -> None:
        """Ask for one refund after the other. Ask again if the answer has no receipt, as a real customer would."""
        browser = self.shop.browser(name)
        for order in (f"{name.upper()}{number}" for number in range(ORDERS)):
            if self.is_closing.wait(PAUSE_S):
                return
            self.asked.append(order)
            for tries in range(20):
                if f"R-{order}" in self._answer(browser, order, f"{order}-{tries}"):
                    break
            else:
                raise AssertionError(f"{order} is never refunded")

    def _answer(self, browser: httpx2.Client, order: str, key: str) -> str:
        form = {"text": f"refund {order}", "key": key}
        turn = until(
            lambda: json_of(lambda: self._in_hours(browser).post("/chat", data=form)), f"{order} is accepted"
        )

        def ended() -> dict | None:
            chat = json_of(
                lambda: self._in_hours(browser).get("/chat", params={"conversation": turn["conversation"]})
            )
            time.sleep(PAUSE_S)
            return chat["turns"][-1] if chat and chat["turns"][-1]["state"] in ("done", "failed") else None

        return until(ended, f"{order} is answered")["text"]

    def _in_hours(self, browser: httpx2.Client) -> httpx2.Client:
        assert not self.is_closed.is_set(), "the test has failed, so its customers give up"
        return browser

    def manage(self) -> None:
        browser = self.shop.browser("manager")
        while not self.is_closed.wait(2 * PAUSE_S):
            waiting = json_of(lambda: browser.get("/approvals")) or {"approvals": [], "doubts": []}
            for approval in waiting["approvals"]:
                with suppress(httpx2.TransportError):
                    browser.post("/approvals", data={"id": approval["id"], "decision": "approve"})
            for doubt in (doubt for doubt in waiting["doubts"] if doubt["arguments"]):
                order = doubt["arguments"]["order_id"]
                decision = "paid" if self.bank.times_paid(order) else "unpaid"
                self.doubts[doubt["id"]] = order, decision
                with suppress(httpx2.TransportError):
                    browser.post(
                        "/resolve", data={"id": doubt["id"], "decision": decision, "receipt": f"R-{order}"}
                    )

    @contextmanager
    def visited(self) -> Iterator[None]:
        with ThreadPoolExecutor(8) as threads:
            manager = self._manager = threads.submit(self.manage)
            self._visitors = [
                *(threads.submit(visit) for visit in (self.view_pages, self.view_pages, self.upload_photos)),
                *(threads.submit(self.ask_for_refunds, name) for name in CUSTOMERS),
            ]
            try:
                yield
                self.is_closing.set()
                for visitor in self._visitors:
                    visitor.result()
            finally:
                self.is_closing.set()
                self.is_closed.set()
        manager.result()

    def next_payment(self) -> dict:
        """Return the payment of a refund that is asked for from now on."""
        earlier = {*self.asked}

        def payment() -> dict | None:
            return next((payment for payment in self.bank.ledger if payment["order"] not in earlier), None)

        return self._until(payment, "a refund is paid")

    # Faults

    @contextmanager
    def _excusing(self, failure: object) -> Iterator[None]:
        self.faults.append(fault := Span(failure))
        yield
        fault.ended = next(_ticks)

    def _kill(self, pid: int) -> None:
        assert pid in self.shop.workers()
        with self._excusing(LOST):
            os.kill(pid, signal.SIGKILL)
            until(lambda: pid not in self.shop.workers(), "the worker is dead")

    def _within_payment(self, fault: Callable[[dict], None], *, is_paid: bool) -> None:
        """Cause a fault before the bank answers, and wait for the manager to find that refund in doubt."""
        orders = []
        self.bank.faults.append((is_paid, lambda payment: (fault(payment), orders.append(payment["order"]))))
        self._until(lambda: orders, "a payment is cut off")
        listed = orders[0], "paid" if is_paid else "unpaid"
        self._until(lambda: listed in [*self.doubts.values()], f"{orders[0]} is listed in doubt")

    def _switch_to(self, release: str) -> None:
        """Reload, and wait until the workers that gunicorn had started before have ended."""
        self.release, known = release, len(self.shop.log.read_text())
        self.shop.install(release)
        self.shop.gunicorn.send_signal(signal.SIGHUP)
        until(lambda: HANG_UP in self.shop.log.read_text()[known:], "gunicorn reloads")
        before = self.shop.log.read_text().rpartition(HANG_UP)[0]
        earlier = {*map(int, re.findall(r"Booting worker with pid: (\d+)", before))}
        until(lambda: not earlier & self.shop.workers(), "the old workers have ended")

    def recycle(self) -> None:
        """Send requests over one connection to the holder, until it has reached `max_requests`."""
        holder = self.next_payment()["pid"]
        while holder in self.shop.workers():
            connection = HTTPConnection(self.shop.url.removeprefix("http://"))
            with closing(connection), suppress(OSError, HTTPException, psutil.Error):
                connection.request("GET", "/chat")
                own_end = connection.sock.getsockname()
                connection.getresponse().read()
                if own_end in (known.raddr for known in psutil.Process(holder).net_connections()):
                    while connection.sock:
                        connection.request("GET", "/chat")
                        connection.getresponse().read()
            time.sleep(PAUSE_S)
        assert f"[{holder}] [INFO] Autorestarting" in self.shop.log.read_text()

    def reload(self) -> None:
        self._switch_to(f"release-{next(_ticks)}")

    def roll_back(self) -> None:
        self._switch_to("one")

    def restart_database(self, _: object = None) -> None:
        with self._excusing(SERVER_ERROR):
            self.shop.database.stop()
            seen = len(self.pages)
            until(
                lambda: SERVER_ERROR in (page.failure for page in self.pages[seen:]),
                "a page misses the database",
            )
            self.shop.database.start()

    def restart_database_after_payment(self) -> None:
        self._within_payment(self.restart_database, is_paid=True)

    def kill_holder_after_payment(self) -> None:
        self._within_payment(lambda payment: self._kill(payment["pid"]), is_paid=True)

    def kill_holder_before_payment(self) -> None:
        self._within_payment(lambda payment: self._kill(payment["pid"]), is_paid=False)

    def kill_standby(self) -> None:
        holder = self.next_payment()["pid"]
        self._kill(min(self.shop.workers() - {holder}))


FAULTS = (
    Day.recycle,
    Day.reload,
    Day.restart_database,
    Day.kill_holder_after_payment,
    Day.roll_back,
    Day.restart_database_after_payment,
    Day.kill_holder_before_payment,
    Day.kill_standby,
)


def json_of(request: Callable[[], httpx2.Response]) -> dict | None:
    with suppress(httpx2.TransportError):
        if (response := request()).is_success:
            return response.json()
    return None


def go_through(shop: Shop, faults: list[Callable[[Day], None]]) -> None:
    shop.install("one")
    shop.fill()
    (uploads := shop.current / "uploads").mkdir()
    for number in range(UPLOADS_AT_FIRST):
        (uploads / f"{number}.jpg").write_bytes(PHOTO)
    shop.serve("--max-requests", "600", "--max-requests-jitter", "100")
    day, began_s = Day(shop), time.monotonic()
    with day.visited():
        day.next_payment()  # A signal would end a gunicorn that is still starting.
        for fault in faults:
            fault(day)
            payment = day.next_payment()
            print(f"{time.monotonic() - began_s:5.1f} s  {fault.__name__}: {payment}")
            assert payment["release"] == day.release

    failed = [page for page in day.pages if page.failure]
    print(f"{len(day.pages)} pages, failed: {Counter(page.failure for page in failed)}")
    print(f"{len(day.asked)} refunds, in doubt: {Counter(decision for _, decision in day.doubts.values())}")
    assert [page for page in failed if not any(map(page.is_excused_by, day.faults))] == []
    assert sorted(payment["order"] for payment in shop.bank.ledger) == sorted(day.asked)
    assert sorted(shop.column("select id from store_order where is_refunded")) == sorted(day.asked)
    manager = shop.browser("manager")
    assert until(lambda: json_of(lambda: manager.get("/approvals")), "staff's page") == {
        "approvals": [],
        "doubts": [],
    }

    shop.run("manage.py", "send_complaints")
    until(
        lambda: not shop.column("select id from store_complaint where verdict = ''"),
        "all complaints are reviewed",
    )
    log = shop.log.read_text()
    assert [id for id in day.doubts if id not in log] == []
    assert any(b"OperationalError" in event for event in shop.sentry), "Sentry knows of the database's outage"
    shop.gunicorn.send_signal(signal.SIGTERM)
    assert shop.gunicorn.wait() == 0
    shop.run("-m", "aip", "audit", "verify")


@pytest.mark.nightly
@pytest.mark.timeout(1800)
def test_pages_stay_up_and_each_refund_is_paid_once_through_faults_in_any_order(shop):
    print("seed", seed := int(os.environ.get("NIGHT") or random.randrange(2**32)))
    go_through(shop, random.Random(seed).sample(FAULTS * 2, 2 * len(FAULTS)))
