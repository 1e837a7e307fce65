"""Result types for accounts, payments and sales (docs/advanced.md). Amounts are integer micro-dollars."""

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
    """One day's payments to or from another account, for one purpose. A negative amount is an outgoing payment."""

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
    """A payment whose settlement has an unknown outcome. `word` is the payment facilitator's last response."""

    id: str
    at: float
    offer: str
    payer: str
    usd_micro: int
    word: str


class Sold(TypedDict):
    """An agent's answer and its price. For a paid call, `transaction` and `sale` identify the payment and the sale."""

    answer: Any
    usd_micro: int
    transaction: NotRequired[str]
    sale: NotRequired[str]
