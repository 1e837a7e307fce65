"""A cell's leases of budget, from the ledgers of runs and of the orchestrator (`runs/budget.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from contextlib import suppress
from itertools import count
from typing import Any
from weakref import WeakValueDictionary

import msgspec

from aip.errors import AIPError, BudgetExceeded, ErrorRecord, NotFound, from_record
from aip.ids import PROJECT_PAYS
from aip.orchestration.budget import (
    Amounts,
    BudgetLease,
    BudgetLeases,
    LeaseGrant,
    LeaseRequest,
    LeaseReturn,
    Reservation,
)

from ..ipc.peers import Peers
from ..ipc.request import Client, Request, idempotent
from .orchestrator import OrchestratorClient
from .run import RunClient


class Grant(msgspec.Struct, frozen=True):
    """The answer to a request for a lease."""

    id: str
    account: str
    holder: str
    amounts: dict[str, int]
    spent: dict[str, int]
    refusal: ErrorRecord | None = None
    left: dict[str, int] = {}


class PayerClient(Client):
    """Requests to the ledger of an account: that of its run, which is brought back if it rests, or the orchestrator's."""

    def __init__(self, peers: Peers, account: str) -> None:
        payer = account.partition("/")[0]
        is_project = payer.startswith(PROJECT_PAYS)
        self._payer = OrchestratorClient(peers) if is_project else RunClient(peers, payer, brings_back=True)
        super().__init__(peers, self._payer.process)

    async def retrying(self, request: Request[..., Any], payload: bytes, timeout_s: float | None) -> bytes:
        return await self._payer.retrying(request, payload, timeout_s)

    @idempotent
    async def draw(
        self, account: str, holder: str, spent: Amounts, wanted: Amounts, at_least: Amounts
    ) -> Grant:
        """Record what a lease has spent, then grant from `at_least` to `wanted` of each unit."""

    @idempotent
    async def settle(self, account: str, holder: str, reservation: str, spent: dict[str, int]) -> None:
        """Close a lease."""

    @idempotent
    async def hold(self, name: str, account: str, amounts: dict[str, int]) -> ErrorRecord | None:
        """Reserve the most that one call can cost, or return the refusal."""

    @idempotent
    async def unhold(self, name: str, account: str, spent: dict[str, int]) -> None:
        """Charge what the call has cost, and free the rest."""

    @idempotent
    async def split(self, account: str, part: str, limits: dict[str, int]) -> None:
        """Open a part of an account for an agent to which the work is passed on."""


class LedgerClient:
    """Spends a cell's budget leases, and renews them from the ledger of the run or project that pays.

    A lease is renewed in the background when it runs low. A message waits for the ledger only if its account is new, or if it
    spends faster than the ledger answers.
    """

    def __init__(self, peers: Peers, holder: str) -> None:
        self.leases = BudgetLeases(holder, runs_low=self._renew_ahead)
        self._holder = holder
        self._peers = peers
        # Kept while they are in use.
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._ahead: dict[str, asyncio.Task[None]] = {}  # By account.
        self._numbers = count(1)
        self._holds: dict[str, dict[str, Amounts]] = {}  # By account and name.
        self._unholding: dict[str, set[asyncio.Task[AIPError | None]]] = {}  # By account.

    async def spend(self, account: str, amounts: Mapping[str, int]) -> None:
        """Spend from an account. Raises `BudgetExceeded`."""
        while self.leases.of(account).spend(amounts) is not None:
            await self.fill(account, amounts)

    async def hold(self, account: str, amounts: Mapping[str, int]) -> None:
        """Reserve at the ledger, which has journaled it when this returns. Raises `BudgetExceeded`."""
        await self._unheld(account)  # The rest of an earlier hold may be the room for this one.
        name = f"{self._holder}+{next(self._numbers)}"
        payer = PayerClient(self._peers, account)
        try:
            refusal = await payer.hold(name, account, dict(amounts))
            if refusal is not None and self.leases.find(account) is not None:
                await self._close_lease(account)  # So may the unused part of this cell's lease.
                refusal = await payer.hold(name, account, dict(amounts))
        except BaseException:
            self._unhold_soon(account, name, {})  # The ledger may have granted it.
            raise
        if refusal is not None:
            raise from_record(refusal)
        self._holds.setdefault(account, {})[name] = dict(amounts)

    def unhold(self, account: str, held: Mapping[str, int], spent: Mapping[str, int]) -> None:
        holds = self._holds[account]
        # Equal holds stand for each other.
        name = next(name for name, amounts in holds.items() if amounts == held)
        del holds[name]
        if not holds:
            del self._holds[account]
        if (lease := self.leases.find(account)) is not None:
            lease.spent_beside(spent)
        self._unhold_soon(account, name, spent)

    def _unhold_soon(self, account: str, name: str, spent: Mapping[str, int]) -> None:
        """Report in a task of its own, so that the cancellation of a turn cannot prevent it."""

        async def report() -> AIPError | None:
            try:
                await PayerClient(self._peers, account).unhold(name, account, dict(spent))
            except AIPError as error:
                # A run that has ended has charged it in full.
                return None if isinstance(error, NotFound) else error
            finally:
                tasks.discard(task)
                if not tasks:
                    del self._unholding[account]
            return None

        tasks = self._unholding.setdefault(account, set())
        tasks.add(task := asyncio.get_running_loop().create_task(report()))

    async def _unheld(self, account: str) -> AIPError | None:
        """Wait for the reports of the account's holds that have ended, and return the error of one that failed."""
        if not (tasks := self._unholding.get(account)):
            return None
        done, _ = await asyncio.wait(tasks)
        return next((task.result() for task in done if not task.cancelled() and task.result()), None)

    def left(self, account: str) -> Mapping[str, int]:
        """The rest of an account as far as this cell knows, for policies. Empty for an account without a lease."""
        lease = self.leases.find(account)
        return {} if lease is None else lease.left_in_all()

    async def split(self, account: str, part: str, limits: Mapping[str, int]) -> None:
        await PayerClient(self._peers, account).split(account, part, dict(limits))

    async def fill(self, account: str, need: Mapping[str, int]) -> None:
        """Renew a lease until it covers this need. Raises `BudgetExceeded`."""
        async with self._lock(account):
            lease = self.leases.of(account)
            if lease.covers(need):
                return  # The last request covered this one too.
            draw = lease.request(need)
            assert draw is not None, "the lock allows one request at a time"
            refusal = await self._request(lease, draw)
            if refusal is not None and not lease.covers(need):
                raise refusal

    def _renew_ahead(self, account: str) -> None:
        if account not in self._ahead:
            self._ahead[account] = asyncio.get_running_loop().create_task(self._renewed_ahead(account))

    async def _renewed_ahead(self, account: str) -> None:
        try:
            async with self._lock(account):
                lease = self.leases.find(account)
                if lease is not None and (draw := lease.request()) is not None:
                    await self._request(lease, draw)
        except AIPError:
            return  # Nothing waits for it. The next request reports the error.
        finally:
            del self._ahead[account]

    async def _request(self, lease: BudgetLease, draw: LeaseRequest) -> BudgetExceeded | None:
        try:
            drawn = await self._draw(draw)
        except BaseException:
            lease.request_failed()
            raise
        return lease.granted(drawn)

    async def close(self, account: str) -> None:
        """Report the spending of a turn to the ledger, before the turn is answered."""
        failed = await self._unheld(account)
        await self._close_lease(account)
        if failed is not None:
            raise failed

    async def _close_lease(self, account: str) -> None:
        lease = self.leases.find(account)
        if lease is None:
            return
        async with self._lock(account):
            if lease.has_unreported and (draw := lease.request()) is not None:
                await self._request(lease, draw)
            given = lease.close()
            if given is not None:
                await self._give_back(account, given)
                lease.closed()
            if lease.idle:
                self.leases.forget_idle()

    def _lock(self, account: str) -> asyncio.Lock:
        lock = self._locks.get(account)
        if lock is None:
            lock = self._locks[account] = asyncio.Lock()
        return lock

    async def _draw(self, draw: LeaseRequest) -> LeaseGrant:
        payer = PayerClient(self._peers, draw.account)
        granted = await payer.draw(
            draw.account, draw.holder, dict(draw.spent), dict(draw.wanted), dict(draw.at_least)
        )
        given = Reservation(granted.id, granted.account, granted.holder, granted.amounts, granted.spent)
        error = None if granted.refusal is None else from_record(granted.refusal)
        return LeaseGrant(given, error if isinstance(error, BudgetExceeded) else None, granted.left)

    async def _give_back(self, account: str, given: LeaseReturn) -> None:
        payer = PayerClient(self._peers, account)
        with suppress(NotFound):  # The run is over, with its ledger.
            await payer.settle(account, self._holder, given.reservation, dict(given.spent))
