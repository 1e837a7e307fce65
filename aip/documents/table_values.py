"""Converts the cells of a table to the types that a JSON Schema declares. Pure.

A text that has two readings is never guessed. `1,234` needs the decimal mark, and `03/04/2027` the order of day and month. The
options settle these, or else the other cells do: `12,50` and `25/04/2027` have one reading each. The cells of the same column
count first, and then those of the table's other numbers or dates, as long as they all agree.

A `Decimal`, whose schema is a number or a text, becomes text with all its digits. Dates and times become ISO 8601.
"""

from __future__ import annotations

import json
import re
from collections import Counter
from collections.abc import Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from datetime import date, datetime, time, timedelta
from decimal import ROUND_HALF_UP, Decimal
from typing import Any
from uuid import UUID

from aip.base.formats.json_schema import resolved, violations, with_definitions
from aip.documents.document import Display
from aip.documents.table import Fault, Stored

EXACT_DIGITS_MAX = 15  # Spreadsheets and floats keep this many digits of a number.
NUMBER_CHARS_MAX = 64
# Arithmetic with floats leaves noise, as in 100.1 - 100 = 0.09999999999999432: many digits, of which the last change little.
NOISE_MAX, NOISE_DIGITS_MIN = Decimal("1e-8"), 13
GENERAL_PLACES = 4  # The decimals at which noise is looked for in a cell without a number format.
NUMBERS, DATES = ("integer", "number", "decimal"), ("date", "date-time")

_TRUTH = {
    **dict.fromkeys(("true", "yes", "y", "1", "on", "wahr", "ja", "vrai", "oui", "verdadero", "sí"), True),
    **dict.fromkeys(("false", "no", "n", "0", "off", "falsch", "nein", "faux", "non", "falso"), False),
}
_CURRENCY = re.compile(
    r"(?<![A-Z])(?:(?:US|R|[CA])?\$|[€£¥₹₩₽]|EUR|USD|GBP|CHF|JPY|CAD|AUD|INR|SEK|NOK|DKK|PLN)(?![A-Z])"
)
# The patterns of a number by its decimal mark. Groups have three digits, or two in India.
_WRITTEN = {
    mark: re.compile(
        rf"(?P<whole>\d*|[1-9]\d{{0,2}}(?P<gap>[{other} '’])\d{{3}}(?:(?P=gap)\d{{3}})*"
        rf"|[1-9]\d?(?:[{other}]\d\d)+[{other}]\d{{3}})"
        rf"(?:[{mark}](?P<fraction>\d+))?(?P<power>[eE][-+]?\d\d?)?",
        re.ASCII,
    )
    for mark, other in (".,", ",.")
}
_SHORTENED = re.compile(
    r"-?\d(?:[.,]\d+)?E\+(?:1[1-9]|[2-9]\d)"
)  # This is how Excel saves a long number to CSV.
_DAY = re.compile(r"(\d{1,4})([-./])\s?(\d\d?)\2\s?(\d{1,4})(?:(?:T|,? +)(.+))?", re.ASCII)
_NAMED_DAYS = ("%d %B %Y", "%d %b %Y", "%B %d %Y", "%b %d %Y")
_CLOCKS = ("%H:%M", "%H:%M:%S", "%I:%M %p", "%I:%M:%S %p")
_LOST_DIGITS = "may have lost digits in a spreadsheet: format the column as text, and enter its values again"


class Mistake(ValueError):
    """A cell does not fit its column. The message continues a sentence that begins with the cell."""


@dataclass(slots=True)
class Column:
    """Converts the cells of one column. `kind` is a JSON type, a format of text, "decimal", or "" for any value."""

    schema: Any
    kind: str
    bounds: Any  # The schema of the number or text. That of a `Decimal` as a whole would accept any text.
    decimal: str = ""
    date_order: str = ""
    unit: str = ""

    @classmethod
    def of(cls, schema: Any) -> Column:
        """Return the column for a schema that has its own `$defs`."""
        branches, kinds = [resolved(schema, schema)], dict[str, Any]()
        for branch in branches:
            if isinstance(branch, Mapping) and (several := branch.get("anyOf") or branch.get("oneOf")):
                branches += [resolved(item, schema) for item in several]
            elif (kind := branch.get("type", "") if isinstance(branch, Mapping) else "") != "null":
                name = branch.get("format") if kind == "string" else ""
                kinds.setdefault(name if name in (*DATES, "time", "uuid") else str(kind), []).append(branch)
        if kinds.keys() == {"number", "string"}:
            return cls(
                schema, "decimal", {"anyOf": kinds["number"]} if kinds["number"][1:] else kinds["number"][0]
            )
        kind = (
            "number"
            if kinds.keys() == {"number", "integer"}
            else ""
            if len(kinds) != 1
            else next(iter(kinds))
        )
        (first, *others) = kinds.get(kind, [schema, schema])
        return cls(schema, kind, schema if others or len(kinds) > 1 else with_definitions(first, schema))

    def evidence(self, cells: Iterable[Any], is_python: bool) -> set[str]:
        """Return the decimal marks or orders of dates that some cell allows alone, and note the column's usual unit.

        With `is_python`, the cells were given as values, where 1.234 has a decimal point.
        """
        shown, units = set(), Counter[str]()
        for cell in (
            {cell: None for cell in cells if isinstance(cell, str)} if self.kind in NUMBERS + DATES else ()
        ):
            if self.kind in DATES:
                readings: Mapping[str, object] = _days(cell)
            else:
                readings, unit = _numbers(cell)
                units.update([unit] if unit else ())
            if is_python and "." in readings and "," not in cell and "." in cell:
                shown.add(".")
            elif len(readings) == 1 and not isinstance(cell, Stored):
                shown.update(readings)
        self.unit = max(units, key=units.__getitem__, default="")
        return shown

    def value(self, cell: Any, decimal: str = "", date_order: str = "") -> Any:
        """Return a filled cell's value, or raise `Mistake`. `decimal` and `date_order` are the plan's, and bind every cell."""
        if isinstance(cell, Fault):
            raise Mistake(cell.reason)
        cell = original if isinstance(original := getattr(cell, "original", None), Decimal) else cell
        value: Any
        if (
            self.kind in NUMBERS
            and isinstance(cell, str | int | float | Decimal)
            and not isinstance(cell, bool)
        ):
            number = self._number(cell, decimal)
            value = int(number) if number == int(number) and self.kind != "number" else float(number)
            self._check(value)
            if self.kind == "decimal":
                return f"{number:f}"
            if abs(value) >= 2**63 or (abs(value) >= 2**53 and Decimal(value) != number):
                raise Mistake("has too many digits for a number: declare it as a text or a Decimal")
            return value
        value = self._of_text(cell, date_order) if isinstance(cell, str) else self._of_object(cell)
        self._check(value)
        return value

    def _check(self, value: Any) -> None:
        for path, message in violations(value, self.bounds):
            raise Mistake(f"at {'.'.join(map(str, path))} {message}" if path else message)

    def _number(self, cell: str | float | Decimal, declared: str) -> Decimal:
        if not isinstance(cell, str):
            if not (number := Decimal(str(cell))).is_finite() or abs(number.adjusted()) > NUMBER_CHARS_MAX:
                raise Mistake("is not a usable number")
            if (
                self.kind == "decimal"
                and isinstance(cell, float)
                and float(f"{cell:.{EXACT_DIGITS_MAX}g}") != cell
            ):
                raise Mistake("is a float that may have been rounded: give the amount as a text or a Decimal")
            return number
        readings, unit = _numbers(cell)
        if _has_lost_digits(cell):
            raise Mistake(_LOST_DIGITS)
        if unit not in ("", self.unit):
            raise Mistake(
                f"is in {unit}, but other cells are in {self.unit}: give the unit a column of its own"
            )
        if declared and readings and not isinstance(cell, Stored):
            if declared not in readings:
                raise Mistake(f"is not a number with the input's decimal mark {declared!r}")
            return readings[declared]
        if not readings:
            raise Mistake("is a percentage: write it as a plain number" if "%" in cell else "is not a number")
        if isinstance(cell, Stored):
            return self._as_shown(readings["."], cell.display)
        if len(set(readings.values())) > 1 and not self.decimal:
            raise Mistake(
                f'may be {readings["."]:f} or {readings[","]:f}: give the input `decimal: "."` or `decimal: ","`'
            )
        return readings.get(self.decimal, next(iter(readings.values())))

    def _as_shown(self, number: Decimal, display: Display) -> Decimal:
        """Return a sheet's number. A `Decimal` must be the one that is shown, while a float may have more digits."""
        if display.differs_in:
            raise Mistake(
                f"is shown with another {display.differs_in}: enter the amount that is meant, with a format such as 0.00"
            )
        places = GENERAL_PLACES if display.places is None else display.places
        _, figures, exponent = number.normalize().as_tuple()
        if self.kind != "decimal" or -int(exponent) <= places:
            return number
        shown = number.quantize(Decimal(10) ** -places, ROUND_HALF_UP)
        if len(figures) >= NOISE_DIGITS_MIN and abs(shown - number) < NOISE_MAX:
            return (shown.normalize() or number) if display.places is None else shown
        if display.places is not None:
            raise Mistake(f"is shown rounded, as {shown:f}: round it with ROUND(), or show all its decimals")
        return number

    def _of_text(self, text: str, date_order: str) -> Any:
        if self.kind in DATES:
            return self._moment(text, date_order)
        try:
            match self.kind:
                case "boolean":
                    return _TRUTH[text.casefold()]
                case "array" | "object":
                    return json.loads(text)
                case "time":
                    return _clock(text).isoformat()
                case "uuid":
                    return str(UUID(text))
        except KeyError, ValueError, RecursionError:
            kinds = {"boolean": "true or false", "time": "a time of day", "uuid": "a UUID"}
            raise Mistake(f"is not {kinds.get(self.kind, 'JSON')}") from None
        if _has_lost_digits(text):
            raise Mistake(_LOST_DIGITS)
        return str.__str__(text)

    def _of_object(self, cell: Any) -> Any:
        if isinstance(cell, date | time):
            return self._of_text(cell.isoformat(), "")
        if self.kind == "string" and type(cell) is int:
            return str(cell)
        if self.kind == "boolean" and type(cell) is int and cell in (0, 1):
            return bool(cell)
        return _plain(cell)

    def _moment(self, text: str, declared: str) -> str:
        readings = _days(text)
        if declared and readings:
            if declared not in readings:
                raise Mistake(f"is not a date in the input's order {declared}")
            readings = {declared: readings[declared]}
        if not readings:
            raise Mistake("is not a date: write it like 2027-04-03, with all four digits of the year")
        if len(set(readings.values())) > 1 and not self.date_order and not re.match(r"\d+\.", text):
            raise Mistake(
                f"may be {readings['dmy']:%-d %B} or {readings['mdy']:%-d %B}: "
                "give the input `date_order: dmy` or `date_order: mdy`"
            )
        moment = readings.get(self.date_order, next(iter(readings.values())))
        if self.kind == "date" and moment.time() != time():
            raise Mistake("has a time of day, but only a date is wanted")
        return (moment.date() if self.kind == "date" else moment).isoformat()


def _plain(value: Any) -> Any:
    """Return a value of JSON or Parquet as plain data."""
    if isinstance(value, Mapping):
        return {key: _plain(part) for key, part in value.items()}
    if isinstance(value, list | tuple):
        return list(map(_plain, value))
    if isinstance(value, Decimal):
        return float(value) if Decimal(repr(float(value))) == value else str(value)
    if isinstance(value, int) and abs(value) >= 2**63:
        raise Mistake("has too many digits for a number: write it as a text")
    return value.total_seconds() if isinstance(value, timedelta) else value


def _has_lost_digits(text: str) -> bool:
    if isinstance(text, Stored):
        return len(text.lstrip("-").partition(" ")[0].partition(".")[0].lstrip("0")) > EXACT_DIGITS_MAX
    return "E+" in text and bool(_SHORTENED.fullmatch(text))


def _numbers(text: str) -> tuple[dict[str, Decimal], str]:
    """Return the value of a text under each decimal mark that can read it, and its unit."""
    if isinstance(text, Stored):
        digits, _, unit = text.partition(" ")
        with suppress(ArithmeticError):  # A date or a code such as 123 456 is stored as a number too.
            if not any(map(str.isdigit, unit)):
                return {".": Decimal(digits.removesuffix("%")).scaleb(-2 * digits.endswith("%"))}, unit
        return {}, ""
    units = _CURRENCY.findall(text)
    bare = " ".join(_CURRENCY.sub("", text).replace("−", "-").split())
    signed = re.fullmatch(r"[-+] ?(.+)|(.+?) ?-|\( ?(.+?) ?\)", bare)
    sign = "-" if signed and bare[0] != "+" else ""
    bare = next(filter(None, signed.groups())) if signed else bare
    readings = {}
    for mark, pattern in _WRITTEN.items() if len(text) <= NUMBER_CHARS_MAX and not units[1:] else ():
        if (match := pattern.fullmatch(bare)) and (match["whole"] or match["fraction"]):
            whole = "".join(filter(str.isdigit, match["whole"]))
            readings[mark] = Decimal(f"{sign}{whole or 0}.{match['fraction'] or ''}{match['power'] or ''}")
    return readings, "".join(units)


def _clock(text: str) -> time:
    for form in _CLOCKS:
        with suppress(ValueError):
            return time.strptime(text, form)
    if ":" not in text:
        raise ValueError(text)
    return time.fromisoformat(text.replace(" UTC", "Z").replace(" ", ""))


def _days(text: str) -> dict[str, datetime]:
    """Return the moment that a text names under each order of day and month that can read it."""
    readings = {}
    if match := _DAY.fullmatch(" ".join(text.split())):
        first, _, second, last, clock = match.groups()
        orders = {"dmy": (last, second, first), "mdy": (last, first, second)}
        for order, (year, month, day) in orders.items():
            year, month, day = (first, second, last) if len(first) == 4 else (year, month, day)
            with suppress(ValueError):
                if len(year) == 4:
                    at = _clock(clock) if clock else time()
                    readings[order] = datetime.combine(date(int(year), int(month), int(day)), at)
        return readings
    for form in _NAMED_DAYS:
        with suppress(ValueError):
            day_named = date.strptime(" ".join(re.split(r"[-\s,./]+", text)), form)
            return dict.fromkeys(("dmy", "mdy"), datetime.combine(day_named, time()))
    return readings
