"""Budgets of guarded programs and of gateway keys, at the orchestrator's ledger (`root/ledger.py`)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import count

import msgspec

from aip.errors import AIPError, BudgetExceeded, ErrorRecord, from_record, to_record
from aip.orchestration.platform_ledger import Account as Account, Forget as Forget, Hold, Settle, Used
from aip.runtime.batcher import Batcher
from aip.runtime.spending import Charge

from ..ipc.peers import Peers
from ..ipc.request import Client, idempotent
from .orchestrator import OrchestratorClient

ASK_AGAIN_S = 0.2  # The polling interval for budget that another process may have released.
# A flag in the details of a budget refusal. It means that waiting may help: running calls have reserved enough to cover the
# shortfall, and may release it.
WAITS = "can_wait"


Change = Hold | Settle | Forget | Used


class Changed(msgspec.Struct, frozen=True, array_like=True):
    refusals: list[ErrorRecord | None]
    left: dict[str, dict[str, int]]  # For each charged account, its limits minus its settled spending.


class ProxyLedgerClient(Client):
    process = OrchestratorClient.process

    @idempotent
    async def change_budgets(self, changes: list[Change], /) -> Changed:
        """Journal budget changes in order. Each reservation among them is granted or refused separately."""

    @idempotent
    async def budget_used(self, account: str) -> dict[str, int]:
        """Return an account's spending, including its open holds."""


class ProxyLedger:
    """Sends one cell's budget changes to the ledger, in ordered batches."""

    def __init__(self, peers: Callable[[], Peers], cell: str) -> None:
        self.names = map(f"{cell}+{{}}".format, count(1))
        # The remaining budget by account and unit, which policies read.
        self.left: dict[str, dict[str, int]] = {}
        self._peers = peers
        self._changes: Batcher[Change, ErrorRecord | None] = Batcher(self._send, lambda _: 1)
        self._last: asyncio.Future[ErrorRecord | None] | None = None

    async def _send(self, changes: list[Change]) -> list[ErrorRecord | None]:
        try:
            changed = await ProxyLedgerClient(self._peers()).change_budgets(changes)
        except AIPError as error:  # A hold that cannot be settled is charged in full.
            return [to_record(error)] * len(changes)
        self.left |= changed.left
        return changed.refusals

    def submit(self, change: Change) -> asyncio.Future[ErrorRecord | None]:
        self._last = self._changes.submit(change)
        return self._last

    def count(self, tenant: str, person: str, charge: Charge) -> None:
        """Add a cost to the spending report."""
        self.submit(Used(next(self.names), tenant, person, charge))

    async def flush(self) -> None:
        if self._last is not None:
            await asyncio.wait([self._last])


class SharedBudget:
    """One budget account, shared by the calls of one process. `cure` is the hint on how to increase the budget."""

    def __init__(self, ledger: ProxyLedger, account: Account, cure: str) -> None:
        self.account = account.name
        self.limits: Mapping[str, int] = account.limits
        self.terms = account
        self._ledger = ledger
        self._cure = cure
        self._queue = asyncio.Lock()  # Only the first of the calls that wait for budget polls the ledger.
        self._settled = asyncio.Event()

    async def hold(self, amounts: dict[str, int], *, waits: bool = True) -> str:
        """Reserve the amounts durably, and return the name of the hold. Raises `BudgetExceeded`."""
        if not (waits and self._queue.locked()) and (name := await self._ask(amounts, waits)):
            return name
        async with self._queue:
            while True:
                self._settled.clear()
                if name := await self._ask(amounts, waits):
                    return name
                with suppress(TimeoutError):
                    async with asyncio.timeout(ASK_AGAIN_S):
                        await self._settled.wait()

    async def _ask(self, amounts: dict[str, int], waits: bool) -> str:
        """Request a budget reservation and return its name, or "" if it was refused for now and is worth retrying."""
        name = next(self._ledger.names)
        try:
            refusal = await self._ledger.submit(Hold(name, self.terms, amounts))
        except asyncio.CancelledError:
            # Release the reservation: it may have been granted despite the cancellation.
            self.settle(name, {})
            raise
        if refusal is None:
            return name
        if waits and refusal.details.get(WAITS):
            return ""
        error = from_record(refusal)
        if error.code == BudgetExceeded.code:
            is_bound = error.details.get("unit") in ("usd_micro", "tokens")
            error.hint = self._cure + ("; a lower limit of output tokens reserves less" if is_bound else "")
        raise error

    def settle(self, hold: str, spent: dict[str, int]) -> None:
        self._ledger.submit(Settle(hold, spent))
        self._settled.set()
