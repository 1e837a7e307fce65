"""The bank: a process that keeps the books of `aip.economy.bank` in a journal.

It answers once a payment and its audit entry are on disk; concurrent payments share their fsyncs. It starts at its first use. It
refuses requests from cells: only the platform owner's clients and the gateway may move money.

`sales.py` sells to projects, `paid_calls.py` to anonymous clients.
"""

from __future__ import annotations

import asyncio
from datetime import UTC, datetime
from functools import partial

from aip.economy import slots
from aip.economy.bank import (
    DAY_S,
    OUTSIDE,
    USD_MICRO_MAX,
    Ahead,
    Balance,
    CheckedBooks,
    Entry,
    Line,
    Payment,
    Written,
    account_of,
    problems,
)
from aip.errors import AIPError, ErrorRecord, to_record
from aip.results.bank import BalanceView, BooksCheck, Receipt, Statement, StatementLine
from aip.runtime import codec
from aip.runtime.journal.disk_space import with_room
from aip.runtime.journal.state_journal import replay

from ..base.process import Process, only_clients
from ..clients.bank import BankClient, Order, PaidOrder
from ..ipc.link import Handler
from ..ipc.request import handlers_of, handles
from .books import StoredBooks
from .paid_calls import PaidCalls
from .sales import Sales
from .slot_payments import SlotPayments

UPKEEP_EVERY_S = 5.0
LOGGED_S_MAX = 1.0  # An answer waits this long for the audit log. After that, its entries follow later.
LEAVE_AFTER_S = 30.0  # The client cell for sales is closed after this long without a sale.


class Bank(Process):
    role = "bank"

    async def opened(self) -> None:
        self.books = StoredBooks(self)
        self._sales = Sales(self, self.books)
        self._paid_calls = PaidCalls(self, self.books, self._sales)
        self.methods |= handlers_of(self._sales, self._sales.stakes, self._paid_calls)
        for name in self.methods.keys() & vars(BankClient):
            self.methods[name] = partial(self._for_clients, self.methods[name])
        self.methods |= handlers_of(SlotPayments(self.books, self.clock))

    async def _for_clients(self, handler: Handler, payload: bytes) -> bytes:
        """Answer a client's request. If it has made audit entries, wait for the log first, so that a crash cannot lose them."""
        only_clients("use the bank")
        noted = self.feed.number
        answer = await handler(payload)
        if self.feed.number > noted:
            await asyncio.wait([self.task(self.feed.flush(durable=True))], timeout=LOGGED_S_MAX)
        return answer

    def begin(self) -> None:
        now = self.clock()
        for id in self.books.held.keys() - self.books.settlements.keys():
            if not id.startswith(slots.SLOTS) or self.books.held[id].until <= now:
                # These sales were aborted when the previous bank process exited.
                self.books.write(self.books.void(id, now))
        self.task(with_room(self._upkeep))

    async def closing(self) -> None:
        # Charge all runs for their slots now, since runs use no slots while the platform is down.
        self.books.write(slots.pay_others(self.books, (), self.clock()))
        await self._sales.cell.leave(0.0)
        await self._paid_calls.close()
        await self.books.journal.close()

    async def _upkeep(self) -> None:
        while True:
            self.books.write(slots.pay_ended(self.books, self.clock()))
            self.books.write(self.books.outdated(self.clock()))
            self._sales.stakes.return_withdrawn()
            self._paid_calls.ask_again()
            await self._sales.cell.leave(LEAVE_AFTER_S)
            await asyncio.sleep(UPKEEP_EVERY_S)

    @handles(BankClient.transfer)
    async def _transfer(self, payments: list[Payment], /) -> list[Receipt | ErrorRecord]:
        now, ahead = self.clock(), Ahead()
        decided: list[list[Written] | AIPError] = []
        for payment in payments:
            try:
                entry = Entry(
                    payment.id, now, payment.source, payment.target, payment.usd_micro, payment.purpose
                )
                decided.append(self.books.transfer(entry, ahead))
            except AIPError as refusal:
                decided.append(refusal)
        self.books.journal.append(
            *[record for outcome in decided if isinstance(outcome, list) for record in outcome]
        )
        answers = list(map(self._apply, payments, decided, strict=False))
        # A duplicate payment also waits for the disk, since the original may not be durable yet.
        await self.books.journal.durable()
        return answers

    def _apply(self, payment: Payment, decided: list[Written] | AIPError) -> Receipt | ErrorRecord:
        """Apply a payment's journal records (`decided`) to the ledger and audit them. Return the receipt, or the refusal."""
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
        return {"payment": payment.id, **_shown(payer)}

    @handles(BankClient.buy)
    async def _buy(self, order: bytes, /) -> bytes:
        request: Order | PaidOrder = codec.decode(order)
        sale = self._paid_calls.buy(**request) if "payment" in request else self._sales.buy(**request)
        return codec.encode(await sale, self.site.limits)

    @handles(BankClient.allow)
    async def _allow(self, account: str, usd_micro: int, by: str) -> BalanceView:
        if written := self.books.allow(account, usd_micro):
            await self.books.commit(written)
            self.feed.note("bank.credit", account, {"usd_micro": usd_micro, "by": by})
        return _shown(self.books.balance(account))

    @handles(BankClient.accounts)
    async def _accounts(self) -> list[BalanceView]:
        return [_shown(balance) for balance in self.books.balances()]

    @handles(BankClient.statement)
    async def _statement(self, project: str, since: float = 0.0, until: float = 0.0) -> Statement:
        account = account_of(project)
        days = int(since // DAY_S), int(until // DAY_S) if until else USD_MICRO_MAX
        lines = [_line(line) for line in self.books.statement(account, *days)]
        return {**_shown(self.books.balance(account)), "lines": lines}

    @handles(BankClient.check)
    async def _check(self) -> BooksCheck:
        read, journal = CheckedBooks(), self.books.journal.journal
        replay(journal, read)
        faults = list(problems(read))
        if read.snapshot() != self.books.snapshot():
            faults.append("the books on disk differ from those in memory")
        return {"accounts": len(read.balances()), "records": journal.last_index, "problems": faults}


def _shown(balance: Balance) -> BalanceView:
    return {
        "account": balance.account,
        "usd_micro": balance.usd_micro,
        "held": balance.held,
        "credit": balance.credit,
    }


def _line(line: Line) -> StatementLine:
    day = datetime.fromtimestamp(line.day * DAY_S, UTC).date().isoformat()
    return {
        "day": day,
        "account": line.account,
        "purpose": line.purpose,
        "count": line.count,
        "usd_micro": line.usd_micro,
    }
