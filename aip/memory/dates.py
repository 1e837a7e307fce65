"""Parses the dates in a search query, such as "in May", "last week" or "on 3 June 2023".

Words must be English; dates in digits are read in any language. Days are in UTC. A date without a year matches every year, and
3/6/2023 matches both 3 June and 6 March: dates only boost items, so an extra interpretation costs little.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import suppress
from datetime import UTC, datetime
from itertools import islice
from typing import NamedTuple

import numpy as np
import numpy.typing as npt

DAY_S = 86_400.0
DATES_MAX = 4  # The maximum number of dates read from one query. A text with more is a pasted document.
YEARS_MAX = 10  # A date without a year matches in this many years, ending with the year of the newest item.
# An item scores higher the nearer its time is to a date in the query. The score halves every BEFORE_HALVED_S before that date,
# and every AFTER_HALVED_S after it. People mention an event for days afterwards, but only shortly before.
BEFORE_HALVED_S, AFTER_HALVED_S = 0.5 * DAY_S, 2 * DAY_S
# The date score of the items from today, if a query says "today". The score is low because the word often does not ask for
# them, as in "What shall I cook today?".
TODAY = 0.25
# The date score of every item within an open-ended period, such as "before 3 June" or "since May".
OPEN_END = 0.5

_MONTHS = "january|february|march|april|may|june|july|august|september|october|november|december"
_SHORT_MONTHS = [name[:3] for name in _MONTHS.split("|")]
_WEEKDAYS = "monday|tuesday|wednesday|thursday|friday|saturday|sunday"
_COUNTS = "one|two|three|four|five|six|seven|eight|nine|ten"
# The first month of each season in the northern hemisphere.
_SEASONS = {"spring": 3, "summer": 6, "autumn": 9, "fall": 9, "winter": 12}
_UNIT_DAYS = {"day": 1, "week": 7, "month": 30.5, "year": 365.25}

_MONTH = rf"(?P<month>{_MONTHS}|sept|{'|'.join(_SHORT_MONTHS)})\.?"
_DAY = r"(?P<day>\d\d?)(?:st|nd|rd|th|\.)?"
_YEAR = r"(?P<year>(?:19|20)\d\d)"
_OF_YEAR = rf"(?:, ?| of | ){_YEAR}"
_IN = r"(?:in|during|of|since|before|after|until|early|mid|late|last|this)[ -]"  # "May" alone may be a name.
_COUNTED = rf"(?P<count>\d{{1,3}}|a|{_COUNTS}) (?P<unit>day|week|month|year)s?"
# The most specific patterns come first, and each match is removed from the query.
_FORMS = [
    re.compile(rf"(?<![a-z\d]){form}(?![a-z\d])", re.IGNORECASE | re.ASCII)
    for form in (
        rf"{_YEAR}[-/](?P<month>\d\d?)[-/](?P<day>\d\d?)",
        rf"(?:{_YEAR}[年년] ?)?(?P<month>\d\d?)[月월](?: ?(?P<day>\d\d?)[日일号])?",
        rf"(?P<day>\d\d?)(?P<either>[./-])(?P<month>\d\d?)(?P=either){_YEAR}",
        rf"{_DAY} (?:of )?{_MONTH}(?:{_OF_YEAR})?",
        rf"{_MONTH} {_DAY}(?:{_OF_YEAR})?",
        rf"{_MONTH}{_OF_YEAR}",
        rf"(?P<season>{'|'.join(_SEASONS)}){_OF_YEAR}",
        rf"{_IN}(?P<month>{_MONTHS})(?!['\u2019]s)",
        rf"{_IN}(?:the )?(?P<season>{'|'.join(_SEASONS)})",
        rf"{_IN}{_YEAR}",
    )
]
_RELATIVE_FORMS = [
    re.compile(rf"\b{form}\b", re.IGNORECASE | re.ASCII)
    for form in (
        r"(?P<today>today|this (?:morning|afternoon|evening))",
        r"(?P<yesterday>(?:day before )?yesterday|last night)",
        rf"{_COUNTED} (?P<ago>ago)",
        rf"(?:last|past) {_COUNTED}",
        r"(?P<which>this|last|past) (?P<unit>weekend|week|month|year)",
        rf"last (?P<weekday>{_WEEKDAYS})",
    )
]
_SIDE = re.compile(r"\b(?:(before|until|as of)|(after|since)) (?:the )?\Z", re.IGNORECASE)
_RANGE = re.compile(r"\b(?:between|from) \0+ (?:and|to|until) \0", re.IGNORECASE)


class Period(NamedTuple):
    start_s: float
    end_s: float
    closeness: float = 1.0


class Dates(NamedTuple):
    """The dates in a query: their periods, the words that name calendar dates, and the remaining words."""

    periods: list[Period]
    words: str
    rest: str

    def closeness(self, at_s: npt.NDArray[np.float64]) -> npt.NDArray[np.float64]:
        """Score each timestamp: highest within a period, and decaying with the distance from it."""
        scores = np.zeros(len(at_s))
        for start_s, end_s, closeness in self.periods:
            halved = np.maximum((start_s - at_s) / BEFORE_HALVED_S, (at_s - end_s) / AFTER_HALVED_S)
            near = np.flatnonzero(halved < 8)
            scores[near] = np.maximum(scores[near], closeness * np.exp2(-np.maximum(halved[near], 0)))
        return scores


def dates_in(question: str, now_s: float, newest_s: float) -> Dates:
    """Parse the dates in a query asked at `now_s`. `newest_s` is the time of the memory's newest item."""
    periods: list[Period] = []
    words: list[str] = []
    rest = question
    for forms, read, at_s in ((_FORMS, _absolute, newest_s), (_RELATIVE_FORMS, _relative, now_s)):
        if periods:  # An absolute date wins: "the last week of May" does not mean last week.
            break
        for form in forms:
            for match in islice(form.finditer(rest), DATES_MAX - len(words)):
                parts = {name: part.lower() for name, part in match.groupdict().items() if part}
                with suppress(ValueError, OverflowError):  # Treat an impossible date as ordinary words.
                    if named := list(read(parts, at_s)):
                        lead = rest[: min(map(match.start, parts))]
                        periods += [*named, *_open_end(lead, named, at_s)]
                        words.append(match[0])
                        rest = rest[: match.start()] + "\0" * len(match[0]) + rest[match.end() :]
            # Do not search texts for a word like "yesterday": in a stored text, it meant another day.
            if periods and read is _relative:
                return Dates(periods, "", question)
    if len(words) == 2 and _RANGE.search(rest):
        periods += _between([period for period in periods if period.closeness == 1])
    return Dates(periods, " ".join(words), " ".join(rest.replace("\0", " ").split()))


def _absolute(parts: dict[str, str], newest_s: float) -> Iterator[Period]:
    newest = datetime.fromtimestamp(newest_s, UTC).year
    for year in [int(parts["year"])] if "year" in parts else range(newest, newest - YEARS_MAX, -1):
        if "season" in parts:
            yield _months(year, _SEASONS[parts["season"]], 3)
            if parts["season"] == "winter":  # Each year contains parts of two winters.
                yield _months(year, 0, 3)
        elif (name := parts.get("month")) is None:
            yield _months(year, 1, 12)
        else:
            month = int(name) if name.isdigit() else _SHORT_MONTHS.index(name[:3]) + 1
            if "day" not in parts:
                yield _months(year, month, 1)
                continue
            day = int(parts["day"])
            for reading in [(month, day), (day, month)] if "either" in parts else [(month, day)]:
                with suppress(ValueError):  # Skip a day that does not exist.
                    yield _days(datetime(year, *reading, tzinfo=UTC).timestamp(), 0, 1)


def _relative(parts: dict[str, str], now_s: float) -> Iterator[Period]:
    now, unit = datetime.fromtimestamp(now_s, UTC), parts.get("unit", "")
    back = int(parts.get("which") != "this")
    if "today" in parts:
        yield _days(now_s, 0, 1)._replace(closeness=TODAY)
    elif "yesterday" in parts:
        yield _days(now_s, 2 if "before" in parts["yesterday"] else 1, 1)
    elif "weekday" in parts:
        yield _days(now_s, (now.weekday() - _WEEKDAYS.split("|").index(parts["weekday"])) % 7 or 7, 1)
    elif unit == "weekend":
        yield _days(now_s, now.weekday() + 2 if back else (now.weekday() + 2) % 7, 2)
    elif "count" in parts or parts["which"] == "past":
        word, days = parts.get("count", "a"), _UNIT_DAYS[unit]
        count = int(word) if word.isdigit() else 1 if word == "a" else _COUNTS.split("|").index(word) + 1
        if "ago" in parts:
            yield _days(now_s, count * days + days // 2, days)
        else:
            yield _days(now_s, count * days, count * days + 1)
    elif unit == "week":
        yield _days(now_s, now.weekday() + 7 * back, 7)
    else:
        yield _months(now.year, now.month - back, 1) if unit == "month" else _months(now.year - back, 1, 12)


def _open_end(lead: str, named: list[Period], latest_s: float) -> Iterator[Period]:
    """Yield the open-ended period that a phrase like "before 3 June" or "since May" means, if there is such a phrase.

    `lead` is the text before the date, and `named` holds the date's interpretations. The first interpretation that starts by
    `latest_s` is preferred.
    """
    if side := _SIDE.search(lead):
        start_s = next((period for period in named if period.start_s <= latest_s), named[0]).start_s
        yield Period(-np.inf, start_s, OPEN_END) if side[1] else Period(start_s, np.inf, OPEN_END)


def _between(ends: list[Period]) -> Iterator[Period]:
    """Yield the periods that a phrase like "between 3 May and 9 May" may mean.

    `ends` holds every interpretation of both dates, such as one per year. Only the closest pairs of interpretations form
    periods.
    """
    ends = sorted(ends)
    gaps_s = np.diff([end.start_s for end in ends])
    for place in np.flatnonzero(gaps_s <= gaps_s.min() + DAY_S):
        yield Period(ends[place].start_s, ends[place + 1].end_s)


def _days(at_s: float, back: float, count: float) -> Period:
    start_s = (at_s // DAY_S - back) * DAY_S
    return Period(start_s, start_s + count * DAY_S)


def _months(year: int, month: int, count: int) -> Period:
    start, end = (
        datetime(year + index // 12, index % 12 + 1, 1, tzinfo=UTC)
        for index in (month - 1, month - 1 + count)
    )
    return Period(start.timestamp(), end.timestamp())
