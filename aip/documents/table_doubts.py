"""Finds the rows of a table whose cells all fit their types, but which would pay a wrong amount. Pure.

Each function yields a row's number, the position of a column, and a message. A word such as "total" may be part of a name, so it
counts alone only where it is the row's whole label. Elsewhere, the row's amount must be a sum as well.
"""

from __future__ import annotations

import math
import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from itertools import accumulate

from aip.documents.table import NUMBER, Row, Stored

LABEL_CHARS_MAX = 80
SUM_TOLERANCE = 1e-3  # A total may differ from the sum of rounded amounts by this fraction.

_WORDS = (
    r"(?:grand |sub[- ]?|sous-)?tota(?:ls?|le|al|ux)|sum|somme|suma|(?:zwischen|end)?summe"
    r"|gesamt(?:summe|betrag|ergebnis)?|合計|合计|小計|小计|総計|总计|итого"
)
_LABEL = re.compile(rf"(?i)\W*(?:{_WORDS})(?: (?:due|amount|usd|eur|gbp|chf|\([^()]*\)))*\W*")
_MENTION = re.compile(rf"(?i)\b(?:{_WORDS}|ergebnis)\b")
_OF_GROUP = re.compile(r"(?i).+ (?:total|ergebnis)")  # Excel gives its subtotals such labels.

Doubt = tuple[int, int, str]


def totals(rows: Sequence[Row], amounts: Iterable[Sequence[float]], real: Collection[str]) -> Iterator[Doubt]:
    """Yield the rows of totals. `amounts` has the values of each column of numbers, and `real` the labels of real rows."""
    found, mentions = dict[int, tuple[int, str]](), defaultdict[tuple[int, str], list[int]](list)
    for at, (_, cells) in enumerate(rows):
        filled = [(place, cell) for place, cell in enumerate(cells) if cell is not None]
        if real and any(str(cell) in real for _, cell in filled):
            continue
        for place, cell in filled:
            if isinstance(cell, Stored):
                if cell.display.is_sum:
                    found[at] = filled[0][0], str(filled[0][1])
            elif isinstance(cell, str) and len(cell) <= LABEL_CHARS_MAX and _MENTION.search(cell):
                mentions[place, cell].append(at)
                if (
                    place == filled[0][0]
                    and _LABEL.fullmatch(cell)
                    and re.search(r"\d", str(cells[place + 1 :]))
                ):
                    found[at] = place, cell
    marked = sorted({at for ats in mentions.values() for at in ats})
    before = dict(zip(marked, [-1, *marked], strict=False))
    after = dict(zip(marked, [*marked[1:], len(rows)], strict=False))
    for values in amounts if marked else ():
        sums = [0.0, *accumulate(values)]
        starts = {round(total, 2): at for at, total in reversed([*enumerate(sums)])}
        for (place, label), ats in mentions.items():
            # A customer's amount may equal a sum by chance, but hardly in each of its rows.
            for at in ats:
                above = (sums[at] - sums[start] for start in (0, before[at] + 1))
                below = (sums[end] - sums[at + 1] for end in (after[at], len(rows)))
                is_sum = any(
                    math.isclose(values[at], total, rel_tol=SUM_TOLERANCE) for total in (*above, *below)
                )
                is_of_group = (
                    _OF_GROUP.fullmatch(label) and starts.get(round(sums[at] - values[at], 2), at) < at
                )
                if not (values[at] and (is_sum or is_of_group)):
                    break
            else:
                found |= dict.fromkeys(ats, (place, label))
    for at, (place, label) in sorted(found.items()):
        quoted = repr(label[:LABEL_CHARS_MAX])
        cure = f"delete it, or give the input `real_rows: [{quoted}]` if it is a real one"
        yield rows[at][0], place, f"{quoted} marks a row of totals, which would count as one more: {cure}"


def split_amounts(rows: Sequence[Row], kinds: Mapping[int, str]) -> Iterator[Doubt]:
    """Yield the amounts of a CSV file that an unquoted comma has split. `kinds` has the `Column.kind` at each position."""
    for place, kind in kinds.items():
        if kind not in ("decimal", "number") or (beside := kinds.get(place + 1, "")) not in ("", "string"):
            continue
        pairs = [(row, *cells[place : place + 2]) for row, cells in rows if cells[place + 1 :]]
        numbers = {row: f"{left},{right}" for row, left, right in pairs if NUMBER.fullmatch(str(right))}
        # A column that has other numbers is one of numbers.
        if (beside or len(numbers) < len(rows)) and all(
            re.fullmatch(r"\D{0,4}[1-9]\d{0,2},\d{3}\.\d\d?", text) for text in numbers.values()
        ):
            for row, text in numbers.items():
                cure = (
                    "put the amount in double quotes, or write it with its decimals if it ends at the comma"
                )
                yield row, place, f"{text} may be one amount that its comma has split: {cure}"
