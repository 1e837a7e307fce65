"""Accounts, payments and sales (docs/advanced/economy.md). Amounts are whole micro-dollars."""

from __future__ import annotations

from typing import Any, NotRequired, TypedDict


class BalanceView(TypedDict):
    account: str
    usd_micro: int
    held: int
    credit: int


class Receipt(BalanceView):
    """The payer's balance after a payment, and the id of that payment."""

    payment: str


class StatementLine(TypedDict):
    """The payments of one day with another account, for one purpose. A negative amount was paid."""

    day: str
    account: str
    purpose: str
    count: int
    usd_micro: int


class Statement(BalanceView):
    lines: list[StatementLine]


class BooksCheck(TypedDict):
    accounts: int
    records: int
    problems: list[str]


class Doubt(TypedDict):
    """A settlement in doubt. `word` is the facilitator's last answer."""

    id: str
    at: float
    offer: str
    payer: str
    usd_micro: int
    word: str


class Sold(TypedDict):
    """An answer and its price. A paid call also has its transaction, and the id of its sale."""

    answer: Any
    usd_micro: int
    transaction: NotRequired[str]
    sale: NotRequired[str]
