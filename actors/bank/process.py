"""The bank: a process that keeps the books of `aip.economy.bank` in a journal.

It answers when a payment is on disk (fsync); payments that wait together share one. It lives from its first use on. It
refuses requests of cells: money moves for clients of the platform's owner and for the gateway.

`sales.py` sells to projects, `paid_calls.py` to anonymous clients.
"""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from typing import Any

import msgspec

from aip.economy import slots
from aip.economy.bank import (
    FORM,
    OUTSIDE,
    USD_MICRO_MAX,
    Ahead,
    Books,
    CheckedBooks,
    Entry,
    Line,
    Payment,
    Written,
    account_of,
    folder,
    problems,
)
from aip.errors import AIPError, ErrorRecord, to_record
from aip.runtime import codec
from aip.runtime.disk import DiskStorage
from aip.runtime.disk_space import with_room
from aip.runtime.frame_auth import SenderNotAllowed
from aip.runtime.peer_identity import PEER, VISITOR
from aip.runtime.state_journal import StateJournal, replay

from ..base.process import Process, rpc
from .paid_calls import PaidCalls
from .sales import Sales
from .slot_payments import SlotPayments

NAME = "bank"
UPKEEP_EVERY_S = 5.0
LEAVE_AFTER_S = 30.0  # Without a sale.
DAY_S = 86_400

_encode = msgspec.msgpack.Encoder().encode
_payments = msgspec.msgpack.Decoder(list[Payment])


class Bank(Process):
    role = "bank"

    async def opened(self) -> None:
        self.books = Books()
        self.journal = StateJournal(
            DiskStorage(folder(self.site.home), holder=f"{self.name}#{self.generation}"),
            self.books,
            form=FORM,
            start_task=self.task,
            may_block=True,
        )
        self.methods.update(
            transfer=self._transfer,
            allow=rpc(self._allow),
            accounts=rpc(self._accounts),
            statement=rpc(self._statement),
            check=rpc(self._check),
            buy=self._buy,
            give_up=rpc(self._give_up),
            stake=rpc(self._stake),
            quote=rpc(self._quote),
            sent=rpc(self._sent),
            doubts=rpc(self._doubts),
            decide=rpc(self._decide),
            **SlotPayments(self).methods,
        )
        self._sales = Sales(self)
        self._paid_calls = PaidCalls(self, self._sales)

    def begin(self) -> None:
        now = self.clock()
        for id in self.books.held.keys() - self.books.settlements.keys():
            if not id.startswith(slots.SLOTS) or self.books.held[id].until <= now:
                self.write(self.books.void(id, now))  # For sales that ended with the last process.
        self.task(with_room(self._upkeep))

    async def closing(self) -> None:
        self.write(slots.pay_others(self.books, (), self.clock()))  # Runs rest with the platform.
        await self._sales.cell.leave(0.0)
        await self._paid_calls.close()
        await self.journal.close()

    async def _upkeep(self) -> None:
        while True:
            self.write(slots.pay_ended(self.books, self.clock()))
            self.write(self.books.outdated(self.clock()))
            self._sales.stakes.return_withdrawn()
            self._paid_calls.ask_again()
            await self._sales.cell.leave(LEAVE_AFTER_S)
            await asyncio.sleep(UPKEEP_EVERY_S)

    def write(self, written: list[Written]) -> None:
        self.journal.append(*written)
        for kind, payload in written:
            self.books.fold(kind, payload)

    async def _transfer(self, payload: bytes) -> bytes:
        """Make payments, durably: a list with the payer's balance after each, or the error that refuses it."""
        _check_client()
        now, payments, ahead = self.clock(), _payments.decode(payload), Ahead()
        decided: list[list[Written] | AIPError] = []
        for one in payments:
            try:
                entry = Entry(one.id, now, one.source, one.target, one.usd_micro, one.purpose)
                decided.append(self.books.transfer(entry, ahead))
            except AIPError as refusal:
                decided.append(refusal)
        self.journal.append(*[record for one in decided if isinstance(one, list) for record in one])
        answers = list(map(self._apply, payments, decided))
        await self.journal.durable()  # Also for a repeat, which may come before the first one is on disk.
        return _encode(answers)

    def _apply(self, payment: Payment, decided: list[Written] | AIPError) -> dict[str, Any] | ErrorRecord:
        """Enter a payment that is in the journal into the books and the audit log. Returns its answer."""
        if isinstance(decided, AIPError):
            return to_record(decided)
        source, target = payment.source, payment.target
        for record in decided:
            self.books.fold(*record)
            detail = {
                "to": target,
                "usd_micro": payment.usd_micro,
                "purpose": payment.purpose,
                "by": payment.by,
                "id": payment.id,
            }
            self.feed.note("bank.transfer", source, detail)
        payer = self.books.balance(target if source.startswith(OUTSIDE) else source)
        return {
            "payment": payment.id,
            "account": payer.account,
            "usd_micro": payer.usd_micro,
            "held": payer.held,
            "credit": payer.credit,
        }

    async def _buy(self, payload: bytes) -> bytes:
        """A sale to a project (`Sales.buy`) or an anonymous client (`PaidCalls.buy`). Arguments and answer are any values."""
        _check_client()
        asked = codec.decode(payload)
        sales = self._paid_calls if "payment" in asked else self._sales
        return codec.encode(await sales.buy(**asked), self.site.limits)

    async def _sent(self, sale: str) -> None:
        _check_client()
        self._paid_calls.sent(sale)

    async def _doubts(self) -> list[dict[str, Any]]:
        _check_client()
        return self._paid_calls.doubts()

    async def _decide(self, id: str, is_paid: bool, by: str) -> None:
        _check_client()
        await self._paid_calls.decide(id, is_paid, by)

    async def _quote(self, offer: str, buyer: str) -> int:
        _check_client()
        return self._sales.quote(offer, buyer)

    async def _stake(self, offer: str, usd_micro: int, by: str) -> None:
        """Bring the stake of an offer to this amount."""
        _check_client()
        await self._sales.stakes.deposit(offer, usd_micro, by)

    async def _give_up(self, offer: str, buyer: str, key: str) -> None:
        _check_client()
        self._sales.give_up(offer, buyer, key)

    async def _allow(self, account: str, usd_micro: int, by: str) -> dict[str, Any]:
        """Let an account go below 0 by an amount."""
        _check_client()
        if written := self.books.allow(account, usd_micro):
            self.write(written)
            await self.journal.durable()
            self.feed.note("bank.credit", account, {"usd_micro": usd_micro, "by": by})
        return msgspec.structs.asdict(self.books.balance(account))

    async def _accounts(self) -> list[dict[str, Any]]:
        _check_client()
        return [msgspec.structs.asdict(one) for one in self.books.balances()]

    async def _statement(self, project: str, since: float = 0.0, until: float = 0.0) -> dict[str, Any]:
        """The balance of a project, and its payments by day, account and purpose."""
        _check_client()
        account = account_of(project)
        days = int(since // DAY_S), int(until // DAY_S) if until else USD_MICRO_MAX
        lines = [_line(one) for one in self.books.statement(account, *days)]
        return {**msgspec.structs.asdict(self.books.balance(account)), "lines": lines}

    async def _check(self) -> dict[str, Any]:
        """Read the books again from the disk, and add them up at every record."""
        _check_client()
        read = CheckedBooks()
        replay(self.journal.journal, read)
        found = list(problems(read))
        if read.snapshot() != self.books.snapshot():
            found.append("the books on disk differ from those in memory")
        return {
            "accounts": len(read.balances()),
            "records": self.journal.journal.last_index,
            "problems": found,
        }


def _check_client() -> None:
    """Raise `SenderNotAllowed` for the process of agents."""
    peer = PEER.get()
    if peer is not None and peer != VISITOR:
        raise SenderNotAllowed(f"{peer.name} may not use the bank")


def _line(line: Line) -> dict[str, Any]:
    day = datetime.fromtimestamp(line.day * DAY_S, UTC).date().isoformat()
    return {**msgspec.structs.asdict(line), "day": day}
