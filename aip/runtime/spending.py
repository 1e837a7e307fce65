"""Aggregates spending by day (UTC), project, person and model, as part of the platform's ledger.

It counts the same amounts that budgets are charged, even where no budget applies. Costs unrelated to a model have the model "".
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from datetime import UTC, date, datetime, timedelta
from itertools import zip_longest
from typing import Any, TypeVar

import msgspec

from ..base.formats.amounts import PER_MONTH
from ..base.ids import person_name
from ..errors import UsageError

Json = dict[str, Any]
K = TypeVar("K")

DAY_S = 86_400
DAYS = 30
DAYS_MAX = 92  # Enough days for any three months.
# Every journal snapshot contains all rows, at about 60 bytes each. Beyond this limit, the oldest days are anonymised and
# merged.
ROWS_MAX = 50_000
# `estimated_usd_micro` is the part of the cost that no vendor has reported. The rows of earlier releases lack it.
UNITS = ("calls", "input_tokens", "output_tokens", "usd_micro", "estimated_usd_micro")
TOOL_CALLS = "tool_calls"
MODEL_CALLS = "model_calls"  # The budget unit for model calls, counted only if a run's budget limits it.
# The cap on one call's amounts. An agent can pose as a model and report any usage, and sums must fit in 64 bits.
AMOUNT_MAX = 2**40
SUM_MAX = 2**63 - 1
NAME_CHARS_MAX = 200

# A row's key: project, person and model. The person is None after erasure or anonymisation.
Key = tuple[str, str | None, str]
Days = dict[int, dict[Key, list[int]]]


class Charge(msgspec.Struct, frozen=True, array_like=True, omit_defaults=True):
    """The token usage and cost of one model call."""

    model: str
    input_tokens: int
    output_tokens: int
    usd_micro: int
    is_estimated: bool = False  # True if the call was stopped, or if its vendor has reported no usage.

    @classmethod
    def of(cls, model: str, usage: Mapping[str, Any], is_estimated: bool = False) -> Charge:
        amounts = (usage.get(unit) for unit in UNITS[1:4])
        read, written, usd_micro = (
            min(max(amount, 0), AMOUNT_MAX) if isinstance(amount, int) else 0 for amount in amounts
        )
        return cls(model[:NAME_CHARS_MAX], read, written, usd_micro, is_estimated)


class Spending:
    def __init__(self, days: Days | None = None) -> None:
        self.days: Days = days or {}  # Keyed by days since 1970. Each row has one amount for each of `UNITS`.

    def add(self, tenant: str, person: str | None, charge: Charge, at_s: float) -> None:
        today, key = int(at_s // DAY_S), (tenant, person, charge.model)
        rows = self.days.setdefault(today, {})
        is_new = key not in rows
        amounts = [int(bool(charge.model)), charge.input_tokens, charge.output_tokens, charge.usd_micro]
        _add(rows, key, [*amounts, charge.usd_micro * charge.is_estimated])
        if not is_new:
            return
        for day in sorted(self.days):
            if day <= today - DAYS_MAX:
                del self.days[day]
            elif sum(map(len, self.days.values())) > ROWS_MAX:
                self._anonymise(day, lambda key: True)
            else:
                break

    def knows(self, person: str, tenant: str | None) -> bool:
        return any(any(map(_of_person(person, tenant), rows)) for rows in self.days.values())

    def erase(self, person: str, tenant: str | None) -> None:
        """Anonymise a person's spending in the project `tenant`, or in all projects if that is None. The totals do not change."""
        for day in self.days:
            self._anonymise(day, _of_person(person, tenant))

    def _anonymise(self, day: int, is_meant: Callable[[Key], bool]) -> None:
        rows = self.days[day]
        for key in [key for key in rows if key[1] is not None and is_meant(key)]:
            _add(rows, (key[0], None, key[2]), rows.pop(key))

    def report(
        self, tenant: str, now: float, days: int = DAYS, person: str | None = None, model: str | None = None
    ) -> Json:
        """Return a project's spending over the last `days`: by day, and by person and model with the most expensive first."""
        if not 1 <= days <= DAYS_MAX:
            raise UsageError(
                f"invalid number of days: spending can be reported for 1 to {DAYS_MAX} days, not {days}"
            )
        today = int(now // DAY_S)
        by_day = {day: [0] * len(UNITS) for day in range(today - days + 1, today + 1)}
        by_person: dict[str | None, list[int]] = {}
        by_model: dict[str, list[int]] = {}
        for day in by_day:
            for (of_tenant, of_person, of_model), amounts in self.days.get(day, {}).items():
                if of_tenant == tenant and person in (None, of_person) and model in (None, of_model):
                    _add(by_day, day, amounts)
                    _add(by_person, of_person, amounts)
                    _add(by_model, of_model, amounts)
        return {
            "total": _named([sum(column) for column in zip(*by_day.values(), strict=True)]),
            "days": [
                {"day": (date(1970, 1, 1) + timedelta(day)).isoformat(), **_named(amounts)}
                for day, amounts in by_day.items()
            ],
            "people": [*_costliest_first("person", by_person)],
            "models": [*_costliest_first("model", by_model)],
        }


def _add(rows: dict[K, list[int]], key: K, amounts: list[int]) -> None:
    before = rows.get(key) or [0] * len(UNITS)
    rows[key] = [min(old + other, SUM_MAX) for old, other in zip_longest(before, amounts, fillvalue=0)]


def _of_person(person: str, tenant: str | None) -> Callable[[Key], bool]:
    """Return a filter that selects the spending rows of `person`.

    Within the project `tenant`, the name must match exactly. If `tenant` is None, all projects match, and the comparison
    ignores case and the prefix `user:`.
    """
    if tenant is None:
        name = person_name(person)
        return lambda key: bool(key[1]) and person_name(key[1] or "") == name
    return lambda key: bool(person) and key[:2] == (tenant, person)


def _named(amounts: list[int]) -> dict[str, int]:
    return dict(zip(UNITS, amounts, strict=True))


def _costliest_first(name: str, rows: Mapping[Any, list[int]]) -> Iterator[Json]:
    for key, amounts in sorted(rows.items(), key=lambda row: row[1][3::-1], reverse=True):
        yield {name: key, **_named(amounts)}


def period_end_s(period: str, at_s: float) -> int:
    """Return the end of the UTC day or month that contains `at_s`, or 0 if there is no period."""
    if period == PER_MONTH:
        now = datetime.fromtimestamp(at_s, UTC)
        return int(datetime(now.year + now.month // 12, now.month % 12 + 1, 1, tzinfo=UTC).timestamp())
    return int(at_s // DAY_S + 1) * DAY_S if period else 0
