"""Finds the numbers in a sheet that conditional formatting or a table style shows in red.

A rule that compares a cell with constants is evaluated. Any other rule is reported with its range, if its font is red and the
range has unsigned numbers. A negative number needs no warning, since the text shows its sign.
"""

from __future__ import annotations

import re
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Callable, Iterable, Sequence
from functools import cache
from typing import NamedTuple

from aip.documents.formats.cell_values import COMPARE
from aip.documents.formats.grid import Grid
from aip.documents.formats.markup import PLACES_MAX, Omissions, is_red

# The maximum number of cell checks per sheet. Later rules are reported but not evaluated.
CHECKS_MAX = 2_000_000
CONDITIONAL, TABLE_STYLE = "Conditional formatting", "The style of a table"
MAY_BE_RED = "Sheet {}: {} may show numbers of {} in red, which may mean a loss. The text does not show that."
# Keep this order: `.xls` files refer to these operators by position ([MS-XLS] 2.4.42).
OPERATORS = {
    "between": "between",
    "notBetween": "not-between",
    "equal": "=",
    "notEqual": "<>",
    "greaterThan": ">",
    "lessThan": "<",
    "greaterThanOrEqual": ">=",
    "lessThanOrEqual": "<=",
}

_NUMBER = re.compile(r"(\d+(?:\.\d+)?)(%?)(?: \D.*)?")
_COMPARISON = re.compile(r"\s*(<=|>=|<>|!=|<|>|=)(.+)|((?:not-)?between)\((.+)[,;](.+)\)")

Area = tuple[int, int, int, int]  # A cell range: top row, left column, bottom row, right column.
Test = Callable[[float], bool]


class Rule(NamedTuple):
    """A font colour for the cells in `areas` that pass `test`. If `test` is None, the rule cannot be evaluated."""

    areas: list[Area]
    colour: str
    test: Test | None = None
    source: str = CONDITIONAL


@cache
def column_of(letters: str) -> int:
    return sum((ord(letter) - 64) * int(26**at) for at, letter in enumerate(reversed(letters.upper()))) - 1


def areas_of(references: str) -> list[Area]:
    """Parse a list of cell ranges such as `B2:B9 D:D F4`."""
    areas = []
    for reference in references.replace("$", "").split():
        ends = [re.fullmatch(r"([A-Za-z]{0,3})(\d{0,9})", end) for end in reference.split(":")]
        if (first := ends[0]) and (last := ends[-1]):
            start = int(first[2] or 1) - 1, column_of(first[1] or "A")
            areas.append((*start, int(last[2] or 1 << 20) - 1, column_of(last[1] or "XFD")))
    return areas


def cell_name(row: int, column: int) -> str:
    letters = ""
    while column >= 0:
        letters, column = chr(65 + column % 26) + letters, column // 26 - 1
    return f"{letters}{row + 1}"


def comparison(operator: str, operands: Sequence[str]) -> Test | None:
    """Return a predicate that compares a value with the operands, or None if an operand is not a constant."""
    if operator == "=" and operands and operands[0].startswith('"'):
        return lambda _: False  # A number never equals a string.
    try:
        bounds = [float(text.removesuffix("%")) / (100 if text.endswith("%") else 1) for text in operands]
    except ValueError:
        return None
    if operator.endswith("between") and len(bounds) == 2:
        return lambda value: (min(bounds) <= value <= max(bounds)) == (operator == "between")
    return (lambda value: COMPARE[operator](value, bounds[0])) if operator in COMPARE and bounds else None


def condition(text: str) -> Test | None:
    """Parse a condition such as `>=5` or `between(1,9)` into a predicate; None if it cannot be evaluated."""
    if not (match := _COMPARISON.fullmatch(text)):
        return None
    operator, *operands = filter(None, match.groups())
    return comparison(operator.replace("!=", "<>"), operands)


def apply_rules(rules: Sequence[Rule], grid: Grid, sheet: str, omissions: Omissions) -> None:
    """Update `grid.reds` from the rules. The first rule that matches a cell sets its colour."""
    if not grid.reds and not any(is_red(rule.colour) for rule in rules):
        return
    columns = _numbers(grid) if rules else {}
    unknown: defaultdict[str, dict[Area, None]] = defaultdict(dict)
    decided, checks = set[tuple[int, int]](), 0
    for rule in rules:
        for area in rule.areas:
            top, left, bottom, right = area
            for column in (col for col in columns if left <= col <= right):
                numbers = columns[column]
                places = range(bisect_left(numbers, (top,)), bisect_left(numbers, (bottom + 1,)))
                if rule.test is None or (checks := checks + len(places)) > CHECKS_MAX:
                    if places and is_red(rule.colour):
                        unknown[rule.source][area] = None
                    continue
                for row, value in (numbers[at] for at in places):
                    if (row, column) not in decided and rule.test(value):
                        decided.add((row, column))
                        (grid.reds.add if is_red(rule.colour) else grid.reds.discard)((row, column))
    for source, areas in unknown.items():
        omissions.say(MAY_BE_RED.format(sheet, source, _in_words(areas)))


def _numbers(grid: Grid) -> dict[int, list[tuple[int, float]]]:
    """Return the (row, value) pairs of the positive numbers in each column."""
    columns = defaultdict(list)
    for row in sorted(grid.rows):
        for column, text in grid.rows[row].items():
            if (match := _NUMBER.fullmatch(text)) and (value := float(match[1] + "e-2" * len(match[2]))):
                columns[column].append((row, value))
    return columns


def _in_words(areas: Iterable[Area]) -> str:
    """Format cell ranges in A1 notation. More than `PLACES_MAX` ranges are replaced by their bounding range."""
    if len(listed := list(areas)) > PLACES_MAX:
        tops, lefts, bottoms, rights = zip(*listed, strict=True)
        listed = [(min(tops), min(lefts), max(bottoms), max(rights))]
    return ", ".join(":".join(dict.fromkeys((cell_name(*area[:2]), cell_name(*area[2:])))) for area in listed)
