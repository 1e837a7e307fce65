"""Reads times as people, spreadsheets and chat programs write them. An ambiguous day such as 01/02/2026 is never guessed."""

from __future__ import annotations

import re
from collections.abc import Iterable
from contextlib import suppress
from datetime import UTC, datetime, tzinfo

from ..errors import InvalidPayload

TIME_CHARS_MAX = 80
_MONTHS = "january february march april may june july august september october november december"
_MONTH = {name[:length]: number for number, name in enumerate(_MONTHS.split(), 1) for length in (3, 4, 9)}
_UNIX = re.compile(r"(\d{9,10})(?:\.\d+|\d{3}|\d{6}|\d{9})?")  # Matches Unix time in seconds or a finer unit.
_CLOCK = re.compile(
    r"t?(?<!\d)(\d\d?):(\d\d)(?::(\d\d)(?:[.,]\d+)?)? ?(?:([ap])\.?m\.?)? ?(z|utc|gmt)?([+-]\d\d(?::?\d\d)?)?"
)
_FILLER = re.compile(
    r"\b(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*|on|at|of)\b|(?<=\d)(?:st|nd|rd|th)\b|[年月日]"
)
_YEAR_LAST = re.compile(r"(?<![\d/-])(\d\d?)[/-](\d\d?)[/-]\d\d")


def date_order(texts: Iterable[str]) -> str:
    """Return `dmy` or `mdy` if a file's dates allow only one order, as 25/12/2025 does; otherwise ""."""
    orders = set()
    for text in texts:
        if match := _YEAR_LAST.search(text[:TIME_CHARS_MAX]):
            orders |= {order for order, day in (("dmy", match[1]), ("mdy", match[2])) if int(day) > 12}
    return orders.pop() if len(orders) == 1 else ""


def iso_time(text: str, order: str = "", zone: tzinfo = UTC) -> str:
    """Convert a written time to ISO 8601. `zone` applies if the text has no time zone. Raises `InvalidPayload`."""
    try:
        parsed = _read(" ".join(text.split()), order)
    except (ValueError, KeyError, OverflowError):
        raise InvalidPayload(
            f"the field at is not a time: {text[:TIME_CHARS_MAX]!r}", hint="write it like 2026-03-01 14:30"
        ) from None
    return (parsed if parsed.tzinfo else parsed.replace(tzinfo=zone)).isoformat()


def _read(text: str, order: str) -> datetime:
    if len(text) > TIME_CHARS_MAX:
        raise ValueError(text)
    if unix := _UNIX.fullmatch(text):
        return datetime.fromtimestamp(int(unix[1]), UTC)
    # `fromisoformat` accepts any separator, even a digit.
    if not text[:9].isdigit() or len(text) == len("20260301"):
        with suppress(ValueError):
            return datetime.fromisoformat(text)
    day, clock = text.lower(), "00:00"
    if match := _CLOCK.search(day):
        hours, minutes, seconds, half, utc, offset = match.groups()
        hour = int(hours)
        if half and hour <= 12:
            hour = hour % 12 + (12 if half == "p" else 0)
        clock = f"{hour:02}:{minutes}:{seconds or '00'}{offset or ('Z' if utc else '')}"
        day = f"{day[: match.start()]} {day[match.end() :]}"
    return datetime.fromisoformat(f"{_day(day.strip(), order)}T{clock}")


def _day(text: str, order: str) -> str:
    first, second, year = re.findall(r"\d+|[^\W\d]+", _FILLER.sub(" ", text))
    if len(first) == 4 and first.isdigit():
        year, month, day = first, second, year
    elif first.isalpha() or (order == "mdy" and second.isdigit()):
        month, day = first, second
    elif second.isalpha() or order == "dmy" or "." in text or int(first) == int(second):
        day, month = first, second
    else:
        raise InvalidPayload(
            f"the order of day and month is unclear: {text!r}",
            hint="pass --date-order dmy or --date-order mdy",
        )
    if len(year) == 2:
        year = ("19" if year >= "69" else "20") + year  # Two-digit years follow the POSIX strptime rule.
    return f"{year}-{int(month) if month.isdigit() else _MONTH[month]:02}-{int(day):02}"
