"""Requests to the bank, which is started by its first use. It refuses those of cells. Amounts are whole micro-dollars."""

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
from aip.economy.bank import Payment
from aip.errors import AIPError, ErrorRecord, from_record
from aip.results.bank import BalanceView, BooksCheck, Doubt, Receipt, Sold, Statement
from aip.runtime import codec
from aip.runtime.batcher import Batcher

from ..ipc.request import Encoded, idempotent
from .orchestrator import OnDemandClient, OrchestratorClient

RESTART_S = 10.0  # A bank that was killed is back within some seconds.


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


@final
class PaidOrder(_Order):
    """An anonymous client's order (`PaidCalls.buy`)."""

    payment: Mapping[str, Any]
    facilitator: str


class BankClient(OnDemandClient):
    """Belongs to one event loop."""

    process = "bank"

    async def want(self, orchestrator: OrchestratorClient) -> None:
        if not self.peers.is_connected(self.process):
            await orchestrator.want_bank()

    def pay(
        self, source: str, target: str, usd_micro: int, *, by: str, purpose: str = "", id: str = ""
    ) -> asyncio.Future[Receipt]:
        """`transfer` money. Payments that are made at the same time share a request and an fsync."""
        # The bank may end before it answers. Then the request is repeated, and its id must be the same.
        payment = Payment(id or new_id("b", time.time(), self._rng), source, target, usd_micro, by, purpose)
        return self._payments.submit(msgspec.Raw(msgspec.msgpack.encode(payment)))

    async def purchase(self, order: Order | PaidOrder) -> Sold:
        """`buy` an offer. Cancelling this ends the sale."""
        try:
            sold: Sold = codec.decode(await self.buy.within(order["timeout_s"])(codec.encode(order)))
        except asyncio.CancelledError:
            if self._is_started:
                with suppress(AIPError):  # The bank has ended, and the sale with it.
                    give_up = self.give_up.within(RESTART_S)
                    await asyncio.shield(give_up(order["offer"], order["buyer"], order["key"]))
            raise
        return sold

    @cached_property
    def _rng(self) -> random.Random:
        return random.Random(os.urandom(16))

    @cached_property
    def _payments(self) -> Batcher[Any, Receipt]:
        async def send(payments: list[Any]) -> list[Receipt | AIPError]:
            found = await self.transfer(payments)
            return [from_record(one) if isinstance(one, ErrorRecord) else one for one in found]

        return Batcher(send)

    @idempotent
    async def transfer(self, payments: list[Payment], /) -> list[Receipt | ErrorRecord]:
        """Make payments, durably: of each its receipt, or the error that refuses it. The same id is the same payment."""

    @idempotent
    async def allow(self, account: str, usd_micro: int, by: str) -> BalanceView:
        """Let an account go below 0 by an amount."""

    @idempotent
    async def accounts(self) -> list[BalanceView]: ...

    @idempotent
    async def statement(self, project: str, since: float = ..., until: float = ...) -> Statement:
        """The balance of a project, and its payments by day, account and purpose."""

    @idempotent
    async def check(self) -> BooksCheck:
        """Read the books again from the disk, and add them up at every record."""

    @idempotent
    async def buy(self, order: Encoded, /) -> Encoded:
        """An `Order` or a `PaidOrder`, and what was `Sold`, in the codec of messages: they hold any values."""

    @idempotent
    async def give_up(self, offer: str, buyer: str, key: str) -> None:
        """End a sale whose buyer no longer waits."""

    @idempotent
    async def quote(self, offer: str, buyer: str) -> int:
        """The price of an offer for a project. Raises `NotFound`, `OfferClosed`."""

    @idempotent
    async def stake(self, offer: str, usd_micro: int, by: str) -> None:
        """Bring the stake of an offer to this amount, from or to the account of its project. Raises `NoFunds`."""

    @idempotent
    async def sent(self, sale: str) -> None:
        """Close a paid call whose answer the gateway has sent."""

    @idempotent
    async def doubts(self) -> list[Doubt]:
        """The settlements in doubt, the oldest first."""

    @idempotent
    async def decide(self, id: str, is_paid: bool, by: str) -> None:
        """End a doubt, as the platform's owner has found out."""

    # For the orchestrator only

    @idempotent
    async def slot_money(self, projects: list[str]) -> dict[str, int]:
        """The free money on the account of each project."""

    @idempotent
    async def hold_slots(self, run: str, project: str, kind: str, usd_micro: int, seconds: float) -> int:
        """Hold money for the slots of a run, durably, unless some is held for it. Returns what is held. Raises `NoFunds`."""

    @idempotent
    async def pay_slots(self, running: list[str]) -> None:
        """Pay for the slots of all other runs, durably."""
