"""Checks whether a budget is exhausted, before a request whose cost is unknown (`ungoverned.py`).

A budget seldom reaches zero. A model call first reserves its cost, and is refused if less than that remains. So a budget counts
as exhausted in two cases. In the first, nothing is left. In the second, the budget recently refused an amount to the same agent
and person, and still cannot cover that amount.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Mapping
from typing import Protocol

from ...base.ids import type_of
from ...errors import AIPError, BudgetExceeded, ErrorRecord, from_record, to_record
from ..envelope import Envelope
from ..guard.credential import person_of

LEAST = {"tokens": 1, "usd_micro": 1}
REMEMBERED_S = 300.0  # Refusals expire, so that one oversized call does not block smaller ones for ever.
REFUSALS_MAX = 10_000


class Reservations(Protocol):
    """The part of `TurnServices` that reserves amounts of a budget."""

    async def hold(self, envelope: Envelope, amounts: Mapping[str, int]) -> None: ...

    def unhold(self, envelope: Envelope, held: Mapping[str, int], spent: Mapping[str, int]) -> None: ...


class SpentBudgets:
    """Caches a cell's recent budget refusals, with their times."""

    def __init__(self, services: Reservations) -> None:
        self._services = services
        self._refusals: dict[tuple[str, str, str], tuple[ErrorRecord, float]] = {}

    def note(self, envelope: Envelope, error: AIPError) -> None:
        """Remember the error that has ended a turn, if it says that a budget is spent."""
        if _is_spent(error) and self.refusal(envelope) is None:
            self._refusals[self._key(envelope)] = to_record(error), time.monotonic()
            if len(self._refusals) > REFUSALS_MAX:
                del self._refusals[next(iter(self._refusals))]

    def refusal(self, envelope: Envelope) -> AIPError | None:
        """Return the cached refusal for this work, unless it has expired. This is safe to call from any thread."""
        cached = self._refusals.get(self._key(envelope))
        return from_record(cached[0]) if cached and time.monotonic() - cached[1] < REMEMBERED_S else None

    async def check(self, envelope: Envelope, timeout_s: float) -> None:
        """Test whether the budget is exhausted, and update the cached refusal.

        The test reserves the last refused amount, or a minimal one, and releases it again.
        """
        refusal = self.refusal(envelope)
        amounts = LEAST | ({refusal.details["unit"]: refusal.details["wanted"]} if refusal else {})
        try:
            async with asyncio.timeout(timeout_s):
                await self._services.hold(envelope, amounts)
        except AIPError as error:
            self.note(envelope, error)
        except TimeoutError:
            return
        else:
            self._services.unhold(envelope, amounts, {})
            self._refusals.pop(self._key(envelope), None)

    def _key(self, envelope: Envelope) -> tuple[str, str, str]:
        return envelope.budget, type_of(envelope.recipient), person_of(envelope.credential)


def _is_spent(error: AIPError) -> bool:
    """Return whether the error shows an exhausted budget: the amount would not fit even with all reservations released."""
    details = error.details
    if not isinstance(error, BudgetExceeded) or not details.keys() >= {"unit", "limit", "spent", "wanted"}:
        return False
    return bool(details["spent"] + details["wanted"] > details["limit"])
