"""Stakes: a seller deposits money to guarantee that its answers arrive in time and match their schema.

    aip project offer acme translate translator.translate --price 0.002 --stake 5 --within 2s

If the seller breaks that promise, the call is free, and the buyer receives ten times the price from the stake.

Guarantees
  - The seller's possible penalty is held before the call begins. An offer whose stake cannot cover it is closed.
  - The sale measures the time itself, and checks the answer against the schema that the agent's type has declared.
  - Calls of one buyer run one after the other, so none is late because of the others. Arguments can make a call late: a seller
    should limit them.
  - A sale is compensated once, however often it is repeated under its idempotency key.
  - A stake returns to its project when the offer is withdrawn and its last calls have ended.
  - Each case is on disk in the audit log, with hashes of the arguments and the answer, and counts in the agent's reputation.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, NamedTuple
from weakref import WeakValueDictionary

import msgspec

from aip.base.formats.amounts import dollars
from aip.base.formats.json_schema import UntrustedSchema
from aip.base.ids import new_id, type_of
from aip.economy.bank import Entry, account_of, stake_of
from aip.errors import AgentFailed, AIPError, DeadlineExceeded, Refused
from aip.governance.projects import ProjectStore
from aip.governance.projects.project import PENALTY_TIMES, Offer
from aip.identity.reputation import Beta, Evidence, Factor
from aip.runtime import codec

from ..base.process import Process
from ..clients.bank import BankClient
from ..clients.client_cell import ASK_TIMEOUT_S
from ..clients.registry import RegistryClient
from ..ipc.request import handles
from .books import StoredBooks

# The maximum number of (offer, buyer) pairs whose good answers are counted, and of cached schemas.
KEPT_MAX = 10_000
LATE, INVALID = "late", "schema"


class OfferClosed(Refused):
    """The offer's stake is too small to cover the penalty for another call. Nothing was called."""

    code = "refused.stake"
    default_hint = "try again when other calls have ended; its seller adds to the stake with `aip project offer … --stake`"


class PromiseBroken(AIPError):
    """The answer was late or did not match its schema.

    The call is free, and the buyer has received `usd_micro` from the seller's stake.
    """

    code = "agent.promise_broken"
    retryable = True


class Declared(NamedTuple):
    output: UntrustedSchema
    is_effect: bool


class Stakes:
    def __init__(self, bank: Process, books: StoredBooks, projects: ProjectStore) -> None:
        self._bank = bank
        self._books = books
        self._projects = projects
        self._turns: WeakValueDictionary[tuple[str, str], asyncio.Lock] = WeakValueDictionary()
        # Declarations are cached by type and capability, since they never change.
        self._declared: dict[tuple[str, str], Declared] = {}
        self._kept: Counter[tuple[str, str]] = Counter()  # (offer, buyer) -> good answers in a row

    @handles(BankClient.stake)
    async def _stake(self, offer: str, usd_micro: int, by: str) -> None:
        bank, now = self._bank, self._bank.clock()
        stake, project = stake_of(offer), account_of(offer.partition("/")[0])
        missing = usd_micro - self._books.balance(stake).usd_micro
        if missing:
            payer, payee = (project, stake) if missing > 0 else (stake, project)
            entry = Entry(new_id("b", now, bank.rng), now, payer, payee, abs(missing), f"{offer} stake")
            await self._books.commit(self._books.transfer(entry))
            bank.feed.note("bank.stake", offer, {"usd_micro": usd_micro, "by": by})

    def return_withdrawn(self) -> None:
        """Return each stake whose offer has been withdrawn to the project that deposited it."""
        books, now, offers = self._books, self._bank.clock(), self._projects.page()
        for stake in books.stakes():
            offer, free = stake.account.partition(":")[2], stake.usd_micro - stake.held
            seller, _, name = offer.partition("/")
            current = offers.project(seller).offers.get(name) if seller in offers.projects else None
            if free and (current is None or not current.stake):
                id, project = new_id("b", now, self._bank.rng), account_of(seller)
                books.write(books.transfer(Entry(id, now, stake.account, project, free, f"{offer} stake")))

    def check(self, offer: str, sold: Offer) -> None:
        """Raise `OfferClosed` if the stake is too small to cover the penalty for another call."""
        stake, usd_micro = self._books.balance(stake_of(offer)), PENALTY_TIMES * sold.usd_micro
        if sold.stake and stake.usd_micro - stake.held < usd_micro:
            raise OfferClosed(
                f"the stake of {offer} has less than the {dollars(usd_micro)} needed for a call's penalty"
            )

    def back(self, offer: str, sold: Offer, buyer: str, payment: str, until: float) -> Entry | None:
        """Return a ledger entry that reserves part of the seller's stake, to cover a possible penalty for one call.

        Return None if the buyer was already compensated for this sale. Raises `OfferClosed`.
        """
        books, now = self._books, self._bank.clock()
        sale, _, attempt = payment.rpartition(".")
        if any(books.paid(f"{sale}.{number} stake") for number in range(1, int(attempt))):
            return None
        self.check(offer, sold)
        usd_micro, purpose = PENALTY_TIMES * sold.usd_micro, f"{offer} broken"
        return Entry(f"{payment} stake", now, stake_of(offer), account_of(buyer), usd_micro, purpose, until)

    async def judged(
        self,
        offer: str,
        sold: Offer,
        buyer: str,
        address: str,
        arguments: Mapping[str, Any],
        timeout_s: float,
        call: Callable[[float], Awaitable[Any]],
    ) -> Any:
        """Run `call` with the remaining time and return its answer. Raise `PromiseBroken` if the answer is late or invalid."""
        turn = self._turns.setdefault((offer, buyer), asyncio.Lock())
        until = time.monotonic() + timeout_s
        try:
            async with asyncio.timeout(timeout_s):
                await turn.acquire()
        except TimeoutError:
            raise DeadlineExceeded(f"earlier calls of {buyer} to {offer} took too long") from None
        try:
            schema = (await self.declared(address.partition("/")[0], sold.capability)).output
            began, left_s = time.monotonic(), until - time.monotonic()
            proof = {"agent": address, "arguments_sha256": _sha256(arguments)}
            try:
                async with asyncio.timeout(sold.within_s or None) as limit:
                    answer = await call(left_s)
            except TimeoutError:
                if not limit.expired():
                    raise
                took_ms = round(1e3 * (time.monotonic() - began))
                message = f"{offer} did not answer within {sold.within_s:g} s"
                raise PromiseBroken(message, reason=LATE, took_ms=took_ms, **proof) from None
            # The agent's process may already have found that the answer violates its schema.
            except AgentFailed as failed:
                if failed.details.get("type") != "return":
                    raise
                raise _invalid(offer, failed.message, proof) from None
            if problems := schema.problems(msgspec.to_builtins(answer, str_keys=True)):
                raise _invalid(offer, problems[0], {**proof, "answer_sha256": _sha256(answer)})
        finally:
            turn.release()
        if len(self._kept) < KEPT_MAX or (offer, buyer) in self._kept:
            self._kept[offer, buyer] += 1
        return answer

    async def settle(
        self, offer: str, buyer: str, by: str, payment: str, usd_micro: int, broken: PromiseBroken
    ) -> None:
        """Record a broken promise whose compensation is already in the ledger."""
        bank = self._bank
        await self._books.journal.durable()
        detail = {"buyer": buyer, "by": by, "id": payment, "usd_micro": usd_micro, **broken.details}
        await bank.feed.record("bank.promise_broken", offer, detail)
        factor = Factor.RESPONSIVENESS if broken.details["reason"] == LATE else Factor.QUALITY
        account = account_of(buyer)
        marks = {type_of(broken.details["agent"]): {factor: Beta(self._kept.pop((offer, account), 0), 1.0)}}
        await RegistryClient(bank.peers).report(Evidence(payment, account, bank.clock(), marks))
        broken.details["usd_micro"] = usd_micro
        paid = f", and the seller has paid {dollars(usd_micro)}" if usd_micro else ""
        broken.hint = f"it costs nothing{paid}"

    async def declared(self, kind: str, capability: str) -> Declared:
        """Return what an agent type declares about a capability."""
        if (kind, capability) not in self._declared:
            declared = await RegistryClient(self._bank.peers, timeout_s=ASK_TIMEOUT_S).manifests()
            types = {entry.name: entry.manifest for entry in declared}
            spec = types.get(kind, {}).get("capabilities", {}).get(capability, {})
            if len(self._declared) >= KEPT_MAX:
                self._declared.clear()
            self._declared[kind, capability] = Declared(
                UntrustedSchema(spec.get("output", {})), bool(spec.get("effect"))
            )
        return self._declared[kind, capability]


def _invalid(offer: str, problem: str, proof: Mapping[str, Any]) -> PromiseBroken:
    message = f"the answer of {offer} breaks its schema: {problem}"
    return PromiseBroken(message, reason=INVALID, problem=problem[:500], **proof)


def _sha256(value: Any) -> str:
    return hashlib.sha256(codec.encode(value)).hexdigest()
