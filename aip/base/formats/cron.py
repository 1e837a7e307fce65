"""Recurring times in a local time zone: five-field cron expressions, and intervals of whole days.

Daylight saving: an expression with hours (`30 2 * * *`, `0 */6 * * *`) means local times. A skipped time fires once, at the end
of the gap, and a repeated time fires only at its first occurrence. An expression without hours (`*/10 * * * *`) means an
interval, which continues evenly through the repeated hour. Vixie cron makes the same distinction.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import UTC, datetime, timedelta
from functools import lru_cache
from itertools import count
from zoneinfo import ZoneInfo

from cronsim import CronSim, CronSimError

from ...errors import UsageError

CRON_CHARS_MAX = 200  # Long enough for five fields that contain lists.
_FORMS = (
    "a field is *, a number, a range 1-5, a list 1,3,5 or a step */10; days and months can be English names"
)


def check_cron(cron: str) -> None:
    """Raise `UsageError` if the cron expression is invalid."""
    if len(cron) > CRON_CHARS_MAX or len(cron.split()) != 5:
        raise UsageError(
            f"cron: {cron[:80]!r} does not have five fields",
            hint='write minute hour day month weekday, such as "0 9 * * 1-5"',
        )
    try:
        CronSim(cron, datetime.fromtimestamp(0, UTC))
    except CronSimError as error:
        field = str(error).removeprefix("Bad ")
        raise UsageError(f"cron: the {field} of {cron!r} is not valid", hint=_FORMS) from None


EITHER_DAY_HINT = 'write * for one of the two; "0 9 * * 1#1" is the first Monday of a month, and "0 9 * * 5L" its last Friday'


def either_day_warning(cron: str) -> str:
    """Return a warning if a valid expression fires on its days of the month and also on its weekdays, or else "".

    As in Vixie cron, both fields must match only if one of them begins with a star.
    """
    day, weekday = cron.split()[2::2]
    if day.startswith("*") or weekday.startswith("*"):
        return ""
    return f"fires on each day {day} of the month, and also on each weekday {weekday}"


@lru_cache(64)
def zone(name: str) -> ZoneInfo:
    try:
        return ZoneInfo(name)
    except LookupError, ValueError, OSError:
        raise UsageError(
            f"timezone: {name[:80]!r} is not known", hint="write a name like Europe/Zurich or UTC"
        ) from None


def cron_times(cron: str, timezone: str, after: float) -> Iterator[int]:
    """Yield the times after `after` that match the expression, in order and without duplicates."""
    place = zone(timezone)
    local = datetime.fromtimestamp(after, place)
    on_the_wall = cron.split()[1] != "*"
    for candidate in CronSim(cron, local.replace(tzinfo=None, fold=0) if on_the_wall else local):
        if (at := _instant(candidate, place) if on_the_wall else int(candidate.timestamp())) > after:
            yield at
            after = at


def next_day(first: float, every_s: float, timezone: str, after: float) -> int:
    """Return the earliest timestamp later than `after` in the series `first + n * every_s`, counted in local wall-clock time."""
    place = zone(timezone)
    wall = datetime.fromtimestamp(int(first), place).replace(tzinfo=None, fold=0)
    walls = (
        wall + timedelta(seconds=number * every_s) for number in count(max(1, (after - first) // every_s))
    )
    return next(at for local in walls if (at := _instant(local, place)) > after)


def _instant(wall: datetime, place: ZoneInfo) -> int:
    """Return the timestamp at which this local time first occurs, or the end of the gap if daylight saving skips it."""
    while True:
        at = wall.replace(tzinfo=place, fold=0).timestamp()
        if datetime.fromtimestamp(at, place).replace(tzinfo=None, fold=0) == wall:
            return int(at)
        wall += timedelta(minutes=1)
