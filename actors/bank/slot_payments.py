"""The orchestrator's requests to the bank, through which runs pay for their node slots (`aip/economy/slots.py`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from typing import Any

from aip.economy import slots
from aip.economy.bank import account_of, folder
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER
from aip.runtime.ports import Clock
from aip.storage.settings import Home

from ..clients.bank import RESTART_S, BankClient
from ..clients.orchestrator import OrchestratorClient
from ..ipc.peers import Peers
from ..ipc.request import Client, Request, handles
from .books import StoredBooks


class SlotPayments:
    """Handles slot payments in the bank. Only the orchestrator may send these requests."""

    def __init__(self, books: StoredBooks, clock: Clock) -> None:
        self._books = books
        self._clock = clock

    @handles(BankClient.slot_money)
    async def _money(self, projects: list[str]) -> dict[str, int]:
        _check_root()
        return {project: self._books.balance(account_of(project)).free for project in projects}

    @handles(BankClient.hold_slots)
    async def _hold(self, run: str, project: str, kind: str, usd_micro: int, seconds: float) -> int:
        _check_root()
        books = self._books
        if usd_micro:
            await books.commit(slots.hold(books, run, project, kind, usd_micro, seconds, self._clock()))
        held = slots.held_by(books, run)
        return 0 if held is None else held.usd_micro

    @handles(BankClient.pay_slots)
    async def _pay(self, running: list[str]) -> None:
        _check_root()
        await self._books.commit(slots.pay_others(self._books, set(running), self._clock()))


class SlotMoney(BankClient):
    """The orchestrator's client for slot payments, which starts the bank on demand.

    A platform without accounts has no bank, and all its prices are 0.
    """

    def __init__(self, home: Home, peers: Peers, want_bank: Callable[[], Awaitable[None]]) -> None:
        super().__init__(peers, timeout_s=RESTART_S)
        self._has_bank = folder(home).exists
        self._want_bank = want_bank

    async def retrying(self, request: Request[..., Any], payload: bytes, timeout_s: float | None) -> bytes:
        await self._want_bank()
        return await Client.retrying(self, request, payload, timeout_s)

    async def of(self, projects: Collection[str]) -> dict[str, int]:
        return await self.slot_money(sorted(projects)) if self._has_bank() else {}

    async def hold(self, run: str, project: str, kind: str, usd_micro: int, seconds: float) -> int:
        return await self.hold_slots(run, project, kind, usd_micro, seconds) if self._has_bank() else 0

    async def pay_others(self, running: Collection[str]) -> None:
        if self._has_bank():
            await self.pay_slots(sorted(running))


def _check_root() -> None:
    peer = PEER.get()
    if peer is not None and peer.name != OrchestratorClient.process:
        raise SenderNotAllowed(f"{peer.name} may not pay for slots")
