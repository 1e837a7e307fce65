"""Payments of runs for slots on nodes of a kind, between the orchestrator and the bank (`aip/economy/slots.py`)."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection
from typing import TYPE_CHECKING, Any

import msgspec

from aip.economy import slots
from aip.economy.bank import account_of, folder
from aip.runtime.frame_auth import SenderNotAllowed
from aip.runtime.peer_identity import PEER
from aip.settings import Home

from ..base.process import rpc
from ..ipc.peers import Peers

if TYPE_CHECKING:
    from .process import Bank

BANK, ROOT = "bank", "orchestrator"
TIMEOUT_S = 10.0  # A bank that was killed is back within some seconds.

_encode = msgspec.msgpack.Encoder().encode


class SlotPayments:
    """The bank's side, which only the orchestrator may use."""

    def __init__(self, bank: Bank) -> None:
        self._bank = bank
        self.methods = {
            "slot_money": rpc(self._money),
            "hold_slots": rpc(self._hold),
            "pay_slots": rpc(self._pay),
        }

    async def _money(self, projects: list[str]) -> dict[str, int]:
        """The free money on the account of each project."""
        _check_root()
        return {project: self._bank.books.balance(account_of(project)).free for project in projects}

    async def _hold(self, run: str, project: str, kind: str, usd_micro: int, seconds: float) -> int:
        """Hold money for the slots of a run, durably. Returns what is held, which may be from before."""
        _check_root()
        books, now = self._bank.books, self._bank.clock()
        if usd_micro:
            self._bank.write(slots.hold(books, run, project, kind, usd_micro, seconds, now))
            await self._bank.journal.durable()
        held = slots.held_by(books, run)
        return 0 if held is None else held.usd_micro

    async def _pay(self, running: list[str]) -> None:
        """Pay for the slots of all other runs, durably."""
        _check_root()
        self._bank.write(slots.pay_others(self._bank.books, set(running), self._bank.clock()))
        await self._bank.journal.durable()


class SlotMoney:
    """The orchestrator's side. A platform without accounts has no bank, and all its prices are 0."""

    def __init__(self, home: Home, peers: Peers, want_bank: Callable[[], Awaitable[None]]) -> None:
        self._home = home
        self._peers = peers
        self._want_bank = want_bank

    async def of(self, projects: Collection[str]) -> dict[str, int]:
        """The free money on the account of each project."""
        found: dict[str, int] = await self._ask("slot_money", projects=sorted(projects)) or {}
        return found

    async def hold(self, run: str, project: str, kind: str, usd_micro: int, seconds: float) -> int:
        """Hold money for the slots of a run, unless some is held for it. Returns what is held. Raises `NoFunds`."""
        asked = {"run": run, "project": project, "kind": kind, "usd_micro": usd_micro, "seconds": seconds}
        return await self._ask("hold_slots", **asked) or 0

    async def pay_others(self, running: Collection[str]) -> None:
        """Pay for the slots of all runs that are not `running` any more."""
        await self._ask("pay_slots", running=sorted(running))

    async def _ask(self, method: str, **arguments: Any) -> Any:
        if not folder(self._home).exists():
            return None
        await self._want_bank()
        return msgspec.msgpack.decode(
            await self._peers.request_with_retry(BANK, method, _encode(arguments), TIMEOUT_S)
        )


def _check_root() -> None:
    peer = PEER.get()
    if peer is not None and peer.name != ROOT:
        raise SenderNotAllowed(f"{peer.name} may not pay for slots")
