"""The shop's customers and its manager, and a probe that counts at each worker.

Orders arrive at a fixed rate, up to a limit of open ones. Two of three are conversations of two turns, and the third is a
signed webhook for `aip.routes()`. A sender repeats its request under one key until it is acknowledged, and never
afterwards.
"""

from __future__ import annotations

import http.client
import json
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import closing, suppress
from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from ..load import MESSAGE_ENDS
from ..payables import Invoice, signed_webhook
from .outside import Bank

ORDER_EVERY_S = 0.7  # At the rate 1.
# Without these limits, a slow computer would fall further behind with each fault.
OPEN_ORDERS_MAX = 20
LOOKS_MAX = 3
CUSTOMERS = 40
ATTACHMENT_EVERY = 4
AGAIN_S = 0.5
PROBE_EVERY_S = 0.3
LOOK_EVERY_S = 1.0
# The shop limits a request to 30 s, and a fault may hold that up for as long again.
ANSWERED_WITHIN_S = 120.0

Address = tuple[str, int]


class Unanswered(Exception):
    """A request has failed, and may have been carried out."""


class _Abandoned(Exception):
    """The soak has ended."""


@dataclass(slots=True)
class Order(Invoice):
    conversation: str = ""
    turns: dict[str, str] = field(
        default_factory=dict
    )  # The prompts of the acknowledged turns, by their ids.
    answers: dict[str, str] = field(default_factory=dict)  # The answers that the customer has read.
    decided_s: float | None = None  # When the manager's decision was acknowledged.

    @property
    def is_chat(self) -> bool:
        return self.number % 3 != 0

    @property
    def is_large(self) -> bool:
        return self.number % 2 == 0

    @property
    def is_denied(self) -> bool:
        return self.number % 10 == 0

    @property
    def attachment(self) -> str:
        return f"Receipt {self.number}" if self.number % ATTACHMENT_EVERY == 1 else ""

    @property
    def customer(self) -> int:
        return self.number % CUSTOMERS


class Count(NamedTuple):
    """An acknowledged step of the shop's counter."""

    sent_s: float
    answered_s: float
    value: int
    holder: str
    release: int


class People:
    def __init__(self, shop: Address, bank: Bank, rate: float) -> None:
        self._shop, self._bank, self._every_s = shop, bank, ORDER_EVERY_S / rate
        self._no_more, self._abandoned = threading.Event(), threading.Event()
        self.orders: dict[str, Order] = {}
        self.counts: list[Count] = []
        self.errors = Counter[str]()  # By their codes.
        self.wrong: list[str] = []
        self.hung: list[str] = []
        self.longest_s = 0.0  # The longest wait for an answer.

    def start(self) -> None:
        self._customers = self.begin(self._order_all)
        self.begin(self._decide_all)

    def stop_ordering(self) -> None:
        self._no_more.set()
        self._customers.join()

    def abandon(self) -> None:
        self._no_more.set()
        self._abandoned.set()

    def begin(self, work: Callable[[], object], about: str = "") -> threading.Thread:
        def reporting() -> None:
            try:
                with suppress(_Abandoned):
                    work()
            except Exception as error:  # noqa: BLE001 - a client that ended unseen would pass
                self.wrong.append(f"{about}: {type(error).__name__}: {error}"[:2_000])

        (thread := threading.Thread(target=reporting, daemon=True)).start()
        return thread

    # Requests

    def _post(self, address: Address, path: str, content: str, headers: dict[str, str]) -> Any:
        """Make one request. An answer that does not invite a repetition is a fault of the shop."""
        began_s = time.monotonic()
        try:
            with closing(http.client.HTTPConnection(*address, ANSWERED_WITHIN_S)) as connection:
                connection.request("POST", path, content, headers)
                status, body = (answer := connection.getresponse()).status, answer.read()
        except (OSError, http.client.HTTPException) as error:
            if time.monotonic() - began_s >= ANSWERED_WITHIN_S:
                self.hung.append(f"{path} {content[:200]}")
            self.errors["no answer"] += path != "/health"
            raise Unanswered(repr(error)) from None
        self.longest_s = max(self.longest_s, time.monotonic() - began_s)
        if status < 300:
            return json.loads(body)
        code = json.loads(body).get("code", "") if body.startswith(b"{") else f"status {status}"
        self.errors[code] += 1
        # A decision may have arrived although its answer was lost, and a call whose holder has died has an unknown outcome.
        if status != 503 and not (status == 400 and path in ("/decide", "/resolve", "/add")):
            self.wrong.append(f"{path} {content[:200]}: {status} {body[:500].decode()}")
        raise Unanswered(body.decode())

    def ask(self, action: str, worker: Address | None = None, /, **arguments: object) -> Any:
        return self._post(worker or self._shop, f"/{action}", json.dumps(arguments), {})

    def hook(self, key: str, text: str, worker: Address | None = None) -> Any:
        return self._post(worker or self._shop, "/aip/hooks/shop/invoices", **signed_webhook(key, text))

    def _until_answered(self, request: Callable[[], Any]) -> Any:
        while True:
            with suppress(Unanswered):
                return request()
            self._pause(AGAIN_S)

    def insist(self, action: str, /, **arguments: object) -> Any:
        return self._until_answered(partial(self.ask, action, **arguments))

    def _pause(self, pause_s: float) -> None:
        if self._abandoned.wait(pause_s):
            raise _Abandoned

    # The probe

    def count(self, worker: Address) -> Count | None:
        with suppress(Unanswered):
            sent_s, answer = time.time(), self.ask("add", worker)
            self.counts.append(count := Count(sent_s, time.time(), *answer))
            return count
        return None

    def probe(self, worker: Address, is_wanted: Callable[[], bool]) -> None:
        while is_wanted():
            self.count(worker)
            self._pause(PROBE_EVERY_S)

    # Customers

    def _order_all(self) -> None:
        while not self._no_more.wait(self._every_s):
            if sum(not order.ended_s for order in self.orders.values()) < OPEN_ORDERS_MAX:
                order = Order(len(self.orders) + 1, time.time())
                self.orders[order.name] = order
                self.begin(partial(self._follow, order), order.name)

    def _follow(self, order: Order) -> None:
        if order.is_chat:
            greeting = self._say(order, f"Hello {order.number}", order.attachment)
            events = self.insist(
                "listen", user=order.customer, conversation=order.conversation, turn=greeting
            )
            if events[-1]["state"] == "done":
                order.answers[greeting] = events[-1]["answer"]
            id = self._say(order, order.order)
        else:
            id = self._until_answered(partial(self.hook, order.name, order.order))["message"]
        order.acknowledged_s = time.time()
        while True:
            self._pause(2 * LOOK_EVERY_S)
            if (message := self.insist("message", id=id))["state"] in MESSAGE_ENDS:
                break
        order.code = message["error"]["code"] if message["error"] else ""
        order.state, order.ended_s = message["state"], time.time()

    def _say(self, order: Order, text: str, attachment: str = "") -> str:
        said = {"text": text, "key": text, "attachment": attachment}
        turn = self.insist("say", user=order.customer, conversation=order.conversation, **said)
        order.conversation, order.turns[turn["turn"]] = turn["conversation"], text
        return str(turn["turn"])

    # The manager

    def _decide_all(self) -> None:
        """Look in a new thread each time, since a look may wait at a frozen worker."""
        looks: list[threading.Thread] = []
        while True:
            if len(looks := [look for look in looks if look.is_alive()]) < LOOKS_MAX:
                looks.append(self.begin(self._decide, "the manager"))
            self._pause(LOOK_EVERY_S)

    def _decide(self) -> None:
        with suppress(Unanswered):
            asked_s, rows = time.time(), self.ask("approvals")
            for row in (row for row in rows if row["kind"] == "approval"):
                order = self.orders[row["arguments"]["invoice"]]
                if order.decided_s is not None:
                    if order.decided_s < asked_s:
                        self.wrong.append(
                            f"{order.name} awaits approval again, after an acknowledged decision"
                        )
                    continue
                if not order.is_denied:
                    order.approved_s = order.approved_s or time.time()
                self.ask("decide", id=row["id"], approve=not order.is_denied)
                order.decided_s = order.decided_s or time.time()

    def resolve_doubts(self) -> None:
        """Resolve the effects in doubt by the ledger. No worker may be frozen or cut off, since it could still pay."""
        with suppress(Unanswered):
            for row in self.ask("doubts"):
                (order := self.orders[row["arguments"]["invoice"]]).was_in_doubt = True
                self.ask("resolve", id=row["id"], happened=order.name in self._bank.payments)
