"""Sales: one project calls an agent of another project, and pays for the call.

    offer → price → hold the buyer's money → call the agent, as a client of the seller's project → pay, or free the money

Projects cannot reach each other's agents (B7), so a sold call is a new call within the seller's project. That project pays for
its agent's work from its own quota, and receives the price. The buyer's name is the agent's key, so buyers share no state.
Anonymous clients buy through `paid_calls.py`.

Guarantees
  - An answer is returned only after it is paid for. A call that fails costs nothing.
  - The same idempotency key is never paid twice. After a crash, money that was held but not paid is released.
  - A project that a kill order pauses or stops buys nothing.
  - A seller with a stake pays for broken promises (`stakes.py`).
"""

from __future__ import annotations

import asyncio
import hashlib
import os
import time
from collections.abc import Awaitable, Mapping
from pathlib import Path
from typing import Any

import msgspec

from aip.base.formats.amounts import dollars
from aip.base.ids import CALLS, project_account
from aip.base.system.sized_cache import SizedCache
from aip.economy.bank import Entry, account_of
from aip.errors import AIPError, PlatformUnavailable, Refused, UsageError
from aip.governance.kill import Level
from aip.governance.kill.check import refusal
from aip.governance.projects import ProjectStore
from aip.governance.projects.project import Offer, Project
from aip.results.bank import Sold
from aip.runtime import codec
from aip.runtime.guard.credential import Claims

from ..base.process import Process
from ..clients.bank import BankClient
from ..clients.client_cell import ASK_TIMEOUT_S, ClientCell, OnDemandCell
from ..clients.registry import RegistryClient
from ..ipc.platform_keys import credentials_of
from ..ipc.request import handles
from ..records.name_resolution import resolve_type
from .books import StoredBooks
from .buyer_guard import BuyerGuard
from .stakes import PromiseBroken, Stakes

TIMEOUT_S_MAX = 3_600.0  # The maximum timeout of a sale. It equals the limit for one delivery attempt.
GRACE_S = 30.0  # Money stays reserved for this long after the call's timeout.
# The message label that counts nested sales, and the limit of that count, which stops cycles.
DEPTH, DEPTH_MAX = "sales", 4
ANSWERS_BYTES_MAX = 32 * 2**20
ANSWER_OVERHEAD_BYTES = 300  # The memory that a cached answer takes beside its bytes.
ATTEMPTS_MAX = 1_000  # The maximum number of attempts with one idempotency key.
TYPES_FOR_S = 1.0  # Agent types are cached this long, so a new version is sold after at most this delay.
TYPES_MAX = 10_000  # The maximum number of cached agent types.


class PriceTooHigh(Refused):
    """The offer costs more than the buyer wants to pay. Nothing was called."""

    code = "refused.price"
    default_hint = "raise price_max, or see `aip project show` for the price"


class Sales:
    def __init__(self, bank: Process, books: StoredBooks) -> None:
        self._bank = bank
        self._books = books
        self.projects = ProjectStore(bank.site.home)
        self.cell = OnDemandCell(self._client)
        self.stakes = Stakes(bank, books, self.projects)
        self._guard = BuyerGuard(bank)
        # Paid answers by payment id. Without them, each repeat of a paid call would get new work for nothing.
        self._answers = SizedCache[str, bytes](ANSWERS_BYTES_MAX)
        self._running: dict[str, asyncio.Task[Any] | None] = {}  # The task of each sale in progress.
        self._types: dict[tuple[str, str], tuple[str, float]] = {}  # (name, project) -> (type, expiry time)

    async def buy(
        self,
        offer: str,
        buyer: str,
        arguments: Mapping[str, Any],
        key: str,
        by: str,
        price_max: int | None = None,
        timeout_s: float = 60.0,
        depth: int = 0,
        credential: str = "",
    ) -> Sold:
        """Call `offer` (PROJECT/NAME) for the project `buyer`. Return the answer and its cost.

        `by` is the person on whose behalf the call is bought. `depth` is the number of sales in which this one is nested.
        Raises `NotFound`, `PriceTooHigh`, `NoFunds`, `OfferClosed`, `PromiseBroken`, `Killed`, and the agent's error.
        """
        if depth >= DEPTH_MAX:
            raise UsageError(f"too many nested sales: the limit is {DEPTH_MAX}")
        seller, sold = self.projects.page().offer(offer, buyer)
        tenant = self.projects.page().project(buyer).tenant
        # The sold call belongs to the seller's project, so the guard does not see an order on the buyer.
        for order in self._bank.kill_check.orders.covering([f"tenant:{buyer}"]):
            if order.level is not Level.THROTTLE:
                self._guard.note_refusal(offer, tenant, by, killed := refusal(order))
                raise killed
        counted = None
        if credential:
            counted = await self._guard.check(offer, tenant, arguments, key, by, credential, timeout_s)
        timeout_s = min(timeout_s, TIMEOUT_S_MAX)
        alike = await self._of_same_effect(offer, seller, sold)
        name = _name(buyer, offer, key)
        id, is_paid = self._payment(name)
        call = hashlib.sha256(msgspec.msgpack.encode(arguments, order="deterministic")).digest()[:16]
        for other in () if is_paid else alike:
            if self._has_used(_name(buyer, other, key), call):
                raise UsageError(
                    f"this idempotency key was used for {other}, which sells the same effect as {offer}",
                    hint="use a new key for each call",
                )
        if not is_paid and price_max is not None and sold.usd_micro > price_max:
            raise PriceTooHigh(f"{offer} costs {dollars(sold.usd_micro)}, more than {dollars(price_max)}")
        if is_paid and self._books.paid_for_other(id, call):
            raise UsageError(
                f"this idempotency key has paid for a call of {offer} with other arguments",
                hint="use a new key for each call, and the same arguments when you repeat one",
            )
        if is_paid and (kept := self._answers.get(id)) is not None:
            await self._books.journal.durable()
            return {"answer": codec.decode(kept), "usd_micro": 0}
        about = {"buyer": buyer, "tenant": tenant, "by": by, "id": id}
        if is_paid:  # A repeated call only fetches the paid answer again, so no penalty applies.
            sold = msgspec.structs.replace(sold, stake=0)
            # A crash between the payment and its answer may have lost the entry `bank.sale`.
            self._bank.feed.note(
                "bank.sale_repeated", offer, about | {"paid_usd_micro": self._books.paid(id)}
            )
        books, now, account = self._books, self._bank.clock(), account_of(buyer)
        pays, stake = sold.usd_micro > 0 and not is_paid, None
        if pays:
            until = now + timeout_s + GRACE_S
            price = Entry(id, now, account, account_of(seller.name), sold.usd_micro, offer, until, call)
            stake = self.stakes.back(offer, sold, buyer, id, until) if sold.stake else None
            try:
                books.write([*books.hold(price), *(books.hold(stake) if stake else ())])
            except Refused as refused:
                self._guard.note_refusal(offer, tenant, by, refused)
                if counted is not None:
                    await counted.failed(waits=False, has_acted=False)
                raise

        def end(paid: int, lost: int = 0) -> None:
            """Pay or release the held price and the held stake."""
            if pays:
                now = self._bank.clock()
                books.write([*books.post(id, paid, now), *(books.post(stake.id, lost, now) if stake else ())])

        try:
            answer = await self.call(offer, seller, sold, account, arguments, timeout_s, key, depth, name)
        except PromiseBroken as broken:
            lost = stake.usd_micro if stake else 0
            end(0, lost)
            await self.stakes.settle(offer, buyer, by, id, lost, broken)
            raise
        except BaseException:
            end(0)
            raise
        end(sold.usd_micro)
        if pays or is_paid:
            kept = codec.encode(answer, self._bank.site.limits)
            self._answers.put(id, kept, len(kept) + ANSWER_OVERHEAD_BYTES)
        if pays:
            # The entry comes first, since the sale stays paid if the buyer gives up during the wait.
            self._bank.feed.note("bank.sale", offer, about | {"usd_micro": sold.usd_micro})
            await self._books.journal.durable()
        return {"answer": answer, "usd_micro": 0 if is_paid else sold.usd_micro}

    def _has_used(self, name: str, call: bytes) -> bool:
        """Return whether the sale `name` is paid, or has failed for other arguments, whose effect may still have happened."""
        first = f"{name}.1"
        has_failed = self._books.paid(first) == 0
        return self._payment(name)[1] or (has_failed and self._books.paid_for_other(first, call))

    async def _of_same_effect(self, offer: str, seller: Project, sold: Offer) -> list[str]:
        """Return the seller's other offers of this capability, if it is an effect and so runs only once under a key."""
        others = [
            other
            for name, terms in seller.offers.items()
            if (terms.agent, terms.capability) == (sold.agent, sold.capability)
            and (other := f"{seller.name}/{name}") != offer
        ]
        if not others:
            return []
        declared = await self.stakes.declared(await self._newest(sold.agent, seller.tenant), sold.capability)
        return others if declared.is_effect else []

    @handles(BankClient.quote)
    async def _quote(self, offer: str, buyer: str) -> int:
        _, sold = self.projects.page().offer(offer, buyer)
        self.stakes.check(offer, sold)
        return sold.usd_micro

    @handles(BankClient.give_up)
    async def _give_up(self, offer: str, buyer: str, key: str) -> None:
        if running := self._running.get(_name(buyer, offer, key)):
            running.cancel()

    def _payment(self, base: str) -> tuple[str, bool]:
        """Return the payment id for a call, and whether it has been paid."""
        id = self.attempt(base)
        if id in self._books.held or base in self._running:
            raise PlatformUnavailable(
                "a call with this idempotency key is in progress", hint="wait for its answer"
            )
        return id, bool(self._books.paid(id))

    def attempt(self, base: str) -> str:
        """Return the id of the newest payment for a call. After a failed call, the next attempt gets a new id."""
        for attempt in range(1, ATTEMPTS_MAX + 1):
            if self._books.paid(id := f"{base}.{attempt}") != 0:
                return id
        raise UsageError(f"{ATTEMPTS_MAX} calls with this idempotency key have failed", hint="use a new key")

    async def call(
        self,
        offer: str,
        seller: Project,
        sold: Offer,
        buyer: str,
        arguments: Mapping[str, Any],
        timeout_s: float,
        key: str,
        depth: int = 0,
        name: str = "",
    ) -> Any:
        """Call the offered agent for a buyer such as `project:beta`, and return its answer.

        `name` is the id of the sale, if the caller already has it. A `give_up` request for this sale cancels the call.
        """
        tenant, buyer_name = seller.tenant, buyer.partition(":")[2]
        pays = tenant or seller.quota.usd_a_day is not None
        name = name or _name(buyer_name, offer, key)
        self._running[name] = asyncio.current_task()
        try:
            async with self.cell as cell:
                address = f"{await self._newest(sold.agent, tenant)}/{buyer_name}"

                def call(timeout_s: float) -> Awaitable[Any]:
                    return cell.call(
                        address,
                        sold.capability,
                        arguments,
                        timeout_s,
                        person=Claims(buyer, ("operator",), (), tenant),
                        tenant=tenant,
                        budget=f"{project_account(tenant)}/{CALLS}" if pays else "",
                        idempotency_key=f"{buyer_name} {key}",
                        labels=(("person", buyer), ("offer", offer), (DEPTH, str(depth + 1))),
                    )

                if not sold.stake:
                    return await call(timeout_s)
                return await self.stakes.judged(offer, sold, buyer, address, arguments, timeout_s, call)
        except AIPError as error:
            # The buyer learns why the call has failed, but not the seller's code.
            for detail in ("traceback", "location"):
                error.details.pop(detail, None)
            raise
        finally:
            del self._running[name]

    async def _newest(self, name: str, tenant: str) -> str:
        """Return the newest version of the agent type with this name."""
        newest, until = self._types.get((name, tenant), ("", 0.0))
        if time.monotonic() > until:
            types = await RegistryClient(self._bank.peers, timeout_s=ASK_TIMEOUT_S).types()
            newest = resolve_type(name, types, tenant)
            if len(self._types) >= TYPES_MAX:
                self._types.clear()
            self._types[name, tenant] = newest, time.monotonic() + TYPES_FOR_S
        return newest

    def _client(self) -> ClientCell:
        bank = self._bank
        name = f"client-sales-{os.getpid()}-{bank.rng.getrandbits(24):06x}"
        credentials, sockets = credentials_of(bank.site.home), Path(bank.site.sockets)
        return ClientCell(sockets, name, bank.fence, bank.site.limits, credentials)


def _name(buyer: str, offer: str, key: str) -> str:
    """Return the id of a sale, which prefixes the ids of its payments. The key is hashed because it may have any length."""
    return f"{buyer} {offer} {hashlib.sha256(key.encode()).hexdigest()[:32]}"
