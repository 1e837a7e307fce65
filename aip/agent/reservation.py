"""Reserves budget for `ctx.reserve`, and checks the amounts that an agent names."""

from __future__ import annotations

from collections.abc import Mapping
from types import TracebackType
from typing import Self

from ..errors import UsageError
from .turn import Turn


class Reservation:
    """Budget that is reserved for the duration of an `async with`."""

    __slots__ = ("_amounts", "_recorded", "_spent", "_turn")

    def __init__(self, turn: Turn, amounts: Mapping[str, int]) -> None:
        self._turn = turn
        self._amounts = whole_amounts(amounts, "reserve")
        self._spent: dict[str, int] | None = None

    def settle(self, **spent: int) -> None:
        """Charge the actual amounts, even if they exceed the reservation."""
        self._spent = whole_amounts(spent, "settle")

    async def __aenter__(self) -> Self:
        self._recorded = await self._turn.hold(self._amounts)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, where: TracebackType | None
    ) -> None:
        spent = self._amounts if self._spent is None else self._spent
        if self._recorded is None:
            await self._turn.unhold(self._amounts, spent)
        else:
            await self._recorded.end(spent, error)


def whole_amounts(amounts: Mapping[str, int], what: str) -> dict[str, int]:
    for unit, amount in amounts.items():
        if not isinstance(amount, int) or isinstance(amount, bool) or amount < 0:
            raise UsageError(f"{what}({unit}={amount!r}): the amount must be an integer, 0 or more")
    return with_micro_dollars(amounts)


def with_micro_dollars(amounts: Mapping[str, int]) -> dict[str, int]:
    """Count `usd` as `usd_micro` too, since that is the unit which a plan's `usd` limits."""
    return ({"usd_micro": round(amounts["usd"] * 10**6)} if "usd" in amounts else {}) | dict(amounts)
