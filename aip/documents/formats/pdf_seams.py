"""Detects PDF lines that look like one table but are two. No I/O.

Two tables, one above the other, are split at a line of column names that is both set off by space and styled like a header. If
only one of these two signs is present, the result is just a warning (a "doubt"). A bold row within one table can show both
signs, so a split also produces a warning, unless a caption or ruling lines confirm it. A table of text whose header looks like
its rows could hide a second header anywhere, so it gets a warning too.

Side-by-side tables are never split, since a wrong split would separate values from their rows. Any sign of them produces a
warning.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from statistics import median
from typing import NamedTuple

from aip.documents.formats.markup import SIDE_BY_SIDE
from aip.documents.formats.pdf_lines import SNAP_POINTS, Cell, Line, Rules, is_amount
from aip.documents.formats.pdf_tables import NAME_CHARS_MAX, Table, amount_columns, fits, is_value

WIDE_GAP_MIN = 1.5  # A gap is wide if it is this many times the other gaps between rows or columns.
TOTALS_MAX = 3  # The maximum number of trailing rows, such as totals, that fill only the last columns.
LABEL_LINES_MAX = 2  # The maximum number of lines in a row group's label. Longer text separates two tables.
HEADING_SIZE_MIN = 1.15  # A heading's font is at least this many times the body's size.
# A table's header has at most this many lines with text in every column. Any further lines count as data rows.
FULL_HEADER_LINES_MAX = 3
UNMARKED_LINES_MIN = 3  # A table that another follows without any sign has at least this many lines.
ALIGNED_POINTS = 2
DOUBTS_MAX = 5  # The maximum number of rows of one table that warnings name.
MAY_BE_HEADER = 'The row "{}" may be the header of another table, so the values below it may have the wrong names of columns.'
MAY_BE_ROW = 'The header "{}" may be a row that continues the table of the page before.'
MAY_BE_SPLIT = (
    'The table that begins with "{}" may be more rows of the table above it, whose columns are "{}".'
)
MAY_BE_JOINED = 'The rows from "{}" on have the header of an earlier table, but may be another table.'
MORE_HEADERS = "Later rows of that table may be headers too."
UNMARKED = 'Nothing marks "{}" as a header, so later rows of that table may be the headers of other tables.'

_NO_NAME = re.compile(r":$|^\W*\d+[.,]\d+(?![\d.])")
_NO_VALUE = re.compile(r"(?i)\W+|.|n[./]?[am]\.?|tb[adc]|nil|none|free|incl(?:\.|uded)")
_DATE_OR_BULLET = re.compile(r"\d{1,4}([-./])\d\d?\1\d|[•▪–-](?: |$)")
_CAPTION = re.compile(r"(?i)(?:tab(?:le|elle|leau|la|el|ella|ela|\.)|exhibit|schedule) [A-Z]?\d")


class _HeaderSigns(NamedTuple):
    """The evidence that line `at` is a table header. Its caption, if any, begins at line `top`."""

    top: int
    at: int
    is_set_off: bool
    is_marked: bool


def tables_in(lines: list[Line], rules: Rules) -> Iterator[list[Line]]:
    """Split lines into tables, yielding the lines of each table and of each caption between them."""
    start = 0
    for top, at, is_set_off, is_marked in _headers(lines, rules):
        if is_set_off and is_marked and top > start + 1:
            yield from (lines[start:top], *([line] for line in lines[top:at]))
            start = at
    yield lines[start:]


def doubts_of(table: Table, lines: list[Line], rules: Rules, above: Line | None) -> Iterator[str]:
    """Yield warnings that a table may really be several. `above` is the text line before the table."""
    if any(table.header):
        places = sorted({*(signs.at for signs in _headers(lines, rules)), *_plain_headers(lines)})
        names = [_name(_texts(lines[at])) for at in places if _texts(lines[at]) != _texts(lines[0])]
        yield from map(MAY_BE_HEADER.format, names[:DOUBTS_MAX])
        if names[DOUBTS_MAX:]:
            yield MORE_HEADERS
        if not names and _is_unmarked(table, lines, rules):
            yield UNMARKED.format(_name(table.header))
    if seam := _seam(table, lines, rules, above):
        yield SIDE_BY_SIDE.format(
            _name([next((row[seam] for row in (table.header, *table.rows) if row[seam]), "")])
        )


def doubts_of_first(table: Table, lines: list[Line], rules: Rules, before: Table) -> Iterator[str]:
    """Yield a warning if the apparent header of a page's first table may be a data row of `before`.

    `before` is the last table of the previous page.
    """
    is_new = (
        any(table.header)
        and _texts(lines[0]) != list(filter(None, before.header))
        and table.header != before.header
    )
    if is_new and len(table.columns) == len(before.columns) and fits(lines, before.columns):
        is_plain = _font(lines[0].cells) == _font(lines[-1].cells) and not _is_underlined(lines, 0, rules)
        if is_plain and _has_names(lines[0]):
            yield MAY_BE_ROW.format(_name(table.header))


def doubts_of_next(
    table: Table,
    lines: list[Line],
    rules: Rules,
    before: Table,
    between: list[Line],
    last: Line,
    is_cut: bool,
) -> Iterator[str]:
    """Yield a warning if `table` may have been wrongly joined to, or split from, the previous table `before`.

    `last` is the last line of `before`, and `between` holds the text lines between the two tables. `is_cut` is true if
    `tables_in` separated the tables.
    """
    is_apart = len(between) > LABEL_LINES_MAX or any(
        _CAPTION.match(line.text) or line.size > HEADING_SIZE_MIN * lines[0].size for line in between
    )
    if table.header is before.header:  # The table has no header of its own.
        if is_apart:
            yield MAY_BE_JOINED.format(_name(_texts(lines[0])))
    elif (
        any(before.header) and table.header != before.header and not _begins_grid([last, lines[0]], 1, rules)
    ):
        is_alike = len(table.columns) == len(before.columns) and fits(lines[1:], before.columns)
        has_caption = any(_CAPTION.match(line.text) for line in between)
        if (is_cut and not has_caption) or (is_alike and not is_apart):
            yield MAY_BE_SPLIT.format(
                _name(_texts(lines[0])), ", ".join(name[:NAME_CHARS_MAX] for name in before.header)
            )


def _texts(line: Line) -> list[str]:
    return [cell.text for cell in line.cells]


def _name(texts: list[str]) -> str:
    return ", ".join(texts)[:NAME_CHARS_MAX]


def _font(cells: list[Cell]) -> tuple[bool, int]:
    """Return whether all words in the cells are bold, and their median size."""
    words = [word for cell in cells for word in cell.words]
    return all(word.is_bold for word in words), round(median(word.size for word in words))


# Stacked tables ----- ----------------------------------------------------------------------------------------------------


def _headers(lines: list[Line], rules: Rules) -> Iterator[_HeaderSigns]:
    """Yield the lines inside a table that show a sign of being another table's header."""
    full = [at for at, line in enumerate(lines) if len(line.cells) > 1]
    names = [
        place
        for place, (at, after) in enumerate(pairwise(full))
        if place > 1 and _has_names(lines[at]) and _covers(lines[at], lines[after])
    ]
    if not names:
        return
    fonts = [_font(lines[at].cells) for at in full]
    counts = Counter(fonts)
    body = min(counts, key=lambda font: (-counts[font], font))
    first_row = fonts.index(body, 1) if body in fonts[1:] else len(fonts)
    underlined = [_is_underlined(lines, at, rules) for at in full]
    is_header_marked = fonts[0] > body or underlined[0]
    rises = [0.0, *(line.y - above.y for above, line in pairwise(lines))]
    start = 0
    for place in (index for index in names if index > first_row):
        at, top = full[place], full[place - 1] + 1
        pitch = max(rises[start + 1 : top], default=0.0)
        while (
            top < at and rises[top] <= WIDE_GAP_MIN * pitch and not _is_caption(lines[top], lines[at], body)
        ):
            top += 1  # Skip the last line of a wrapped cell.
        is_set_off = top < at or rises[at] > WIDE_GAP_MIN * max(pitch, rises[at + 1])
        is_marked = (
            (
                fonts[place] > body
                and (is_set_off or fonts[place - 1] == body)
                and body in fonts[place : place + 4]
            )
            or (underlined[0] and underlined[place] and place + 2 < len(full) + is_set_off)
            or _texts(lines[at]) == _texts(lines[0])
        )
        if _begins_grid(lines, at, rules) or any(_CAPTION.match(line.text) for line in lines[top:at]):
            is_set_off = is_marked = True
        if is_marked or (is_set_off and (not is_header_marked or _is_terse(lines[at]))):
            yield _HeaderSigns(top, at, is_set_off, is_marked)
            start = at


def _plain_headers(lines: list[Line]) -> Iterator[int]:
    """Yield the index of each line that may be a table header although it is not styled like one.

    There are two signs. The line has words above a column of numbers. Or one of its cells aligns with the rows below, but not
    with the rows above.
    """
    full = [at for at, line in enumerate(lines) if len(line.cells) > 1]
    rows = [lines[at] for at in full]
    first_value = next(
        (place for place, row in enumerate(rows) if any(map(is_value, _texts(row)))), len(rows)
    )
    for place in range(2, len(rows) - 1):
        line, below = rows[place], rows[place + 1 : place + 3]
        if not (_has_names(line) and _is_terse(line)):
            continue
        is_in_body = place > first_value or (
            place > FULL_HEADER_LINES_MAX
            and all(len(row.cells) == len(rows[0].cells) for row in rows[:place])
        )
        has_moved = len(below) > 1 and not line.is_ruled and _has_moved(line, rows[:place], below)
        if (is_in_body and _names_values(line, below[0])) or (
            has_moved and (is_in_body or first_value > place + 2)
        ):
            yield full[place]


def _is_unmarked(table: Table, lines: list[Line], rules: Rules) -> bool:
    """Return whether a table of text has a later row that looks exactly like its header, with no amounts to tell them apart."""
    if amount_columns(table.rows) or lines[0].is_ruled or _is_underlined(lines, 0, rules):
        return False
    return any(
        len(line.cells) == len(table.columns)
        and _has_names(line)
        and _is_terse(line)
        and _font(line.cells) == _font(lines[0].cells)
        for line in lines[UNMARKED_LINES_MIN:-1]
    )


def _is_terse(line: Line) -> bool:
    """Return whether a line has no long text, no date and no bullet."""
    return all(len(text) <= NAME_CHARS_MAX and not _DATE_OR_BULLET.match(text) for text in _texts(line))


def _has_moved(line: Line, above: list[Line], below: list[Line]) -> bool:
    """Return whether a column's alignment changes at `line`.

    In that case, one cell of `line` shares a left edge, right edge or centre with all rows in `below`. No row in `above` shares
    that position.
    """
    for cell in line.cells[1:]:
        ways = set.intersection(*(_alignments(cell, row) for row in below))
        if ways and not any(ways & _alignments(cell, row) for row in above):
            return True
    return False


def _alignments(cell: Cell, line: Line) -> set[str]:
    """Return the ways (left, right, centre) in which a cell aligns with any cell of a line."""
    shifts = ((other.x0 - cell.x0, other.x1 - cell.x1) for other in line.cells)
    return {
        way
        for left, right in shifts
        for way, shift in (("left", left), ("right", right), ("centre", (left + right) / 2))
        if abs(shift) < ALIGNED_POINTS
    }


def _names_values(line: Line, below: Line) -> bool:
    """Return whether `line` has text above most amounts in the row `below`, as a header row would."""
    words = [cell for cell in line.cells if not _NO_VALUE.fullmatch(cell.text)]
    named = [
        any(left.x1 < word.x0 < cell.x1 for word in words)
        for left, cell in pairwise(below.cells)
        if is_value(cell.text)
    ]
    return 2 * sum(named) > len(named)


def _has_names(line: Line) -> bool:
    """Return whether a line could hold column names: it has no value, form label or bullet."""
    texts = _texts(line)
    return any(map(str.isalnum, texts[0])) and not any(
        is_value(text) or _NO_NAME.search(text) for text in texts
    )


def _covers(line: Line, below: Line) -> bool:
    """Return whether `line` can be the header of the row `below`.

    That is true in two cases. Either `line` has a cell for every column, except perhaps the first column. Or both lines are
    bold, and `below` could hold column names too.
    """
    has_no_label = line.cells[0].x0 > below.cells[0].x1
    is_upper = _has_names(below) and all(_font(row.cells)[0] for row in (line, below))
    return is_upper or len(line.cells) + has_no_label >= len(below.cells)


def _is_caption(line: Line, below: Line, body: tuple[bool, int]) -> bool:
    is_first = line.cells[0].x0 < below.cells[0].x1
    return bool(_CAPTION.match(line.text)) or (is_first and _font(line.cells) > body)


def _is_underlined(lines: list[Line], at: int, rules: Rules) -> bool:
    """Return whether line `at` is underlined like a header: a ruling line runs under it, but not under the next line.

    Return False if most nearby lines are underlined too, as in a full grid.
    """

    def has_rule(place: int) -> bool:
        line, below = lines[place : place + 2]
        width = sum(x1 - x0 for x0, x1 in rules.between(line.y, below.y - below.size / 2))
        return width > (line.cells[-1].x1 - line.cells[0].x0) / 2

    if at + 1 >= len(lines) or not has_rule(at):
        return False
    ruled = sum(map(has_rule, range(max(at - 2, 0), min(at + 3, len(lines) - 1))))
    is_row = sum(len(line.cells) > 1 for line in lines[at + 1 : at + 3]) == len(lines[at + 1 : at + 3])
    return is_row and ruled <= 1 + (at > 0) and not (at + 2 < len(lines) and has_rule(at + 1))


def _begins_grid(lines: list[Line], at: int, rules: Rules) -> bool:
    """Return whether line `at` begins a new ruled grid, directly below another grid of several rows."""
    above, line = lines[at - 1], lines[at]
    if not (above.is_ruled and line.is_ruled):
        return False
    top, bottom = rules.extent(above.y - above.size / 3)
    inner = rules.between(top + SNAP_POINTS, bottom - SNAP_POINTS)
    return bottom < line.y - line.size and any(x0 < above.rules[0] + SNAP_POINTS for x0, _ in inner)


# Side by side -----------------------------------------------------------------------------------------------------------


def _seam(table: Table, lines: list[Line], rules: Rules, above: Line | None) -> int:
    """Return the index of the column at which `table` seems to split into two side-by-side tables, or 0 if there is none."""
    columns, rows, header = table.columns, table.rows, table.header
    if len(columns) < 4 or len(rows) < 2:
        return 0
    amounts = amount_columns(rows)
    gaps = [after[0] - before[1] for before, after in pairwise(columns)]
    across = rules.between(lines[0].y - 1.5 * lines[0].size, lines[-1].y + lines[-1].size)
    middles = [(x0 + x1) / 2 for x0, x1 in columns]
    reaches = {tuple(at for at, x in enumerate(middles) if x0 < x < x1) for x0, x1 in across}
    for at in range(2, len(columns) - 1):
        labels = [row[at] for row in rows if row[at]]
        if 2 * sum(text.endswith(":") for text in labels) > len(labels):
            continue  # A column of labels that end in a colon belongs to a form, and begins no second table.
        x = (columns[at - 1][1] + columns[at][0]) / 2
        left = [[cell for cell in line.cells if cell.x0 + cell.x1 < 2 * x] for line in lines]
        right = [[cell for cell in line.cells if cell.x0 + cell.x1 >= 2 * x] for line in lines]
        is_text = sum(not is_amount(text) for text in labels) > max(1, len(labels) / 2)
        is_open = not any(at - 1 in reach and at in reach for reach in reaches)
        sides = tuple(range(at)) in reaches, tuple(range(at, len(columns))) in reaches
        if (
            (header[0] and header[at] == header[0])
            or (
                is_text
                and all(header[1:at])
                and header[at] != header[at - 1]
                and header[1:at] == header[at + 1 : 2 * at]
            )
            or (is_open and (all(sides) or (any(sides) and is_text)))
            or _is_written_apart(left, right)
            or (is_text and (_has_captions(lines, above, table, at) or _has_other_font(left, right)))
        ):
            return at
        # A text column to the right of an amount column may begin a second table. Require more evidence, since a single table
        # often has this order too, as in Item, Quantity, Unit, Price.
        if is_text and at - 1 in amounts and max(amounts) > at and not amounts.issuperset(range(at)):
            is_wide = gaps[at - 1] > WIDE_GAP_MIN * max(gaps[: at - 1] + gaps[at:])
            totals = [text.partition(" ")[0] for text in (rows[-1][0], rows[-1][at])]
            is_own = len(set(labels)) == len(labels) and at + 1 in amounts  # Units repeat, but labels do not.
            if is_wide or is_own or (totals[0] and totals[0] == totals[1]) or _has_other_rows(left, right):
                return at
    return 0


def _is_written_apart(left: list[list[Cell]], right: list[list[Cell]]) -> bool:
    """Return whether the file stores all rows of one side of a table before the rows of the other side."""
    first, other = (
        [[cell.words[0].order for cell in row] for row in side if row[1:]] for side in (left, right)
    )
    if len(first) < 3 or len(other) < 3:
        return False
    is_by_rows = all(max(row) < min(after) for side in (first, other) for row, after in pairwise(side))
    return is_by_rows and (max(first[-1]) < min(other[0]) or max(other[-1]) < min(first[0]))


def _has_captions(lines: list[Line], above: Line | None, table: Table, at: int) -> bool:
    """Return whether a line at the top of `table` holds two captions: one over the first column and one over column `at`."""
    for line, below in pairwise([above, *lines[:2]] if above else lines[:2]):
        if len(line.cells) == 2 and len(below.cells) > 3 and below.y - line.y < 4 * line.size:
            first, second = line.cells
            is_flush = all(
                abs(cell.x0 - table.columns[column][0]) < line.size
                for cell, column in ((first, 0), (second, at))
            )
            is_own = _font(line.cells) != _font(below.cells) or below.y - line.y > WIDE_GAP_MIN * line.size
            if (is_flush and (is_own or 2 * at == len(table.columns))) or _CAPTION.match(second.text):
                return True
    return False


def _has_other_font(left: list[list[Cell]], right: list[list[Cell]]) -> bool:
    """Return whether the left and right sides each use one font size, and the two sizes differ.

    A single column in a smaller font does not count.
    """
    first, other = ({_font([cell])[1] for row in side[1:] for cell in row} for side in (left, right))
    return len(first) == len(other) == 1 and first != other


def _has_other_rows(left: list[list[Cell]], right: list[list[Cell]]) -> bool:
    """Return whether a table's `left` and `right` halves fill different rows: they alternate, or one half ends early."""
    kinds = "".join(
        "b" if first and other else "l" if first else "r"
        for first, other in zip(left, right, strict=True)
        if first[1:] or other[1:]
    )
    is_alternating = kinds.count("lr") > 1 or kinds.count("rl") > 1
    return is_alternating or bool(re.fullmatch(f"b+(?:ll+|r{{{TOTALS_MAX + 1},}})", kinds))
