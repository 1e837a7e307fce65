"""Paid calls: an anonymous client calls a public offer and pays by x402 (`aip.protocols.x402`).

    verify the payment → reserve the amount → call the agent → settle → answer → the gateway confirms sending the answer

The bank books the money as coming from the account `outside:x402`. The payer's address is the key of the agent, so payers share
no state. A settlement is the request that makes the x402 facilitator transfer the money.

Guarantees
  - One payment buys one call. If two requests carry the same payment, one is refused, even if both arrive at once.
  - An answer is returned only after it is paid for. A call that fails costs nothing, and its payment can be used again.
  - A settlement is on disk before it is requested. Until the facilitator replies, it is in doubt and is retried.
    A payer may repeat the request meanwhile, and gets the answer as soon as the payment is settled.
  - If the gateway exits before sending an answer, the payer can get the answer by repeating the request. The offer and the
    arguments must be the same, because anyone can copy a settled payment from the blockchain.

Once a settlement has been in doubt, a refusal proves nothing. The facilitator may have settled the first request, and then
reject the retry because the signature is already used. In that case the platform's owner checks the blockchain and decides
(`aip bank doubts`).
"""

from __future__ import annotations

import asyncio
import hashlib
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property, partial
from typing import TYPE_CHECKING, Any

import msgspec

from aip import secret
from aip.base.shield import shield
from aip.economy.bank import Entry, Settlement, account_of
from aip.errors import AIPError, NotFound, UsageError
from aip.governance.effects.proxy import Proxy
from aip.governance.effects.vault import Vault
from aip.protocols.x402.errors import FacilitatorFailed, PaymentNeeded, SettlementInDoubt
from aip.protocols.x402.payment import Outcome, Payment, State
from aip.protocols.x402.settings import NAME, FacilitatorSettings
from aip.results.bank import Doubt, Sold
from aip.runtime.backoff import Backoff
from aip.storage.settings.file import FILE

from ..base.process import Process
from ..clients.bank import BankClient
from ..ipc.request import handles
from ..records.live_settings import LiveSettings
from .books import StoredBooks
from .sales import Sale, Sales

if TYPE_CHECKING:
    from aip.protocols.x402.facilitator import Facilitator


ACCOUNT = "outside:x402"
SETTLE_S = 30.0  # A payment must remain valid for this long after the call.
AGAIN = Backoff(initial_s=5.0, max_s=3_600.0)
SENT_WITHIN_S = 5.0  # An answer counts as lost if the gateway has not confirmed sending it within this time.
ASKED_AT_ONCE = 10  # The maximum number of in-doubt settlements that are retried in one round.


class _Asked(msgspec.Struct, frozen=True):
    """The facilitator's last reply about a settlement, and when to retry. Kept in memory."""

    word: str = ""
    failures: int = 0
    next_at: float = 0.0


class PaidCalls:
    def __init__(self, bank: Process, books: StoredBooks, sales: Sales) -> None:
        self._bank = bank
        self._books = books
        self._sales = sales
        self._facilitators: dict[str, Facilitator] = {}  # By URL.
        self._vault = Vault(partial(secret.resolve, home=bank.site.home), bank.clock)
        self._fault = ""
        self._in_use: set[str] = set()  # Payments of requests in progress.
        self._settling: dict[str, asyncio.Task[Outcome]] = {}
        self._asked: dict[str, _Asked] = {}
        self._answered: dict[str, asyncio.Event] = {}  # By sale id; set once its answer is sent.

    async def close(self) -> None:
        for facilitator in self._facilitators.values():
            await facilitator.close()

    async def buy(
        self,
        offer: str,
        buyer: str,
        arguments: Mapping[str, Any],
        key: str,
        payment: Mapping[str, Any],
        facilitator: str,
        timeout_s: float = 60.0,
    ) -> Sold:
        """Call the public `offer` (PROJECT/NAME). Return the answer, its cost, the transaction and the sale's id.

        The gateway passes the sale's id to the request `sent` once it has sent the answer. `buyer` is the payer, and `key` is
        the payment's id. `payment` matches the terms that the gateway quoted.

        Raises `NotFound`, `PaymentNeeded`, `FacilitatorFailed`, `SettlementInDoubt`, and the agent's error.
        """
        base = f"x402-{key}"
        if base in self._in_use:
            raise PaymentNeeded(
                "a request with this payment is in progress",
                hint="wait for its answer; if its connection has broken, send the same request again",
                reason="in_use",
                retry_after_s=SENT_WITHIN_S,
            )
        self._in_use.add(base)
        try:
            signed = Payment(**payment)
            sale = await self._sales.sale(offer, f"payer:{signed.payer}", arguments, signed.id, timeout_s)
            return await self._buy(sale, base, signed, facilitator)
        finally:
            self._in_use.discard(base)

    async def _buy(self, sale: Sale, base: str, payment: Payment, facilitator: str) -> Sold:
        bank, books, sales, id = self._bank, self._books, self._sales, self._sales.attempt(base)
        if (answered := self._answered.get(id)) is not None:
            with suppress(TimeoutError):
                await asyncio.wait_for(answered.wait(), SENT_WITHIN_S)
        offer, price, before = sale.offer, sale.sold.usd_micro, books.settlements.get(id)
        call = hashlib.sha256(msgspec.msgpack.encode([offer, sale.arguments], order="deterministic")).digest()
        if before is None:
            # A failed call of an effect may have acted, and the agent would answer other arguments with its result.
            is_effect = (await sales.stakes.declared(sale.kind, sale.sold.capability)).is_effect
            if books.paid(id) or (is_effect and sales.has_failed_for_other(base, call)):
                raise _used()
            if payment.usd_micro != price:
                raise PaymentNeeded("the price has changed", hint="pay the new price", reason="amount")
            sale = sale._replace(timeout_s=min(sale.timeout_s, payment.left_s(bank.clock(), SETTLE_S)))
            await self._facilitator(facilitator).verify(payment.request, payment.payer)
            now = bank.clock()
            account, until = account_of(sale.seller.name), now + sale.timeout_s + SETTLE_S
            books.write(books.hold(Entry(id, now, ACCOUNT, account, price, offer, until, call)))
            try:
                settlement = books.settle(
                    Settlement(
                        id, now, facilitator, payment.request, offer, payment.payer, payment.network, call
                    )
                )
                with sales.running(sale):
                    sales.keep(id, answer := await sales.call(sale))
            except BaseException:
                books.write(books.void(id, bank.clock()))
                raise
            books.write(settlement)
            await self._settled(id, is_first=True)
        else:
            if before.call != call:
                raise _used()
            if id in books.held:
                await self._settled(id)
            answer = await sales.repeat(sale, id, {"buyer": payment.payer, "id": id})
        self._answered[id] = asyncio.Event()
        transaction = self._asked.get(id, _Asked()).word
        return {"answer": answer, "usd_micro": payment.usd_micro, "transaction": transaction, "sale": id}

    @handles(BankClient.sent)
    async def _sent(self, sale: str) -> None:
        # Do not wait for the disk: if a crash loses this record, the payer can merely fetch the answer again.
        self._books.write(self._books.close(sale))
        if (answered := self._answered.pop(sale, None)) is not None:
            answered.set()

    # Settlements ----------------------------------------------------------------------------------------------------

    async def _settled(self, id: str, *, is_first: bool = False) -> None:
        """Wait until the payment is settled. Raises `PaymentNeeded`, `FacilitatorFailed`, `SettlementInDoubt`.

        The settlement continues even if the request is cancelled.
        """
        outcome = await shield(self._settle(id, is_first=is_first))
        if outcome.state is State.REFUSED:
            raise PaymentNeeded(
                f"the payment was not settled: {outcome.word}",
                hint="sign a new payment",
                reason="settlement",
                word=outcome.word,
            )
        if outcome.state is State.UNSENT:
            raise FacilitatorFailed(outcome.word)
        if outcome.state is State.UNKNOWN:
            raise SettlementInDoubt(
                f"it is not known whether the payment was settled: {outcome.word}",
                retry_after_s=AGAIN.initial_s,
            )

    def _settle(self, id: str, *, is_first: bool = False) -> asyncio.Task[Outcome]:
        """Return the task that requests this settlement, starting it unless it is already running."""
        task = self._settling.get(id)
        if task is None:
            task = self._settling[id] = self._bank.task(self._ask(id, is_first=is_first))
            task.add_done_callback(lambda _: self._settling.pop(id))
        return task

    async def _ask(self, id: str, *, is_first: bool) -> Outcome:
        bank, books = self._bank, self._books
        settlement, held = books.settlements[id], books.held[id]
        facilitator = self._facilitator(settlement.url)
        # Record first that the payer may have paid, so that this survives any crash.
        await books.journal.durable()
        outcome = await facilitator.settle(settlement.request, settlement.payer, settlement.network)
        if is_first and outcome.state is State.UNKNOWN:
            # Retry once, as the official x402 server does: the settlement may need only a few more seconds.
            is_first = False
            outcome = await facilitator.settle(settlement.request, settlement.payer, settlement.network)
        now = bank.clock()
        if outcome.state is State.PAID:
            self._asked[id] = _Asked(outcome.word)
            await books.commit(books.post(id, held.usd_micro, now))
            detail = {
                "buyer": settlement.payer,
                "usd_micro": held.usd_micro,
                "transaction": outcome.word,
                "id": id,
            }
            bank.feed.note("bank.sale", settlement.purpose, detail)
        elif is_first:
            books.write([*books.void(id, now), *books.close(id)])
        else:
            failures = self._asked.get(id, _Asked()).failures + 1
            self._asked[id] = _Asked(outcome.word, failures, now + AGAIN.pause_s(failures, bank.rng))
            outcome = msgspec.structs.replace(outcome, state=State.UNKNOWN)
        return outcome

    def ask_again(self) -> None:
        """Retry the in-doubt settlements that are due."""
        now, books = self._bank.clock(), self._books
        for table in (self._asked, self._answered):
            for id in table.keys() - books.settlements.keys():
                del table[id]
        due = [id for id in self._in_doubt() if self._asked.get(id, _Asked()).next_at <= now]
        for id in due[:ASKED_AT_ONCE]:
            self._settle(id)

    def _in_doubt(self) -> list[str]:
        books = self._books
        return [
            id for id in books.settlements if id in books.held and id.partition(".")[0] not in self._in_use
        ]

    @handles(BankClient.doubts)
    async def _doubts(self) -> list[Doubt]:
        books = self._books
        return [
            {
                "id": id,
                "at": books.settlements[id].at,
                "offer": books.settlements[id].purpose,
                "payer": books.settlements[id].payer,
                "usd_micro": books.held[id].usd_micro,
                "word": self._asked.get(id, _Asked()).word,
            }
            for id in self._in_doubt()
        ]

    @handles(BankClient.decide)
    async def _decide(self, id: str, is_paid: bool, by: str) -> None:
        bank, books = self._bank, self._books
        if id not in self._in_doubt():
            raise NotFound(f"no settlement {id[:80]!r} is in doubt", hint="see `aip bank doubts`")
        if id in self._settling:
            raise UsageError(
                f"the settlement {id} is being retried at this moment", hint="try again in a minute"
            )
        now, settlement, usd_micro = bank.clock(), books.settlements[id], books.held[id].usd_micro
        await books.commit(
            books.post(id, usd_micro, now) if is_paid else [*books.void(id, now), *books.close(id)]
        )
        bank.feed.note(
            "bank.decided", settlement.purpose, {"id": id, "paid": is_paid, "usd_micro": usd_micro, "by": by}
        )

    def _facilitator(self, url: str) -> Facilitator:
        from aip.protocols.x402.facilitator import Facilitator  # Its HTTP client takes time to import.

        if url not in self._facilitators:
            self._facilitators[url] = Facilitator(
                url, self._login, Proxy(self._bank.site.home), self._note_fault
            )
        return self._facilitators[url]

    def _login(self, url: str) -> dict[str, str]:
        from aip.protocols.x402.login import login_headers  # Its signature code is slow to import.

        self._settings.poll()
        return login_headers(self._settings.value, self._vault, url, self._bank.clock())

    @cached_property
    def _settings(self) -> LiveSettings[FacilitatorSettings]:
        return LiveSettings(self._bank.site.home, NAME, FacilitatorSettings(), self._bank.feed.note)

    def _note_fault(self, error: AIPError) -> None:
        """Write a fault to the audit log only once, however many anonymous clients encounter it."""
        if error.message != self._fault:
            self._fault = error.message
            self._bank.feed.note("settings.refused", FILE, {"section": NAME, "error": str(error)})


def _used() -> PaymentNeeded:
    return PaymentNeeded("this payment was used", hint="sign a new one for each call", reason="used")
