"""Builds a table from the lines of a PDF. No I/O.

Cells that overlap horizontally form a column. A cell between two vertical ruling lines counts as filling the space between
them. So tables with and without ruling lines share one algorithm. Two values never share a cell unless they are lines of one
wrapped text.

One header can span several columns, but its text is often narrower than those columns. The span is inferred from nearby ruling
lines, or from repeated column names below the header. A table gets a warning in `Table.doubts` if a span remains unclear or the
cells do not line up.

pdfplumber 0.11 needs a setting that suits the table. With the best of four for each page, it put every amount of the tests'
generated statements into its row and column on 29 of 100 pages.
"""

from __future__ import annotations

import re
from bisect import bisect
from collections.abc import Sequence
from dataclasses import dataclass, replace
from itertools import pairwise

from aip.documents.formats.pdf_lines import Cell, Line, Rules, is_amount

HEADER_LINES_MAX = 8
NAME_CHARS_MAX = 40  # The maximum number of characters of a column name quoted in a warning.
WRAPPED_PITCH_MAX = 1.5  # The maximum line spacing within a column header that wraps, in font sizes.
ASTRIDE_SHARE_MAX = 0.2  # A table is irregular if a larger share of its cells spans several columns.
UNCLEAR_REACH = 'It is a guess which columns of a table the header "{}" stands above.'
IRREGULAR = "A table or form is irregular, so a value may be in the wrong row or column."
_YEAR = re.compile(r"(?:19|20)\d\d[⁰¹²³⁴-⁹⁽⁾*]*")
_DECIMAL = re.compile(r"\W*\d+[.,]\d+(?![\d.])")
_DATE = re.compile(r"\d{1,4}[-./]\d{1,2}[-./]\d{1,4}")
_GOES_ON = re.compile(r"(?:[-&,/]|\b(?:and|of|per)|\([^)]*)$")
# Matches one number with spaces as thousands separators.
_GROUPED = re.compile(r"\W*\d{1,3}(?: \d{3})+(?:[.,]\d+)?\D{0,5}")

Span = tuple[float, float]
Row = list[str]


@dataclass(frozen=True, slots=True)
class Table:
    columns: list[Span]
    header: Row
    rows: list[Row]
    doubts: tuple[str, ...] = ()


def pipe_table(rows: Sequence[Row]) -> str:
    lines = ["| " + " | ".join(cell.replace("|", "\\|") for cell in row) + " |" for row in rows]
    return "\n".join([lines[0], "|" + " --- |" * len(rows[0]), *lines[1:]])


def is_value(text: str) -> bool:
    """Return whether text is an amount other than a year, since years are usually column headers."""
    return is_amount(text) and not _YEAR.fullmatch(text)


def table_of(lines: list[Line], rules: Rules, before: Table | None) -> Table | None:
    """Build a table, or return None if the cells do not line up. Headerless lines that fit `before` continue that table."""
    if before and any(before.header) and (continued := _continued(lines, rules, before)):
        return continued
    full = sum(len(line.cells) > 1 for line in lines)
    if full < 2 and not (full and any(map(_has_values, lines[1:]))):
        return None
    columns = _columns(lines)
    for line in lines:
        line.cells = [part for cell in line.cells for part in _parted(cell, line, columns)]
    rows = [_row(line, columns) for line in lines]
    filled = [sum(bool(row[at]) for row in rows) for at in range(len(columns))]
    if len(columns) < 2 or (sum(count > 1 for count in filled) < 2 and not _has_values(lines[-1])):
        return None
    count = _header_lines(lines, rows, rules, columns)
    if count > 1:  # Drop columns that exist only because a spanning header sits between two real ones.
        named = [row for row in rows[: count - 1] if 2 * sum(map(bool, row)) > len(columns)] + rows[
            count - 1 :
        ]
        columns = [span for at, span in enumerate(columns) if any(row[at] for row in named)]
        rows = [_row(line, columns) for line in lines]
    heads = [_row(line, columns, repeats=place < count - 1) for place, line in enumerate(lines[:count])]
    doubts = [
        UNCLEAR_REACH.format(name[:NAME_CHARS_MAX])
        for place in reversed(range(count - 1))
        for name in _widen(lines[place], lines[place + 1], heads[place:], rules, columns)
    ]
    doubts = doubts[:1] + [IRREGULAR] * _is_irregular(lines[count:], columns)
    header = _merged(heads) if heads else [""] * len(columns)
    table = _paired(Table(columns, header, _rows(lines[count:], rows[count:], rules, columns)), lines)
    return replace(table, doubts=tuple(doubts))


def _widen(line: Line, after: Line, heads: list[Row], rules: Rules, columns: list[Span]) -> list[str]:
    """Copy each header text of `line` into all columns that it spans, and return the texts whose span is unclear.

    `heads` holds the header rows from `line` downwards, and its first row is changed in place. `after` is the next line.
    """
    row, below = heads[0], _merged(heads[1:])
    first = 1 if len(columns) > 2 else 0  # Headers that span columns never cover the row labels.
    reaches = {
        cell: [at for at, text in enumerate(_row(replace(line, cells=[cell]), columns, repeats=True)) if text]
        for cell, span in zip(line.cells, _spans(line), strict=True)
        if span == (cell.x0, cell.x1)  # A cell between two ruling lines already has its full width.
    }
    taken = [at for reach in reaches.values() for at in reach]
    underlines = rules.between(line.y, after.y - after.size / 2)
    repeated, unclear = _repeated(below), []
    names = [{row[at] for at in group} - {""} for group in repeated]
    if any(len(group) != 1 for group in names) or len(set[str]().union(*names)) < len(names):
        # Repeated column names may just be units, such as "EUR". So a real group of columns must have exactly one header above
        # it, and each group's header must be different.
        repeated = []
    for cell, reach in reaches.items():
        under = [
            [at for at, (left, right) in enumerate(columns) if x0 < (left + right) / 2 < x1]
            for x0, x1 in underlines
            if x0 < cell.x0 + 1 and cell.x1 - 1 < x1 and x1 - x0 > cell.x1 - cell.x0 + line.size
            if abs(x0 + x1 - cell.x0 - cell.x1) < (x1 - x0) / 4
            # Use an underline only if the header text is centred on it or starts at its left end.
            or cell.x0 - x0 < line.size
        ]
        middle, is_plain = (cell.x0 + cell.x1) / 2, len(heads) == 2 and len(line.cells) == len(repeated)
        alike = [
            group for group in repeated if is_plain or columns[group[0]][1] < middle < columns[group[-1]][0]
        ]
        groups = (
            group
            for group in [*under, *alike]
            if group and group[0] >= first and {at for at in reach if at >= first} <= {*group}
            if {*reach} & {*group} and all(at in reach or not row[at] for at in group)
        )
        if group := next(groups, None):
            for at in [at for at in reach if row[at] == cell.text]:
                row[at] = ""
            for at in group:
                row[at] = row[at] or cell.text
        elif reach[-1] >= first:
            unclear.append(cell)
    free = {at for at in range(first, len(row)) if below[at] and not row[at]}
    texts = [cell.text for cell in line.cells]
    is_tier = _is_tier(line, after, [at for at in range(first, len(row)) if row[at]], range(first, len(row)))
    ruled_off = [cell for cell in unclear if any(x0 < cell.x1 and cell.x0 < x1 for x0, x1 in underlines)]
    return [
        cell.text
        for cell in unclear
        if (reaches[cell][1:] or texts.count(cell.text) == 1)
        and (
            _may_reach_further(cell, after, reaches[cell], free, below, is_tier or cell in ruled_off)
            or any(taken.count(at) > 1 for at in reaches[cell] if reaches[cell][1:])
        )
    ]


def _repeated(names: Row) -> list[list[int]]:
    """Return the groups of adjacent columns whose names repeat, such as 2025 and 2026 under each region."""
    for size in range(2, len(names) // 2 + 1):
        for start in range(len(names) - 2 * size + 1):
            group = names[start : start + size]
            if all(group) and len(set(group)) == size and group == names[start + size : start + 2 * size]:
                starts = range(start, len(names), size)
                return [[*range(at, at + size)] for at in starts if names[at : at + size] == group]
    return []


def _is_tier(line: Line, after: Line, named: list[int], columns: range) -> bool:
    """Return whether the header `line` labels groups of columns, as opposed to wrapping into the next line, `after`.

    One of three signs is enough: the two lines have different fonts, a wide gap separates them, or the texts of `line` are
    evenly spaced. `named` holds the indexes of the columns in which `line` has a text.
    """
    fonts = [
        {(word.is_bold, round(word.size)) for cell in row.cells for word in cell.words}
        for row in (line, after)
    ]
    size = len(columns) // len(named) if named[1:] else 0
    is_even = size > 1 and size * len(named) == len(columns) and named == [*columns[::size]]
    return is_even or fonts[0].isdisjoint(fonts[1]) or after.y - line.y > WRAPPED_PITCH_MAX * after.size


def _may_reach_further(
    cell: Cell, after: Line, reach: list[int], free: set[int], below: Row, is_apart: bool
) -> bool:
    """Return whether the header `cell` may also span a neighbouring column.

    False means that `cell` is the first line of a wrapped header, which continues in the line `after`. `free` holds the columns
    that have no text in the line of `cell`, but have a header further down.
    """
    beside = [at for at in (reach[0] - 1, reach[-1] + 1) if at in free]
    name_below = below[reach[0]]
    if not beside or not name_below or _GOES_ON.search(cell.text):
        return False
    if (
        reach[1:]
        or below.count(name_below) > 1
        or all(re.search(r"\d", below[at]) for at in (reach[0], beside[-1]))
    ):
        return True
    if not name_below[0].isupper():
        return False
    is_flush = any(abs(lower.x0 - cell.x0) < 2 or abs(lower.x1 - cell.x1) < 2 for lower in after.cells)
    is_centred = any(abs(lower.x0 + lower.x1 - cell.x0 - cell.x1) < 4 for lower in after.cells)
    return is_apart or bool(_YEAR.search(cell.text)) or not (is_flush or (is_centred and len(beside) < 2))


def _is_irregular(lines: list[Line], columns: list[Span]) -> bool:
    """Return whether two values share a column, a value spans two columns, or too many cells span several."""
    cells = astride = 0
    for line in (row for row in lines if len(row.cells) > 1):
        hits = [_overlapped((cell.x0, cell.x1), columns) for cell in line.cells]
        of_values = [
            hit for cell, hit in zip(line.cells, hits, strict=True) if is_value(cell.text) and cell.text[1:]
        ]
        places = [at for hit in of_values for at in hit]
        if len(places) > len(of_values) or len(set(places)) < len(places):
            return True
        cells, astride = cells + len(hits), astride + sum(len(hit) > 1 for hit in hits)
    return astride > max(2, ASTRIDE_SHARE_MAX * cells)


def _has_values(line: Line) -> bool:
    return any(is_value(cell.text) for cell in line.cells)


def _continued(lines: list[Line], rules: Rules, before: Table) -> Table | None:
    columns = before.columns
    full = [line for line in lines if len(line.cells) > 1]
    if not full or not _has_values(full[0]) or 2 * max(len(line.cells) for line in full) <= len(columns):
        return None
    if not fits(full, columns):
        return None
    rows = [_row(line, columns) for line in lines]
    last = before.rows[-3:]
    if any(row[at] and not is_amount(row[at]) for at in amount_columns(rows) for row in last):
        return None
    doubts = tuple(doubt for doubt in before.doubts if doubt != IRREGULAR)
    return Table(columns, before.header, _rows(lines, rows, rules, columns), doubts)


def fits(lines: list[Line], columns: list[Span]) -> bool:
    """Return whether each cell of the lines falls into exactly one column, with no two cells in the same column."""
    for line in (row for row in lines if len(row.cells) > 1):
        hits = [_overlapped(span, columns) for span in _spans(line)]
        if any(len(hit) != 1 for hit in hits) or len({hit[0] for hit in hits}) < len(hits):
            return False
    return True


def _spans(line: Line) -> list[Span]:
    """Return each cell's horizontal extent. A cell that is alone between two ruling lines extends to both."""
    spans = [(cell.x0, cell.x1) for cell in line.cells]
    if len(line.rules) < 3:
        return spans
    slots = [bisect(line.rules, (x0 + x1) / 2) for x0, x1 in spans]
    return [
        (line.rules[slot - 1] + 1.5, line.rules[slot] - 1.5)
        if 0 < slot < len(line.rules) and slots.count(slot) == 1
        else span
        for span, slot in zip(spans, slots, strict=True)
    ]


def _overlapped(span: Span, columns: list[Span]) -> list[int]:
    return [at for at, (x0, x1) in enumerate(columns) if x0 < span[1] and span[0] < x1]


def _columns(lines: list[Line]) -> list[Span]:
    """Infer each column's horizontal extent from the cells, starting with the narrowest cell.

    A cell that overlaps no column creates a new one. A cell that overlaps one column widens that column.
    """
    spans = {span for line in lines if len(line.cells) > 1 or line.is_ruled for span in _spans(line)}
    gaps = {(before[1], after[0]) for line in lines for before, after in pairwise(_spans(line))}
    amounts = {
        span
        for line in lines
        for cell, span in zip(line.cells, _spans(line), strict=True)
        if is_value(cell.text)
    }
    columns: list[Span] = []
    for span in sorted(spans, key=lambda span: (span[1] - span[0], span)):
        if not (hits := _overlapped(span, columns)):
            columns.insert(bisect(columns, span), span)
            continue
        met = columns[hits[0] : hits[-1] + 1]
        left, right = min(met[0][0], span[0]), max(met[-1][1], span[1])
        if len(met) > 1:
            # This cell overlaps several columns, which may really be one. But never merge two columns of amounts, such as debit
            # and credit. Nor may a long text merge a column of amounts with its neighbour.
            with_amounts = [col for col in met if any(col[0] <= x0 and x1 <= col[1] for x0, x1 in amounts)]
            if any(left < x0 and x1 < right for x0, x1 in gaps) or len(with_amounts) > (span in amounts):
                continue
        columns[hits[0] : hits[-1] + 1] = [(left, right)]
    return columns


def _parted(cell: Cell, line: Line, columns: list[Span]) -> list[Cell]:
    """Split a cell that spans several columns.

    The split comes before a word that aligns with a column's left edge, or before an amount that fits a column.
    """
    if len(cell.words) < 2 or len(line.cells) < 2 or len(_overlapped((cell.x0, cell.x1), columns)) < 2:
        return [cell]
    if _GROUPED.fullmatch(cell.text):
        return [cell]
    for place in range(1, len(cell.words)):
        head, tail = Cell(cell.words[:place]), Cell(cell.words[place:])
        left, right = _overlapped((head.x0, head.x1), columns), _overlapped((tail.x0, tail.x1), columns)
        if len(left) == 1 and right and left[0] < right[0] and tail.x0 - head.x1 > line.size / 10:
            x0, x1 = columns[right[0]]
            if abs(tail.x0 - x0) < 1 or (is_value(cell.words[place].text) and cell.words[place].x1 <= x1 + 1):
                return [head, *_parted(tail, line, columns)]
    return [cell]


def _row(line: Line, columns: list[Span], repeats: bool = False) -> Row:
    """Assign a line's cells to columns. With `repeats`, a cell that spans several columns is copied into each."""
    row = [""] * len(columns)
    for cell, span in zip(line.cells, _spans(line), strict=True):
        hits = _overlapped(span, columns)
        if not hits:
            away = [max(x0 - span[1], span[0] - x1) for x0, x1 in columns]
            hits = sorted(
                sorted(range(len(columns)), key=away.__getitem__)[
                    : 2 if repeats and span[0] > columns[0][1] else 1
                ]
            )
        elif len(hits) > 1 and not repeats and is_value(cell.text):
            hits = [max(hits, key=lambda at: min(cell.x1, columns[at][1]) - max(cell.x0, columns[at][0]))]
        elif len(hits) > 2 and hits[0] == 0 and cell.x0 > columns[0][0] + line.size and repeats:
            del hits[0]  # Skip the label column.
        for at in hits if repeats else hits[:1]:
            row[at] = f"{row[at]} {cell.text}".lstrip()
    return row


def amount_columns(rows: list[Row]) -> set[int]:
    cells = ([text for text in column if text] for column in zip(*rows, strict=True))
    return {at for at, texts in enumerate(cells) if texts and 2 * sum(map(is_value, texts)) >= len(texts)}


def _is_data(row: Row) -> bool:
    return any(is_value(text) or _DECIMAL.match(text) for text in row) or bool(_DATE.match(row[0]))


def _header_lines(lines: list[Line], rows: list[Row], rules: Rules, columns: list[Span]) -> int:
    first = next((place for place, row in enumerate(rows) if _is_data(row)), len(rows))
    if first == 0 or any(text.endswith(":") for text in rows[0]):
        return 0
    amounts = amount_columns(rows[first:]) - {0}
    named = [place for place, row in enumerate(rows[:first]) if any(row[at] for at in amounts)]
    if named and named[-1] < HEADER_LINES_MAX:
        if len(columns) == 2 and len(named) > 1 and all(rows[place][0] for place in named):
            return 0  # The rows are label and value pairs.
        count = named[-1] + 1
    else:  # There are no amounts to show where the body begins.
        is_bold = (all(word.is_bold for cell in line.cells for word in cell.words) for line in lines[:first])
        bold = next((place for place, flag in enumerate(is_bold) if not flag), 0)
        count = min(2, first) if len(lines[0].cells) == 1 and not rows[0][0] and not lines[0].is_ruled else 1
        if count < bold <= HEADER_LINES_MAX and len(lines[bold - 1].cells) > 1:
            count = bold
    if lines[0].is_ruled:
        ends = (
            place
            for place in range(count, min(first + 1, len(lines)))
            if _is_ruled_off(lines, place, rules, columns)
        )
        count = end if (end := next(ends, count)) <= HEADER_LINES_MAX else count
    return min(count, len(lines) - 1)


def _is_ruled_off(lines: list[Line], place: int, rules: Rules, columns: list[Span]) -> bool:
    """Return whether a ruling line separates this line from the previous line. A short underline does not count."""
    above, line = lines[place - 1], lines[place]
    width = sum(x1 - x0 for x0, x1 in rules.between(above.y - above.size / 4, line.y - line.size / 4))
    return width > (columns[-1][1] - columns[0][0]) / 3


def _merged(rows: Sequence[Row]) -> Row:
    return [" ".join(filter(None, column)) for column in zip(*rows, strict=True)]


def _rows(lines: list[Line], rows: list[Row], rules: Rules, columns: list[Span]) -> list[Row]:
    """Return the table's rows, with the lines of wrapped cells joined."""
    starts = [place for place in range(1, len(lines)) if _is_ruled_off(lines, place, rules, columns)]
    joined: list[Row] = []
    tops: list[int] = []  # The index of each row's first line.
    for start, end in pairwise([0, *starts, len(lines)]):
        band = rows[start:end]
        counts = [(sum(map(bool, column)), sum(map(is_amount, column))) for column in zip(*band, strict=True)]
        is_one = any(filled == 1 for filled, _ in counts) or (lines[start].is_ruled and len(starts) > 1)
        has_one_value = all(amounts == 0 or filled == 1 for filled, amounts in counts)
        value_lines = sum(any(map(is_amount, row)) for row in band)
        is_form = any(text.endswith(":") for row in band[1:] for text in row) and not lines[start].is_ruled
        if starts and is_one and not is_form and has_one_value and (value_lines < 2 or counts[0][0] < 2):
            joined.append(_merged(band))
            tops.append(start)
            continue
        for place in range(start, end):
            if place > start and _is_wrapped(lines, place, rows[place], joined[-1]):
                joined[-1] = _merged([joined[-1], rows[place]])
            else:
                joined.append(rows[place])
                tops.append(place)
    if len(tops) > 1 and all(line.is_ruled for line in lines):
        borders = [
            rules.between(lines[top - 1].y - lines[top].size / 4, lines[top].y - lines[top].size / 4)
            for top in tops[1:]
        ]
        _fill_tall_cells(joined, borders, columns)
    return joined


def _fill_tall_cells(rows: list[Row], borders: list[list[Span]], columns: list[Span]) -> None:
    """Repeat a ruled cell's text in each row that it spans. Amounts are not repeated, so they cannot be summed twice."""
    for at, (left, right) in enumerate(columns):
        ends = [
            place
            for place, rules in enumerate(borders, 1)
            if any(x0 < (left + right) / 2 < x1 for x0, x1 in rules)
        ]
        for start, end in pairwise([0, *ends, len(rows)]) if ends else ():
            texts = [row[at] for row in rows[start:end] if row[at]]
            if (
                len(texts) == 1
                and not is_amount(texts[0])
                and 2 * sum(map(bool, borders[start : end - 1])) >= end - start
            ):
                for row in rows[start:end]:
                    row[at] = texts[0]


def _is_wrapped(lines: list[Line], place: int, row: Row, above: Row) -> bool:
    line = lines[place]
    rise = line.y - lines[place - 1].y
    fall = lines[place + 1].y - line.y if place + 1 < len(lines) else 2 * line.size
    if any(
        text and (is_amount(text) or not over or is_amount(over))
        for text, over in zip(row, above, strict=True)
    ):
        return False
    is_closer = rise < fall - line.size / 10 and sum(map(bool, row)) < sum(map(bool, above))
    goes_on = all(cell.text[0].islower() for cell in line.cells) and any(is_value(text) for text in above)
    is_inner = not row[0] and len(line.cells) == 1
    return rise < 1.5 * line.size and (
        is_closer or (rise < fall + 0.5 and (is_inner or (goes_on and len(line.cells) > 1)))
    )


def _paired(table: Table, lines: list[Line]) -> Table:
    """Repair columns whose header is not aligned with their values.

    Such a column appears as two neighbours: one has only a header, and the other has only values. The two are merged.
    """
    columns, rows = list(table.columns), [table.header, *table.rows]

    def kind(at: int) -> str:
        return "n" * bool(rows[0][at]) + "v" * any(row[at] for row in rows[1:])

    for wanted in ("n v", "v n"):
        for at in reversed(range(len(columns) - 1)):
            if at + 1 < len(columns) and f"{kind(at)} {kind(at + 1)}" == wanted:
                is_labels = wanted[0] == "v" and at == 0 and len(columns) == 2
                middle = (columns[at][1] + columns[at + 1][0]) / 2
                is_ruled = any(
                    abs(x - middle) <= middle - columns[at][1] for line in lines for x in line.rules
                )
                if not is_labels and not is_ruled:
                    columns[at : at + 2] = [(columns[at][0], columns[at + 1][1])]
                    rows = [[*row[:at], row[at] + row[at + 1], *row[at + 2 :]] for row in rows]
    used = [at for at in range(len(columns)) if kind(at)]
    header, *body = ([row[at] for at in used] for row in rows)
    return Table([columns[at] for at in used], header, body)
