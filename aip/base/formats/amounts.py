"""Parses and formats durations, sizes, budgets and prices.

Money is counted in micro-dollars (`usd_micro`) and shown in dollars.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import AbstractAsyncContextManager
from decimal import Decimal
from typing import Protocol

from ...errors import BudgetExceeded

# A million dollars, which is more than any budget. So reserving this amount fails exactly if spending is limited in money.
UNPRICED_USD_MICRO = 10**12
AMOUNT_MAX = 2**53 - 1  # Amounts are sent as JSON numbers, and some readers round larger ones.
_MICRO = "_micro"
# The name of a daily or monthly limit is its dotted path in the plan, such as `per_person.per_day.usd_micro`. The last part is
# the unit, since a unit's name never contains a dot.
PER_DAY, PER_MONTH, PER_PERSON = "per_day", "per_month", "per_person"
OF_TRIGGER = "triggers."  # The prefix of a trigger's limits, as in `triggers.invoices.per_day.tokens`.


def unit_of(limit: str) -> str:
    return limit.rpartition(".")[2]


def usd_a_day(limits: Mapping[str, int]) -> int | None:
    """Return the most micro-dollars that a run can spend in one day under `limits`, or None if they do not limit money."""
    names = ("usd_micro", f"{PER_DAY}.usd_micro", f"{PER_MONTH}.usd_micro")
    return min((limits[name] for name in names if name in limits), default=None)


def figure(unit: str, value: int) -> str:
    """Format an amount for display: `12,000` for tokens, `4.25` (dollars) for `usd_micro`."""
    if unit.endswith(_MICRO):
        whole, micro = divmod(abs(value), 1_000_000)
        digits = f"{micro:06}".rstrip("0").ljust(2, "0")
        return f"{'-' if value < 0 else ''}{whole:,}.{digits}"
    return f"{value:,}"


def unit_name(unit: str) -> str:
    return unit.removesuffix(_MICRO)


def dollars(usd_micro: int) -> str:
    """Format micro-dollars as dollars without rounding, such as `$4.25`."""
    text = figure("usd_micro", usd_micro)
    return f"-${text[1:]}" if usd_micro < 0 else f"${text}"


def spending(spent: Mapping[str, int], limits: Mapping[str, int]) -> str:
    """Format spending against limits, such as `$0.25 of $2.00, 1,200 tokens, 1 model call`."""
    parts = []
    for unit in dict.fromkeys(("usd_micro", *(unit for unit in spent if spent[unit]), *limits)):
        amounts = [spent.get(unit, 0), *([limits[unit]] if unit in limits else ())]
        if unit == "usd_micro":
            parts.append(" of ".join(map(dollars, amounts)))
        else:
            name = (unit.removesuffix("s") if amounts[-1] == 1 else unit).replace("_", " ")
            parts.append(f"{' of '.join(figure(unit, amount) for amount in amounts)} {name}")
    return ", ".join(parts)


def per_million(total: int) -> int:
    """Convert `total`, a sum of `tokens * micro-dollars per million tokens`, to micro-dollars, rounding up."""
    return -(-total // 1_000_000)


class HeldBudget(Protocol):
    """A budget reservation. Unless it is settled, the full reserved amount counts as spent."""

    def settle(self, **spent: int) -> None: ...


# The type of `Context.reserve`, which takes amounts by unit.
Reserve = Callable[..., AbstractAsyncContextManager[HeldBudget]]


async def money_limit(reserve: Reserve) -> str:
    """Return a message that describes the money limit on the current turn, or "" if there is no such limit.

    Some work has no known price, so its cost cannot be checked against a money limit. Callers use this function to refuse such
    work before it starts.

    To detect a limit, this function calls `reserve` for more money than any budget has. If that succeeds, there is no limit,
    and the reservation is released at once.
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

# Regular expressions for durations and sizes, for use in JSON Schemas.
DURATION_FORM = r"^(?=.*[1-9])(\d{1,9}d)?(\d{1,9}h)?(\d{1,9}m(?!s))?(\d{1,9}(\.\d{1,3})?s)?(\d{1,9}ms)?$"
SIZE_FORM = r"^\d{1,15}([KMGT]i?)?$"
SIZE_BYTES_MAX = 2**50  # The largest size accepted, which exceeds any machine's memory.
DURATION_MAX_S = 366 * 86_400.0  # A year.


def duration_s(text: str) -> float | None:
    """Parse `250ms`, `30s` or `1h30m` as seconds; None if invalid. Units must be in descending order and must not repeat."""
    match = _DURATION.match(text) if text else None
    if match is None:
        return None
    milliseconds = sum(
        float(number) * factor
        for number, factor in zip(match.groups(), _DURATION_PARTS.values(), strict=True)
        if number
    )
    return milliseconds / 1_000


def size_bytes(text: str) -> int | None:
    """Parse a size such as `64Mi`, `2G` or `512` as bytes; None if it is invalid."""
    match = _SIZE.match(text)
    return int(match[1]) * _SIZE_UNITS[match[2]] if match else None


def usd_micro(text: str) -> int | None:
    """Parse dollars such as `1.50` as micro-dollars; None if the text is invalid or would need rounding."""
    match = _USD.match(text)
    if match is None:
        return None
    micro = Decimal(text).scaleb(6)
    return int(micro) if micro == micro.to_integral_value() else None
