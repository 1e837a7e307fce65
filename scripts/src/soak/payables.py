"""Invoices for the service `payables`, the person who decides on them, and the check of their payments.

Invoices arrive at a fixed rate, whatever the platform does: one as a signed webhook, the next in a chat. A sender repeats its
request under one key until it is acknowledged, and never afterwards. The person approves most large invoices and denies some,
and resolves an effect in doubt by a look at the ledger. Nobody sends failed work again.

    done      is in the ledger once; a large one only after its approval, and a denied one never
    failed    is in the list of failed messages, and in the ledger once at most. A webhook must not fail of the model's outage
"""

from __future__ import annotations

import base64
import contextlib
import hmac
import itertools
import json
import secrets
import threading
import time
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import httpx2

from aip.client.local import Platform
from aip.client.remote import GatewayUnreachable, RemotePlatform
from aip.errors import AIPError
from aip.results.approvals import ApprovalRow

from .load import AGAIN_S, DONE_WITHIN_S, MESSAGE_ENDS, Abandoned, until
from .plans.payer import APPROVAL_ABOVE_USD
from .vendor import order

A_SECOND = 2.0  # At the rate 1.
LARGE_EVERY, DENIED_EVERY = 7, 35  # Both are odd, so webhooks and chats get their turns.
LOOK_EVERY_S = 2.0  # At an open message, and at the approvals.
WEBHOOK_S = 10.0  # A sender of webhooks waits so long for its answer.
PAYER, HOOK = "payables.payer", "/hooks/payables/invoices"
MODEL_ERRORS = "model."  # Begins their codes.
SECRET = secrets.token_bytes(32)


@dataclass(slots=True)
class Invoice:
    """Times are the wall clock's, as those in the ledger."""

    number: int
    sent_s: float
    acknowledged_s: float | None = None
    approved_s: float | None = None
    ended_s: float | None = None
    state: str = ""
    code: str = ""  # Of its error.
    is_listed: bool = False
    was_in_doubt: bool = False

    @property
    def name(self) -> str:
        return f"invoice-{self.number}"

    @property
    def is_chat(self) -> bool:
        return self.number % 2 == 1

    @property
    def is_large(self) -> bool:
        return self.number % LARGE_EVERY == 0

    @property
    def is_denied(self) -> bool:
        return self.number % DENIED_EVERY == 0

    @property
    def order(self) -> str:
        return order(self.name, APPROVAL_ABOVE_USD + 1 if self.is_large else APPROVAL_ABOVE_USD)


class Payables:
    def __init__(self, platform: RemotePlatform, ledger: Path, rate: float) -> None:
        self._platform = platform
        self._ledger = ledger
        self._every_s = 1 / A_SECOND / rate
        self._hooks = httpx2.Client(base_url=platform.place.url, timeout=WEBHOOK_S, trust_env=False)
        self._no_more, self._stopped, self._abandoned = (threading.Event() for _ in range(3))
        self._sender, self._person = self._thread(self._send_all), self._thread(self._decide_all)
        self._invoices: dict[str, Invoice] = {}
        self.repeats = Counter[str]()  # By the code of the error.
        self.wrong: list[str] = []
        ledger.touch()

    @property
    def invoices(self) -> list[Invoice]:
        return list(self._invoices.values())

    def payments(self) -> dict[str, list[float]]:
        """The times in the ledger, by invoice."""
        found = defaultdict[str, list[float]](list)
        for line in self._ledger.read_text(encoding="utf-8").split("\n")[:-1]:
            invoice, at_s = line.split()
            found[invoice].append(float(at_s))
        return dict(found)

    def start(self) -> None:
        self._sender.start()
        self._person.start()

    def stop(self) -> None:
        """Send no more invoices, and let the open ones end."""
        self._no_more.set()
        self._sender.join()
        self._wait(lambda: all(one.ended_s for one in self.invoices), "invoices are open")
        self._stopped.set()
        self._person.join()
        self._hooks.close()

    def abandon(self) -> None:
        """End the senders and the person without waiting for the open invoices."""
        for event in (self._abandoned, self._no_more, self._stopped):
            event.set()
        self._sender.join()
        self._person.join()

    def wait_for_each(self) -> None:
        """Wait until a webhook and a chat from now on are done, and all earlier invoices have ended, or one has gone wrong."""
        earlier = self.invoices

        def is_back() -> bool:
            done = (one for one in self.invoices[len(earlier) :] if one.state == "done" and not one.is_denied)
            return len({one.is_chat for one in done}) == 2 and all(one.ended_s for one in earlier)

        self._wait(is_back, "no new invoice is paid, or earlier ones are open")

    def _wait(self, is_over: Callable[[], bool], otherwise: str) -> None:
        deadline = (
            time.monotonic() + 2 * DONE_WITHIN_S
        )  # An invoice that is stuck says more, so it goes first.
        while not self.wrong and not is_over():
            if time.monotonic() > deadline:
                self.wrong.append(otherwise)
            time.sleep(AGAIN_S)

    def _thread(self, work: Callable[[], None], about: str = "") -> threading.Thread:
        def reporting() -> None:
            try:
                with contextlib.suppress(Abandoned):
                    work()
            except Exception as error:  # noqa: BLE001 - a client that ended unseen would pass
                self.wrong.append(f"{about or work.__name__}: {type(error).__name__}: {error}"[:2_000])

        return threading.Thread(target=reporting, daemon=True)

    # Senders

    def _send_all(self) -> None:
        for number in itertools.count(1):
            invoice = Invoice(number, time.time())
            self._invoices[invoice.name] = invoice
            self._thread(partial(self._follow, invoice), invoice.name).start()
            if self._no_more.wait(self._every_s) or self.wrong:
                return

    def _follow(self, invoice: Invoice) -> None:
        platform, repeats = self._platform, self.repeats
        patiently = partial(until, abandoned=self._abandoned)
        if invoice.is_chat:
            turn = patiently(
                lambda: platform.chat.send(invoice.order, agent=PAYER, key=invoice.name), repeats
            )
            id, invoice.acknowledged_s = turn["turn"], time.time()
            patiently(lambda: list(platform.chat.events(turn["conversation"], id, wait=True)), repeats)
        else:
            id, invoice.acknowledged_s = patiently(lambda: self._post(invoice), repeats), time.time()
            time.sleep(LOOK_EVERY_S)
        ended = patiently(
            lambda: platform.message(id), repeats, lambda one: one["state"] in MESSAGE_ENDS, LOOK_EVERY_S
        )
        if ended["state"] != "done":
            listed = patiently(lambda: platform.messages(ended["state"]), repeats)
            invoice.is_listed = any(one["message"] == id for one in listed)
            invoice.code = ended["error"]["code"] if ended["error"] else ""
        invoice.state, invoice.ended_s = ended["state"], time.time()

    def _post(self, invoice: Invoice) -> str:
        """Deliver a webhook, and return its message."""
        try:
            answer = self._hooks.post(HOOK, **signed_webhook(invoice.name, invoice.order))
        except httpx2.TransportError as error:
            raise GatewayUnreachable(repr(error)) from error
        if not answer.is_success:  # A sender of webhooks repeats them after any status.
            raise GatewayUnreachable(f"status {answer.status_code}: {answer.text[:500]}")
        return str(answer.json()["message"])

    # The person

    def _decide_all(self) -> None:
        seen: set[str] = set()
        while not self._stopped.wait(LOOK_EVERY_S):
            rows = until(self._platform.approvals, self.repeats, abandoned=self._abandoned)
            for row in rows:
                with contextlib.suppress(AIPError):  # An open row is in the next list again.
                    self.decide(row, self._platform, is_known=row["id"] in seen)
            seen = {row["id"] for row in rows}

    def decide(self, row: ApprovalRow, platform: RemotePlatform | Platform, is_known: bool = True) -> None:
        """Decide on an approval, or on a doubt that the person has seen before."""
        arguments = row["arguments"] if isinstance(row["arguments"], dict) else {}
        if (invoice := self._invoices.get(arguments.get("invoice", ""))) is None:
            return  # An effect of the other load, whose agent goes on without a person.
        if row["kind"] == "approval":
            if not invoice.is_denied:
                invoice.approved_s = invoice.approved_s or time.time()
            platform.decide_approval(row["id"], not invoice.is_denied)
        elif row["kind"] == "doubt" and is_known:  # A doubt may end by itself, while a process restarts.
            invoice.was_in_doubt, is_paid = True, invoice.name in self.payments()
            effect = row["id"].rpartition("/")[2]
            platform.resolve_effect(effect, is_paid, "transferred" if is_paid else None)


def webhook_secret() -> str:
    return f"whsec_{base64.b64encode(SECRET).decode()}"


def signed_webhook(id: str, data: object) -> dict[str, Any]:
    """Return the content and the headers of an invoice's webhook, as Standard Webhooks 1.0 defines them."""
    body, at = json.dumps({"type": "invoice.received", "data": data}), str(int(time.time()))
    signature = base64.b64encode(hmac.digest(SECRET, f"{id}.{at}.{body}".encode(), "sha256"))
    headers = {
        "content-type": "application/json",
        "webhook-id": id,
        "webhook-timestamp": at,
        "webhook-signature": f"v1,{signature.decode()}",
    }
    return {"content": body, "headers": headers}


def lost_work(invoices: Iterable[Invoice], payments: Mapping[str, Sequence[float]]) -> Iterator[str]:
    """The acknowledged invoices that are neither paid nor before a person, and webhooks that did not wait for the model."""
    for one in invoices:
        if one.acknowledged_s is None:
            continue
        if not one.state:
            yield f"{one.name} has not ended"
        elif one.state == "done" and not one.is_denied and one.name not in payments:
            yield f"{one.name} is done, but not paid"
        elif one.state != "done" and not one.is_listed:
            yield f"{one.name} is {one.state}, but not listed"
        elif not one.is_chat and one.code.startswith(MODEL_ERRORS):
            yield f"{one.name} did not wait for the model: {one.code}"


def wrong_payments(invoices: Iterable[Invoice], payments: Mapping[str, Sequence[float]]) -> Iterator[str]:
    known = {one.name: one for one in invoices}
    for name, times in payments.items():
        if len(times) > 1:
            yield f"{name} was paid {len(times)} times"
        if (one := known.get(name)) is None:
            yield f"{name} was paid, but never sent"
        elif one.is_large and (one.approved_s is None or times[0] < one.approved_s):
            yield f"{name} was paid without an approval"
