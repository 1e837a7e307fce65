"""The numbers of a sheet that conditional formatting or the style of a table shows in red.

A rule that compares a cell with constants is evaluated. Any other rule is named with its range, if its font is red and the range
has numbers without a sign. A negative number needs no note, since the text has its sign.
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

CHECKS_MAX = 2_000_000  # Of cells against the rules of one sheet. Later rules are named and not evaluated.
CONDITIONAL, TABLE_STYLE = "Conditional formatting", "The style of a table"
MAY_BE_RED = "Sheet {}: {} may show numbers of {} in red, which may mean a loss. The text does not show that."
# In the order of their numbers in [MS-XLS] 2.4.42.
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

Area = tuple[int, int, int, int]  # The first row and column, and the last ones.
Test = Callable[[float], bool]


class Rule(NamedTuple):
    """A font's colour for the cells of `areas` that pass the `test`. A rule without one cannot be evaluated."""

    areas: list[Area]
    colour: str
    test: Test | None = None
    source: str = CONDITIONAL


@cache
def column_of(letters: str) -> int:
    return sum((ord(letter) - 64) * int(26**at) for at, letter in enumerate(reversed(letters.upper()))) - 1


def areas_of(references: str) -> list[Area]:
    """The areas of a list such as `B2:B9 D:D F4`."""
    areas = []
    for one in references.replace("$", "").split():
        ends = [re.fullmatch(r"([A-Za-z]{0,3})(\d{0,9})", end) for end in one.split(":")]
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
    """None unless the operands are constants."""
    if operator == "=" and operands and operands[0].startswith('"'):
        return lambda _: False  # No number equals a text.
    try:
        bounds = [float(one.removesuffix("%")) / (100 if one.endswith("%") else 1) for one in operands]
    except ValueError:
        return None
    if operator.endswith("between") and len(bounds) == 2:
        return lambda value: (min(bounds) <= value <= max(bounds)) == (operator == "between")
    return (lambda value: COMPARE[operator](value, bounds[0])) if operator in COMPARE and bounds else None


def condition(text: str) -> Test | None:
    """The test of a text such as `>=5` or `between(1,9)`."""
    if not (found := _COMPARISON.fullmatch(text)):
        return None
    operator, *operands = filter(None, found.groups())
    return comparison(operator.replace("!=", "<>"), operands)


def apply_rules(rules: Sequence[Rule], grid: Grid, sheet: str, omissions: Omissions) -> None:
    """Update `grid.reds`. The first rule that a cell passes gives it its colour."""
    if not grid.reds and not any(is_red(rule.colour) for rule in rules):
        return
    columns = _numbers(grid) if rules else {}
    unknown: defaultdict[str, dict[Area, None]] = defaultdict(dict)
    decided, checks = set[tuple[int, int]](), 0
    for rule in rules:
        for area in rule.areas:
            top, left, bottom, right = area
            for column in (one for one in columns if left <= one <= right):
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
    """The rows and values of the positive numbers, by column."""
    columns = defaultdict(list)
    for row in sorted(grid.rows):
        for column, text in grid.rows[row].items():
            if (found := _NUMBER.fullmatch(text)) and (value := float(found[1] + "e-2" * len(found[2]))):
                columns[column].append((row, value))
    return columns


def _in_words(areas: Iterable[Area]) -> str:
    """Many areas are named by the one that encloses them."""
    if len(listed := list(areas)) > PLACES_MAX:
        tops, lefts, bottoms, rights = zip(*listed, strict=True)
        listed = [(min(tops), min(lefts), max(bottoms), max(rights))]
    return ", ".join(":".join(dict.fromkeys((cell_name(*one[:2]), cell_name(*one[2:])))) for one in listed)
