"""Sales: one project calls an agent of another project, and pays for the call.

    offer → its agent → the key's record → price → rules → hold the money → call the agent → pay, or free the money

Projects cannot reach each other's agents (B7), so a sold call is a new call within the seller's project. That project pays for
its agent's work from its own quota, and receives the price. The buyer's name is the agent's key, so buyers share no state.
Anonymous clients buy through `paid_calls.py`.

Guarantees
  - An answer is returned only after it is paid for. A call that fails costs nothing.
  - The same idempotency key is never paid twice. After a crash, money that was held but not paid is released.
  - The repeat of a paid key needs no approval and counts in no running total. A buyer whom a rule denies gets no answer.
  - An offer whose agent is ambiguous sells nothing (`resolve_offered`).
  - A project that a kill order pauses or stops buys nothing.
  - A seller with a stake pays for broken promises (`stakes.py`).
"""

from __future__ import annotations

import asyncio
import hashlib
import os
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, nullcontext, suppress
from functools import cached_property, partial
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from aip.base.formats.amounts import dollars
from aip.base.ids import CALLS, project_account, sender_of, well_known
from aip.base.system.sized_cache import SizedCache
from aip.economy.bank import Entry, account_of
from aip.errors import AIPError, ApprovalNeeded, Denied, PlatformUnavailable, Refused, UsageError
from aip.governance.kill import Level
from aip.governance.kill.check import refusal
from aip.governance.projects import ProjectStore
from aip.governance.projects.project import ANYONE, Offer, Project
from aip.results.bank import Sold
from aip.runtime import codec
from aip.runtime.delivery.placement import Membership, Placement
from aip.runtime.guard.credential import Claims

from ..base.process import Process
from ..clients.bank import BankClient
from ..clients.client_cell import ASK_TIMEOUT_S, ClientCell, OnDemandCell
from ..clients.registry import RegistryClient
from ..ipc.platform_keys import credentials_of
from ..ipc.request import handles
from ..records.name_resolution import resolve_offered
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
NO_WAITING = "the policy wants an approval of this purchase, for which the request cannot wait"
IN_A_PLAN = "buy in a plan, with an `aip.offers:Offer` agent"


class PriceTooHigh(Refused):
    """The offer costs more than the buyer wants to pay. Nothing was called."""

    code = "refused.price"
    default_hint = "raise price_max, or see `aip project show` for the price"


class Sale(NamedTuple):
    """One request for a sold call."""

    offer: str  # PROJECT/NAME
    seller: Project
    sold: Offer
    kind: str  # The type of the offered agent.
    person: Claims  # The buyer in the seller's project, such as `project:beta` or `payer:0x…`.
    buyer: str  # The buyer's name, such as `beta`, which is the key of its agent.
    arguments: Mapping[str, Any]
    key: str
    timeout_s: float
    depth: int


class Sales:
    def __init__(self, bank: Process, books: StoredBooks) -> None:
        self._bank = bank
        self._books = books
        self.projects = ProjectStore(bank.site.home)
        self.cell = OnDemandCell(self._client)
        self.stakes = Stakes(bank, books, self.projects)
        self._placement = Placement(Membership(0))  # A repeat updates it from that of the cell.
        self._guard = BuyerGuard(bank, self._placement.known)
        # Paid answers by payment id. Without them, each repeat of a paid call would get new work for nothing.
        self._answers = SizedCache[str, bytes](ANSWERS_BYTES_MAX)
        self._running: dict[str, asyncio.Task[Any] | None] = {}  # The task of each sale in progress.
        # The types of offered agents by name, plan and project, each with its expiry time.
        self._types: dict[tuple[str, str, str], tuple[str, float]] = {}

    def _check_orders(self, buyer: str) -> None:
        # The sold call belongs to the seller's project, so its guard does not see an order on the buyer.
        for order in self._bank.kill_check.orders.covering([f"tenant:{buyer}"]):
            if order.level is not Level.THROTTLE:
                raise refusal(order)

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
        sale = await self.sale(offer, account_of(buyer), arguments, key, min(timeout_s, TIMEOUT_S_MAX), depth)
        alike = await self._of_same_effect(sale)
        tenant, counted = self.projects.page().project(buyer).tenant, None
        address = f"{well_known('offer', tenant)}/{offer.replace('/', '.')}"
        id, is_paid = self._payment(_name(buyer, offer, key))
        call = hashlib.sha256(msgspec.msgpack.encode(arguments, order="deterministic")).digest()[:16]
        self._check_key(sale, id, alike, call)
        if not is_paid and price_max is not None and sale.sold.usd_micro > price_max:
            raise PriceTooHigh(
                f"{offer} costs {dollars(sale.sold.usd_micro)}, more than {dollars(price_max)}"
            )
        with nullcontext() if is_paid else self.running(sale):
            try:
                self._check_orders(buyer)
                if credential:
                    counted = await self._guard.check(
                        sender_of(by), address, "buy", arguments, timeout_s, is_repeat=is_paid,
                        id=id, idempotency_key=key, credential=credential, tenant=tenant,
                    )  # fmt: skip
                stake = None if is_paid else self._hold(sale, id, call)
            except AIPError as error:
                refused = Denied(NO_WAITING, hint=IN_A_PLAN) if isinstance(error, ApprovalNeeded) else error
                detail = {
                    "code": refused.code,
                    "person": by,
                    "tenant": tenant,
                    "id": id,
                    "sender": sender_of(by),
                }
                self._bank.feed.note("message.refused", address, detail)
                if counted is not None:
                    await counted.failed(waits=False, has_acted=False)
                raise refused from None
            about = {"buyer": buyer, "tenant": tenant, "by": by, "id": id}
            if is_paid:
                return {"answer": await self.repeat(sale, id, about), "usd_micro": 0}
            answer = await self._call_and_pay(sale, id, stake, about)
        await self._books.journal.durable()
        return {"answer": answer, "usd_micro": sale.sold.usd_micro}

    async def sale(
        self,
        offer: str,
        account: str,
        arguments: Mapping[str, Any],
        key: str,
        timeout_s: float,
        depth: int = 0,
    ) -> Sale:
        """Look up an offer and its agent for the buyer `account`. Raises `NotFound`, or `UsageError` if it is ambiguous."""
        role, _, buyer = account.partition(":")
        seller, sold = self.projects.page().offer(offer, ANYONE if role == "payer" else buyer)
        kind, until = self._types.get(agent := (sold.agent, sold.plan, seller.tenant), ("", 0.0))
        if (now := self._bank.clock()) > until:
            types = await RegistryClient(self._bank.peers, timeout_s=ASK_TIMEOUT_S).types()
            kind = resolve_offered(sold.agent, sold.plan, types, seller.tenant)
            self._types = {other: known for other, known in self._types.items() if known[1] > now}
            self._types[agent] = kind, now + TYPES_FOR_S
        person = Claims(account, ("operator",), (), seller.tenant)
        return Sale(offer, seller, sold, kind, person, buyer, arguments, key, timeout_s, depth)

    def _check_key(self, sale: Sale, id: str, alike: list[str], call: bytes) -> None:
        """Raise `UsageError` if the key belongs to another call, whose result this one could get as its own."""
        if (is_paid := self._books.paid(id)) and self._books.paid_for_other(id, call):
            raise UsageError(
                f"this idempotency key has paid for a call of {sale.offer} with other arguments",
                hint="use a new key for each call, and the same arguments when you repeat one",
            )
        for other in () if is_paid else alike:
            name = _name(sale.buyer, other, sale.key)
            if self._payment(name)[1] or self.has_failed_for_other(name, call):
                raise UsageError(
                    f"this idempotency key was used for another call of {other}, which sells the same effect, or was withdrawn",
                    hint="use a new key for each call",
                )

    def has_failed_for_other(self, name: str, call: bytes) -> bool:
        """Return whether the sale `name` has failed for other arguments, whose effect may still have happened."""
        return self._books.paid(first := f"{name}.1") == 0 and self._books.paid_for_other(first, call)

    async def _of_same_effect(self, sale: Sale) -> list[str]:
        """Return the seller's offers that may sell this capability, if it is an effect and so runs only once under a key.

        Nothing says what a withdrawn offer has sold, so each of them counts.
        """
        if not (await self.stakes.declared(sale.kind, sale.sold.capability)).is_effect:
            return []
        seller, sold = sale.seller, (sale.sold.agent, sale.sold.capability)
        return [
            f"{seller.name}/{name}"
            for name in sorted({*seller.offers, *self._sold[account_of(seller.name)]})
            if (terms := seller.offers.get(name)) is None or (terms.agent, terms.capability) == sold
        ]

    @cached_property
    def _sold(self) -> defaultdict[str, set[str]]:
        """The names of the offers whose sales the books remember, by the seller's account."""
        names = defaultdict[str, set[str]](set)
        for entry in (ended.entry for ended in self._books.ended if ended.entry.call):
            names[entry.target].add(entry.purpose.partition("/")[2])
        return names

    def _hold(self, sale: Sale, id: str, call: bytes) -> Entry | None:
        """Reserve the price, and the seller's possible penalty. Return the entry of the penalty, if there is one."""
        books, sold, now = self._books, sale.sold, self._bank.clock()
        until = now + sale.timeout_s + GRACE_S
        price = Entry(
            id, now, sale.person.person, account_of(sale.seller.name), sold.usd_micro, sale.offer, until, call
        )
        stake = self.stakes.back(sale.offer, sold, sale.buyer, id, until) if sold.stake else None
        if sold.usd_micro:
            self._sold[price.target].add(sale.offer.partition("/")[2])
            books.write([*books.hold(price), *(books.hold(stake) if stake else ())])
        return stake

    async def _call_and_pay(self, sale: Sale, id: str, stake: Entry | None, about: dict[str, str]) -> Any:
        """Call the agent, and then pay or release the held price and the held stake."""
        books, price = self._books, sale.sold.usd_micro

        def end(paid: int, lost: int = 0) -> None:
            if price:
                now = self._bank.clock()
                books.write([*books.post(id, paid, now), *(books.post(stake.id, lost, now) if stake else ())])

        try:
            answer = await self.call(sale)
        except PromiseBroken as broken:
            end(0, lost := stake.usd_micro if stake else 0)
            await self.stakes.settle(sale.offer, sale.buyer, about["by"], id, lost, broken)
            raise
        except BaseException:
            end(0)
            raise
        end(price)
        if price:
            self.keep(id, answer)
            # The entry comes before the wait for the disk, since the sale stays paid if the buyer gives up meanwhile.
            self._bank.feed.note("bank.sale", sale.offer, about | {"usd_micro": price})
        return answer

    def keep(self, id: str, answer: Any) -> None:
        """Keep the answer of the payment `id` for its repeats."""
        kept = codec.encode(answer, self._bank.site.limits)
        self._answers.put(id, kept, len(kept) + ANSWER_OVERHEAD_BYTES)

    async def repeat(self, sale: Sale, id: str, about: Mapping[str, str]) -> Any:
        """Return the answer of the paid call `id` again.

        The agent is called only if the answer is not kept, or if the seller's side seems to deny the buyer now. The agent's
        own guard then decides, since only it knows the defaults of the arguments.
        """
        await self._books.journal.durable()
        if (kept := self._answers.get(id)) is not None:
            async with self.cell as cell:
                self._placement.offer(cell.placement.membership)
                credential = cell.credential(sale.person, (), sale.timeout_s)
            with suppress(Refused):
                await self._guard.check(
                    cell.address, f"{sale.kind}/{sale.buyer}", sale.sold.capability, sale.arguments, sale.timeout_s,
                    is_repeat=True, id=id, credential=credential, tenant=sale.seller.tenant,
                )  # fmt: skip
                return codec.decode(kept)
        self._payment(
            _name(sale.buyer, sale.offer, sale.key)
        )  # It raises if another repeat calls the agent already.
        # A crash between the payment and its answer may have lost the entry `bank.sale`.
        self._bank.feed.note(
            "bank.sale_repeated", sale.offer, {**about, "paid_usd_micro": self._books.paid(id)}
        )
        with self.running(sale):  # This call only fetches the paid answer again, so no penalty applies.
            self.keep(
                id, answer := await self.call(sale._replace(sold=msgspec.structs.replace(sale.sold, stake=0)))
            )
        return answer

    @handles(BankClient.quote)
    async def _quote(self, offer: str, buyer: str) -> int:
        _, sold = self.projects.page().offer(offer, buyer)
        self.stakes.check(offer, sold)
        return sold.usd_micro

    @handles(BankClient.has_paid)
    async def _has_paid(self, offer: str, buyer: str, key: str) -> bool:
        return bool(self._books.paid(self.attempt(_name(buyer, offer, key))))

    @handles(BankClient.used_key)
    async def _used_key(self, offer: str, buyer: str, keys: list[str]) -> str:
        books, ids = self._books, {key: self.attempt(_name(buyer, offer, key)) for key in keys}
        live = [key for key, id in ids.items() if id in books.held or books.paid(id)]
        # A failed sale keeps its key, under which the seller may have acted.
        failed = [key for key, id in ids.items() if not id.endswith(".1")]
        return next(iter(live + failed), "")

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

    @contextmanager
    def running(self, sale: Sale) -> Iterator[None]:
        """Mark a sale as in progress. A `give_up` request for it then cancels the current task."""
        self._running[name := _name(sale.buyer, sale.offer, sale.key)] = asyncio.current_task()
        try:
            yield
        finally:
            del self._running[name]

    async def call(self, sale: Sale) -> Any:
        """Call the offered agent, and return its answer."""
        tenant, sold = sale.seller.tenant, sale.sold
        pays = tenant or sale.seller.quota.usd_a_day is not None
        try:
            async with self.cell as cell:
                call = partial(
                    cell.call,
                    f"{sale.kind}/{sale.buyer}",
                    sold.capability,
                    sale.arguments,
                    person=sale.person,
                    tenant=tenant,
                    budget=f"{project_account(tenant)}/{CALLS}" if pays else "",
                    idempotency_key=f"{sale.buyer} {sale.key}",
                    labels=(
                        ("person", sale.person.person),
                        ("offer", sale.offer),
                        (DEPTH, str(sale.depth + 1)),
                    ),
                )
                if not sold.stake:
                    return await call(sale.timeout_s)
                return await self.stakes.judged(
                    sale.offer,
                    sold,
                    sale.person.person,
                    f"{sale.kind}/{sale.buyer}",
                    sale.arguments,
                    sale.timeout_s,
                    call,
                )
        except AIPError as error:
            # The buyer learns why the call has failed, but not the seller's code.
            for detail in ("traceback", "location"):
                error.details.pop(detail, None)
            raise

    def _client(self) -> ClientCell:
        bank = self._bank
        name = f"client-sales-{os.getpid()}-{bank.rng.getrandbits(24):06x}"
        credentials, sockets = credentials_of(bank.site.home), Path(bank.site.sockets)
        return ClientCell(sockets, name, bank.fence, bank.site.limits, credentials)


def _name(buyer: str, offer: str, key: str) -> str:
    """Return the id of a sale, which prefixes the ids of its payments. The key is hashed because it may have any length."""
    return f"{buyer} {offer} {hashlib.sha256(key.encode()).hexdigest()[:32]}"
