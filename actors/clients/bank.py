"""Requests to the bank, which starts at its first use and refuses requests from cells. Amounts are whole micro-dollars."""

from __future__ import annotations

import asyncio
import os
import random
import time
from collections.abc import Mapping
from contextlib import suppress
from functools import cached_property
from typing import Any, NotRequired, TypedDict, final

import msgspec

from aip.base.ids import new_id
from aip.base.shield import shield
from aip.economy.bank import Payment
from aip.errors import AIPError, ErrorRecord, from_record
from aip.results.bank import BalanceView, BooksCheck, Doubt, Receipt, Sold, Statement
from aip.runtime import codec
from aip.runtime.batcher import Batcher

from ..ipc.request import Encoded, idempotent
from .orchestrator import OnDemandClient, OrchestratorClient

RESTART_S = 10.0  # A killed bank restarts within this time.


class _Order(TypedDict):
    offer: str
    buyer: str
    key: str
    arguments: Mapping[str, Any]
    timeout_s: float


@final
class Order(_Order):
    """A project's order (`Sales.buy`)."""

    by: str
    price_max: NotRequired[int]
    depth: NotRequired[int]
    # A client's order has not passed the guard as a message yet, so the bank checks it with this credential.
    credential: NotRequired[str]


@final
class PaidOrder(_Order):
    """An anonymous client's order (`PaidCalls.buy`)."""

    payment: Mapping[str, Any]
    facilitator: str


class BankClient(OnDemandClient):
    """The client of the bank. An instance belongs to one event loop."""

    process = "bank"

    async def want(self, orchestrator: OrchestratorClient) -> None:
        if not self.peers.is_connected(self.process):
            await orchestrator.want_bank()

    def pay(
        self, source: str, target: str, usd_micro: int, *, by: str, purpose: str = "", id: str = ""
    ) -> asyncio.Future[Receipt]:
        """Make a payment through `transfer`. Concurrent payments share one request and one fsync."""
        # The id is fixed here, because the request is repeated if the bank exits before it answers.
        payment = Payment(id or new_id("b", time.time(), self._rng), source, target, usd_micro, by, purpose)
        return self._payments.submit(msgspec.Raw(msgspec.msgpack.encode(payment)))

    async def purchase(self, order: Order | PaidOrder) -> Sold:
        """Buy an offer through `buy`. Cancelling this call aborts the sale."""
        try:
            sold: Sold = codec.decode(await self.buy.within(order["timeout_s"])(codec.encode(order)))
        except asyncio.CancelledError:
            if self._is_started:
                with suppress(AIPError):  # The bank may have exited, which also ends the sale.
                    give_up = self.give_up.within(RESTART_S)
                    await shield(give_up(order["offer"], order["buyer"], order["key"]))
            raise
        return sold

    @cached_property
    def _rng(self) -> random.Random:
        return random.Random(os.urandom(16))

    @cached_property
    def _payments(self) -> Batcher[Any, Receipt]:
        async def send(payments: list[Any]) -> list[Receipt | AIPError]:
            results = await self.transfer(payments)
            return [from_record(result) if isinstance(result, ErrorRecord) else result for result in results]

        return Batcher(send)

    @idempotent
    async def transfer(self, payments: list[Payment], /) -> list[Receipt | ErrorRecord]:
        """Make payments durably, and return a receipt or an error for each. A repeated id is paid only once."""

    @idempotent
    async def allow(self, account: str, usd_micro: int, by: str) -> BalanceView:
        """Allow an account to be overdrawn by this amount."""

    @idempotent
    async def accounts(self) -> list[BalanceView]: ...

    @idempotent
    async def statement(self, project: str, since: float = ..., until: float = ...) -> Statement:
        """Return a project's balance, and its payments by day, account and purpose."""

    @idempotent
    async def check(self) -> BooksCheck:
        """Reread the ledger from disk, and verify its sums after every record."""

    @idempotent
    async def buy(self, order: Encoded, /) -> Encoded:
        """Execute an `Order` or `PaidOrder` and return `Sold`. Both use the message codec, since they may hold any values."""

    @idempotent
    async def give_up(self, offer: str, buyer: str, key: str) -> None:
        """Abort a sale whose buyer has stopped waiting for the answer."""

    @idempotent
    async def used_key(self, offer: str, buyer: str, keys: list[str]) -> str:
        """Return the first of `keys` that has a sale, if any. One that is paid or in progress precedes one that has failed."""

    @idempotent
    async def has_paid(self, offer: str, buyer: str, key: str) -> bool:
        """Return whether a purchase under this key would only repeat a paid one."""

    @idempotent
    async def quote(self, offer: str, buyer: str) -> int:
        """Return the price of an offer for a project. Raises `NotFound`, `OfferClosed`."""

    @idempotent
    async def stake(self, offer: str, usd_micro: int, by: str) -> None:
        """Set an offer's stake to this amount, moving money from or to its project's account. Raises `NoFunds`."""

    @idempotent
    async def sent(self, sale: str) -> None:
        """Close a paid call whose answer the gateway has sent."""

    @idempotent
    async def doubts(self) -> list[Doubt]:
        """Return the settlements that are in doubt, oldest first."""

    @idempotent
    async def decide(self, id: str, is_paid: bool, by: str) -> None:
        """Resolve an in-doubt settlement as paid or unpaid, by decision of the platform's owner."""

    # For the orchestrator only

    @idempotent
    async def slot_money(self, projects: list[str]) -> dict[str, int]:
        """Return the available money in each project's account."""

    @idempotent
    async def hold_slots(self, run: str, project: str, kind: str, usd_micro: int, seconds: float) -> int:
        """Durably reserve money for a run's agent slots, once per run. Return the amount reserved. Raises `NoFunds`."""

    @idempotent
    async def pay_slots(self, running: list[str]) -> None:
        """Durably charge runs for the agent slots that they used, and release the rest of their reserved money.

        The runs in `running` are skipped.
        """
