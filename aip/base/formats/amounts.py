"""Amounts as people write and read them: durations, sizes, budgets and prices.

Money is counted in micro-dollars (`usd_micro`) and shown in dollars.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from decimal import Decimal
from typing import Protocol

from ...errors import BudgetExceeded

# A million dollars, more than any budget has: reserved for what has no known price.
UNPRICED_USD_MICRO = 10**12
_MICRO = "_micro"
# A limit by period has its path in the plan as its name: `per_person.per_day.usd_micro`. No unit has a dot.
PER_DAY, PER_MONTH, PER_PERSON = "per_day", "per_month", "per_person"
OF_TRIGGER = "triggers."  # As in `triggers.invoices.per_day.tokens`.


def unit_of(limit: str) -> str:
    return limit.rpartition(".")[2]


def usd_a_day(limits: Mapping[str, int]) -> int | None:
    """The most micro-dollars that a run under these limits can spend in a day."""
    names = ("usd_micro", f"{PER_DAY}.usd_micro", f"{PER_MONTH}.usd_micro")
    return min((limits[name] for name in names if name in limits), default=None)


def figure(unit: str, value: int) -> str:
    """`12,000` of `tokens`; `4.25` of `usd_micro`, whose name a person reads as `usd` (see `unit_name`)."""
    if unit.endswith(_MICRO):
        whole, micro = divmod(abs(value), 1_000_000)
        digits = f"{micro:06}".rstrip("0").ljust(2, "0")
        return f"{'-' if value < 0 else ''}{whole:,}.{digits}"
    return f"{value:,}"


def unit_name(unit: str) -> str:
    return unit.removesuffix(_MICRO)


def dollars(usd_micro: int) -> str:
    """`$4.25`, to the last micro-dollar."""
    text = figure("usd_micro", usd_micro)
    return f"-${text[1:]}" if usd_micro < 0 else f"${text}"


def spending(spent: Mapping[str, int], limits: Mapping[str, int]) -> str:
    """`$0.25 of $2.00, 1,200 tokens, 1 model call`: money, and each other unit that is spent or limited."""
    parts = []
    for unit in dict.fromkeys(("usd_micro", *(unit for unit in spent if spent[unit]), *limits)):
        amounts = [spent.get(unit, 0), *([limits[unit]] if unit in limits else ())]
        if unit == "usd_micro":
            parts.append(" of ".join(map(dollars, amounts)))
        else:
            name = (unit.removesuffix("s") if amounts[-1] == 1 else unit).replace("_", " ")
            parts.append(f"{' of '.join(figure(unit, one) for one in amounts)} {name}")
    return ", ".join(parts)


def per_million(total: int) -> int:
    """A sum of `tokens * price`, with prices per million tokens, in whole micro-dollars. Rounded up, and once."""
    return -(-total // 1_000_000)


class HeldBudget(Protocol):
    """A reservation. What is not settled counts as spent in full."""

    def settle(self, **spent: int) -> None: ...


Reserve = Callable[..., AbstractAsyncContextManager[HeldBudget]]  # `Context.reserve`: amounts by unit.


async def money_limit(reserve: Reserve) -> str:
    """Why money is limited here, or "". Work without a price is refused under such a limit, before it costs anything.

    Reserves more money than any budget has and gives it back at once.
    """
    try:
        async with reserve(usd_micro=UNPRICED_USD_MICRO) as held:
            held.settle(usd_micro=0)
    except BudgetExceeded as error:
        if error.details.get("unit") not in (None, "usd_micro"):
            raise
        return error.message
    return ""


_DURATION_PARTS = {"d": 86_400_000, "h": 3_600_000, "m": 60_000, "s": 1_000, "ms": 1}
_DURATION = re.compile(
    r"(?:(\d{1,9})d)?(?:(\d{1,9})h)?(?:(\d{1,9})m(?!s))?(?:(\d{1,9}(?:\.\d{1,3})?)s)?(?:(\d{1,9})ms)?\Z"
)
_SIZE_UNITS = {
    "": 1,
    "Ki": 2**10,
    "Mi": 2**20,
    "Gi": 2**30,
    "Ti": 2**40,
    "K": 10**3,
    "M": 10**6,
    "G": 10**9,
    "T": 10**12,
}
_SIZE = re.compile(r"(\d{1,15})(|[KMGT]i?)\Z")
_USD = re.compile(r"[0-9]{1,12}(\.[0-9]{1,12})?([eE]-[0-9])?\Z")

# The same forms as regular expressions for JSON Schemas.
DURATION_FORM = r"^(?=.*[1-9])(\d{1,9}d)?(\d{1,9}h)?(\d{1,9}m(?!s))?(\d{1,9}(\.\d{1,3})?s)?(\d{1,9}ms)?$"
SIZE_FORM = r"^\d{1,15}([KMGT]i?)?$"
SIZE_BYTES_MAX = 2**50  # More than any machine has.
DURATION_MAX_S = 366 * 86_400.0  # A year.


def duration_s(text: str) -> float | None:
    """The seconds of `250ms`, `30s` or `1h30m`; None if the text is not a duration. Units descend, and each is used once."""
    found = _DURATION.match(text) if text else None
    if found is None:
        return None
    milliseconds = sum(
        float(number) * factor
        for number, factor in zip(found.groups(), _DURATION_PARTS.values(), strict=True)
        if number
    )
    return milliseconds / 1_000


def size_bytes(text: str) -> int | None:
    """The bytes of `64Mi`, `2G` or `512`; None if the text is not a size."""
    found = _SIZE.match(text)
    return int(found[1]) * _SIZE_UNITS[found[2]] if found else None


def usd_micro(text: str) -> int | None:
    """The micro-dollars of `1.50`, without rounding; None if the text is not a whole number of micro-dollars."""
    found = _USD.match(text)
    if found is None:
        return None
    micro = Decimal(text).scaleb(6)
    return int(micro) if micro == micro.to_integral_value() else None
