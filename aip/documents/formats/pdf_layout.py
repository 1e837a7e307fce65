"""Arranges the words of a PDF as Markdown: text columns in reading order, then tables, headings and paragraphs. No I/O.

A PDF stores only character positions, so all structure is inferred. When in doubt, side-by-side text becomes a table. That
keeps each line together, whereas reading a table as text columns would separate amounts from their rows.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import groupby, pairwise
from statistics import median

from aip.documents.formats.pdf_lines import RIGHT_TO_LEFT, Cell, Line, Rules, Word, lines_of, with_scripts
from aip.documents.formats.pdf_seams import (
    HEADING_SIZE_MIN,
    doubts_of,
    doubts_of_first,
    doubts_of_next,
    tables_in,
)
from aip.documents.formats.pdf_tables import HEADER_LINES_MAX, Table, is_value, pipe_table, table_of

SPLITS_MAX = 6  # The maximum recursion depth when splitting a page into columns.
GUTTERS_MAX = 8  # The maximum number of gaps to try as a boundary between columns.
PROSE_WIDTH_MIN = 9  # This width and the two line spacings below are multiples of the font size.
PARAGRAPH_PITCH = 1.6
TABLE_PITCH = 2.6
LOOSE_LINES_MAX = 6  # The maximum number of single-cell lines between two rows of a table.
HEADING_CHARS_MAX = 150
HEADING_LEVELS_MAX = 4

_BROKEN_WORD = re.compile(r"(?<=[^\W\d_]{2})-\n(?=([^\W\d_]))")


@dataclass(frozen=True, slots=True)
class Block:
    """A paragraph with its font size or, if `size` is 0, finished Markdown such as a table."""

    text: str
    size: float = 0.0
    is_bold: bool = False
    doubts: tuple[str, ...] = ()  # Warnings about ambiguities in a table's layout.


def markdown(pages: list[list[Block]]) -> tuple[str, ...]:
    """Render each page as Markdown. A short paragraph becomes a heading if it is larger or bolder than the body text."""
    styles = Counter[tuple[float, bool]]()
    for block in (block for page in pages for block in page if block.size):
        styles[block.size, block.is_bold] += len(block.text)
    body, is_body_bold = max(styles, key=styles.__getitem__, default=(0.0, False))

    def rank(block: Block) -> int:
        text = block.text
        if (
            not block.size
            or len(text) > HEADING_CHARS_MAX
            or text.count("\n") > 2
            or not any(map(str.isalpha, text))
        ):
            return 0
        if block.size >= HEADING_SIZE_MIN * body:
            return round(block.size)
        return int(block.is_bold and not is_body_bold and block.size >= 0.95 * body and text[-1] not in ".,;")

    ranks = sorted({rank(block) for page in pages for block in page}, reverse=True)

    def written(block: Block) -> str:
        if level := rank(block):
            return (
                f"{'#' * min(ranks.index(level) + 1, HEADING_LEVELS_MAX)} {' '.join(block.text.splitlines())}"
            )
        return block.text

    return tuple("\n\n".join(map(written, page)) for page in pages)


class Layout:
    """Lays out the pages of one document in order, since a table may continue from the previous page."""

    def __init__(self) -> None:
        self._table: Table | None = None

    def blocks(self, words: list[Word], rules: Rules) -> list[Block]:
        blocks: list[Block] = []
        before = self._table
        for column in _columns(lines_of(with_scripts(words), rules), rules, SPLITS_MAX):
            text: list[Line] = []
            above: tuple[Table, Line] | None = None  # The last table of this column, and its last line.
            for place, lines in (part for run in _runs(column) for part in enumerate(tables_in(run, rules))):
                if table := table_of(lines, rules, self._table):
                    doubts = [*table.doubts, *doubts_of(table, lines, rules, text[-1] if text else None)]
                    if before and self._table is before:
                        doubts += doubts_of_first(table, lines, rules, before)
                    if above:
                        doubts += doubts_of_next(
                            table, lines, rules, above[0], text, above[1], is_cut=place > 0
                        )
                    blocks += [
                        *_paragraphs(text),
                        Block(pipe_table([table.header, *table.rows]), doubts=tuple(doubts)),
                    ]
                    text, above = [], (table, lines[-1])
                    if any(table.header):
                        # Remember the table with its warnings, which also apply if it continues further on.
                        self._table = replace(table, doubts=tuple(dict.fromkeys(doubts)))
                else:
                    text += lines
            blocks += _paragraphs(text)
        if self._table is before:
            self._table = None
        return blocks


# Columns of text --------------------------------------------------------------------------------------------------------


def _columns(lines: list[Line], rules: Rules, splits: int) -> Iterator[list[Line]]:
    """Split a page into columns, and yield the lines of each in reading order."""
    starts = Counter(round(cell.x0) for line in lines for cell in line.cells if _is_prose(cell))
    left = min((line.cells[0].x0 for line in lines), default=0)
    gutters = sorted(x - 2 for x, count in starts.most_common(GUTTERS_MAX) if count > 1 and x > left + 50)
    for x in gutters if splits else ():
        start = 0
        for is_open, group in groupby(
            lines,
            lambda line: not any(cell.x0 < x < cell.x1 for cell in line.cells),  # noqa: B023
        ):
            run = list(group)
            first, last = _side_by_side(run, x) if is_open else (0, 0)
            if last:
                words = [word for line in run[first:last] for cell in line.cells for word in cell.words]
                sides = [[word for word in words if (word.x0 > x) is is_right] for is_right in (False, True)]
                if 2 * sum(bool(RIGHT_TO_LEFT.match(word.text)) for word in words) > len(words):
                    sides.reverse()
                parts = (
                    lines[: start + first],
                    *(lines_of(side, rules) for side in sides),
                    lines[start + last :],
                )
                for part in parts:
                    yield from _columns(part, rules, splits - 1)
                return
            start += len(run)
    yield lines


def _is_prose(cell: Cell) -> bool:
    is_wide = cell.x1 - cell.x0 > PROSE_WIDTH_MIN * cell.words[0].size
    return is_wide and (len(cell.words) > 2 or cell.text[-1] >= "\u3000")


def _flowing(cells: list[Cell]) -> int:
    """Count the lines of flowing prose in a column. Such a line fills the column's width and ends in mid-sentence."""
    prose = [cell for cell in cells if _is_prose(cell)]
    width = median(cell.x1 - cell.x0 for cell in prose) if prose else 0
    return sum(
        cell.x1 - cell.x0 > 0.85 * width
        and _is_prose(cell)
        and after.words[0].y - cell.words[0].y < 2.2 * cell.words[0].size
        and (after.text[0].islower() or (after.text[0].isalpha() and not after.text[0].isupper()))
        for cell, after in pairwise(cells)
    )


def _side_by_side(lines: list[Line], x: float) -> tuple[int, int]:
    """Return the range of lines that have a text column on each side of `x`. The range is empty for a table."""
    prose = [at for at, line in enumerate(lines) if not line.is_ruled and any(map(_is_prose, line.cells))]
    if len(prose) < 3:
        return 0, 0
    first, last = 0, len(lines)
    for at in range(1, len(lines)):  # Skip page headers and footers: a wide gap separates them from the body.
        if lines[at].y - lines[at - 1].y > TABLE_PITCH * lines[at].size:
            first = at if at <= max(1, prose[0]) else first
            last = min(last, at) if at >= min(len(lines) - 1, prose[-1] + 1) else last
    lines = lines[first:last]
    lefts = [cells for line in lines if (cells := [cell for cell in line.cells if cell.x0 < x])]
    rights = [cells for line in lines if (cells := [cell for cell in line.cells if cell.x0 > x])]
    if (
        len(lefts) < 2
        or len(rights) < 2
        or 2 * sum(line.is_ruled and len(line.rules) > 3 for line in lines) > len(lines)
    ):
        return 0, 0
    for side in (lefts, rights):  # Text with amounts or dates beside it belongs to a table.
        rows = [cells for cells in side if any(map(_is_prose, cells))]
        if 4 * sum(
            any(not _is_prose(cell) and any(map(str.isdigit, cell.text)) for cell in cells) for cells in rows
        ) > len(rows):
            return 0, 0
    left, right = [cells[-1] for cells in lefts if len(cells) == 1], [cells[0] for cells in rights]
    in_file = sorted((cell.words[0].order, cell.x0 > x) for cells in lefts + rights for cell in cells)
    is_written_apart = (
        sum(before[1] != after[1] for before, after in pairwise(in_file)) <= 1 + len(lines) // 10
    )
    flowing = _flowing(left), _flowing(right)
    if is_written_apart:
        is_text = min(flowing) >= 1 or (
            max(flowing) >= 4 and min(sum(map(_is_prose, side)) for side in (left, right)) >= 2
        )
    else:
        is_text = all(
            count >= max(3, len(side) / 3) for count, side in zip(flowing, (left, right), strict=True)
        )
    return (first, last) if is_text else (0, 0)


# Tables and paragraphs --------------------------------------------------------------------------------------------------


def _runs(lines: list[Line]) -> Iterator[list[Line]]:
    """Split the lines into consecutive groups: either a possible table, or a single line of text."""
    start = 0
    while start < len(lines):
        end = start + 1
        if len(lines[start].cells) > 1 or _is_in_cell(lines[start]):
            end = _end_of_table(lines, start)
        elif end < len(lines) and _is_above_a_name(lines[start], lines[end]):
            end = last if (last := _end_of_table(lines, end)) > end + 1 else end
        yield lines[start:end]
        start = end


def _is_above_a_name(line: Line, below: Line) -> bool:
    """Return whether the single text in `line` aligns with one of the inner column headers in `below`.

    The first and last columns do not count, since text above them is more likely a title or a unit.
    """
    cell = line.cells[0]
    under = [name for name in below.cells if name.x0 < cell.x1 and cell.x0 < name.x1]
    if len(under) != 1 or under[0] not in below.cells[1:-1] or not cell.text[0].isalnum():
        return False
    if _has_facts(line) or _has_facts(below):
        return False
    x0, x1 = under[0].x0 - cell.x0, under[0].x1 - cell.x1
    is_near = below.y - line.y < 2 * below.size and line.size < HEADING_SIZE_MIN * below.size
    return is_near and min(abs(x0), abs(x1), abs(x0 + x1) / 2) < 2


def _is_in_cell(line: Line) -> bool:
    return line.is_ruled and len(line.rules) > 3


def _end_of_table(lines: list[Line], start: int) -> int:
    end, pitch = start + 1, 0.0
    for at in range(start + 1, len(lines)):
        above, line, last = lines[at - 1], lines[at], lines[end - 1]
        rise = line.y - above.y
        if last.is_ruled and line.rules[:1] == last.rules[:1] and line.rules[-1:] == last.rules[-1:]:
            end = at + 1 if line.is_ruled else end
            continue
        is_far = rise > (
            max(TABLE_PITCH * line.size, 1.5 * pitch) if pitch else 1.5 * TABLE_PITCH * line.size
        )
        # A wide gap or a change of ruling lines ends the table, except between the header and the body.
        if is_far or line.is_ruled or last.is_ruled:
            is_header = len(last.cells) > 2 and not any(
                is_value(cell.text) for row in lines[start:end] for cell in row.cells
            )
            is_body = len(line.cells) > len(last.cells) / 2 and any(
                is_value(cell.text) for cell in line.cells
            )
            if not (
                is_header
                and is_body
                and end - start < HEADER_LINES_MAX
                and rise < 3 * TABLE_PITCH * line.size
            ):
                break
        if len(line.cells) > 1:
            if _is_new_header(lines, start, at):
                break
            end, pitch = at + 1, max(pitch, rise)
            continue
        cell = line.cells[0]
        covered = [upper for upper in last.cells if upper.x0 < cell.x1 and cell.x0 < upper.x1]
        is_larger = line.size > HEADING_SIZE_MIN * last.size
        if at - end >= LOOSE_LINES_MAX or is_larger or (len(covered) > 1 and cell.x1 > last.cells[-1].x0):
            break
        is_under = len(covered) == 1 and (covered[0] is not last.cells[0] or rise < 0.85 * pitch)
        is_next = is_under or (
            len(last.cells) == 1 and cell.x0 == last.cells[0].x0 and rise < 1.3 * line.size
        )
        is_total = (
            is_value(cell.text) and cell.x0 < max(last.cells[-1].x1, lines[start].cells[-1].x1) + line.size
        )
        if at == end and (is_total or (is_next and rise < PARAGRAPH_PITCH * line.size)):
            end = at + 1
    return end


def _has_facts(line: Line) -> bool:
    return any(is_value(cell.text) or ":" in cell.text for cell in line.cells)


def _is_new_header(lines: list[Line], start: int, at: int) -> bool:
    """Return whether line `at` is the header of a new table, rather than another row of the table that begins at `start`."""
    line, earlier = lines[at], lines[start:at]
    if _has_facts(line) or not any(map(_has_facts, lines[at + 1 : at + 3])):
        return False
    is_set_off = line.y - earlier[-1].y > 1.2 * (lines[at + 1].y - line.y)
    if not (is_set_off or len(line.cells) > len(earlier[-1].cells)):
        return False
    if len(line.cells) > max(len(row.cells) for row in earlier):
        return any(map(_has_facts, earlier)) or line.y - earlier[-1].y > 1.5 * (lines[at + 1].y - line.y)
    values = [cell for row in earlier[-3:] for cell in row.cells[1:] if is_value(cell.text)]
    return is_set_off and any(
        cell.x0 < value.x1 and value.x0 < cell.x1 for cell in line.cells for value in values
    )


def _paragraphs(lines: list[Line]) -> Iterator[Block]:
    pitches = [line.y - above.y for above, line in pairwise(lines)]
    usual = median(pitches) if len(pitches) > 4 else 0
    texts, style, y = list[str](), (0.0, False), 0.0
    for line in lines:
        line_style = line.size, all(word.is_bold for cell in line.cells for word in cell.words)
        if texts and (
            line_style != style
            or line.y - y > max(PARAGRAPH_PITCH * line.size, min(1.2 * usual, TABLE_PITCH * line.size))
        ):
            yield _paragraph(texts, style)
            texts = []
        texts.append(line.text)
        style, y = line_style, line.y
    if texts:
        yield _paragraph(texts, style)


def _paragraph(texts: list[str], style: tuple[float, bool]) -> Block:
    return Block(_BROKEN_WORD.sub(lambda match: "" if match[1].islower() else "-", "\n".join(texts)), *style)
