"""Parses Excel workbooks from before 2007, using xlrd.

anydoc 0.2.5 gives a cell as it is displayed, so that a red -3 becomes 3. python-calamine 0.12 reads the code 00042 as 42 and 7%
as 0.07, drops currencies, and shows struck numbers and hidden rows without a mark.
"""

from __future__ import annotations

import io
from collections.abc import Iterator
from itertools import pairwise
from struct import iter_unpack, unpack_from
from typing import Any

import xlrd

from aip.documents.document import Document, Refusal
from aip.documents.formats.cell_values import (
    BUILT_IN,
    ERRORS,
    cell_text,
    display_of,
    distortion,
    format_colour,
)
from aip.documents.formats.grid import Grid
from aip.documents.formats.markup import Omissions, Style, is_red, joined
from aip.documents.formats.red_cells import OPERATORS, Area, Rule, apply_rules, comparison
from aip.documents.formats.sheets import REVISION_LOG, margin, workbook

# Record types and object kinds, from [MS-XLS] 2.3 and 2.5.143.
_MARGINS, _OBJECT = {0x14: "header", 0x15: "footer"}, 0x5D
_SHEET, _AREAS, _RULE = 0x85, 0x1B0, 0x1B1
_FONT_BYTES = 118  # The size of the font block in a conditional formatting rule.
_THINGS = (
    {5: "chart", 6: "text frame", 8: "picture"}
    | dict.fromkeys((11, 12, 18), "form control")
    | dict.fromkeys((2, 3, 9, 30), "shape")
)


def parse(stream: bytes, mime: str, has_revisions: bool) -> Document:
    """Parse the `Workbook` stream of a compound file."""
    try:
        book = xlrd.open_workbook(
            file_contents=stream, formatting_info=True, ragged_rows=True, logfile=io.StringIO()
        )
    except xlrd.XLRDError as error:
        if "encrypted" in str(error):
            raise Refusal("encrypted") from None
        raise
    omissions = Omissions()
    sheets, rules = [], _rules(stream, book) if book.biff_version >= 80 else {}
    for at, sheet in enumerate(book.sheets()):
        apply_rules(rules.get(at, []), grid := _grid(book, sheet), sheet.name, omissions)
        sheets.append(grid.sheet(sheet.name, bool(sheet.visibility), omissions))
    if has_revisions:
        omissions.say(REVISION_LOG)
    margins = list(dict.fromkeys(_beside_cells(stream, omissions) if book.biff_version >= 80 else ()))
    return workbook(mime, [*sheets, ["", *margins]], omissions)


def _colour(book: Any, index: int) -> str:
    return bytes(book.colour_map.get(index) or ()).hex()


def _grid(book: Any, sheet: Any) -> Grid:
    def style(font: int) -> Style:
        if font >= len(book.font_list):
            return Style()
        entry = book.font_list[font]
        return Style(entry.name, {1: 1, 2: -1}.get(entry.escapement, 0), bool(entry.struck_out))

    grid, colours = Grid(), dict(enumerate(_colour(book, font.colour_index) for font in book.font_list))
    for row in range(sheet.nrows):
        for column, cell in enumerate(sheet.row(row)):
            if cell.ctype in (xlrd.XL_CELL_EMPTY, xlrd.XL_CELL_BLANK):
                continue
            look, text = book.xf_list[cell.xf_index], cell.value
            colour = colours.get(look.font_index, "")
            if cell.ctype in (xlrd.XL_CELL_NUMBER, xlrd.XL_CELL_DATE):
                code = getattr(book.format_map.get(look.format_key), "format_str", None)
                text = cell_text(cell.value, code or BUILT_IN.get(look.format_key, ""), bool(book.datemode))
                grid.distortions.add(distortion(code or ""))
                grid.numbers[row, column] = display_of(cell.value, code or BUILT_IN.get(look.format_key, ""))
                colour = format_colour(cell.value, code or "") or colour
            elif cell.ctype == xlrd.XL_CELL_BOOLEAN:
                text = "TRUE" if cell.value else "FALSE"
            elif cell.ctype == xlrd.XL_CELL_ERROR:
                text = ERRORS.get(cell.value, "#N/A")
            changes = sheet.rich_text_runlist_map.get((row, column), ())
            base = style(look.font_index)
            starts = [
                (0, base if changes else base._replace(shift=0)),
                *((at, style(font)) for at, font in changes),
            ]
            runs = (
                (text[start:end], run_style)
                for (start, run_style), (end, _) in pairwise([*starts, (len(text), base)])
            )
            if display := joined(runs).strip():
                grid.rows[row][column] = display
                if is_red(colour):
                    grid.reds.add((row, column))
    grid.hidden_rows = {row for row, info in sheet.rowinfo_map.items() if info.hidden}
    grid.hidden_columns = {column for column, info in sheet.colinfo_map.items() if info.hidden}
    grid.merges = [(top, left, bottom - 1, right - 1) for top, bottom, left, right in sheet.merged_cells]
    for (row, column), note in sheet.cell_note_map.items():
        grid.comment(row, column, note.text)
    return grid


def _records(stream: bytes) -> Iterator[tuple[int, int, bytes]]:
    """Yield the offset, type and content of each record in the stream."""
    at = 0
    while at + 4 <= len(stream):
        kind, size = unpack_from("<HH", stream, at)
        yield at, kind, stream[at + 4 : at + 4 + size]
        at += 4 + size


def _rules(stream: bytes, book: Any) -> dict[int, list[Rule]]:
    """Return each sheet's conditional formatting rules, which xlrd ignores. See [MS-XLS] 2.4.42, 2.4.56 and 2.5.95."""
    starts, rules, sheet, areas = dict[int, int](), dict[int, list[Rule]](), 0, list[Area]()
    for at, kind, record in _records(stream):
        sheet = starts.get(at, sheet)
        if kind == _SHEET and record[5:6] == b"\0":
            starts[unpack_from("<I", record)[0]] = len(starts)
        elif kind == _AREAS:
            listed = record[14 : 14 + (len(record) - 14) // 8 * 8]
            areas = [(top, left, bottom, right) for top, bottom, left, right in iter_unpack("<4H", listed)]
        elif kind == _RULE and len(record) >= 12 + _FONT_BYTES:
            how, operator, first, second, parts, flags = unpack_from("<BBHHIH", record)
            font = 12 + (0 if not parts >> 25 & 1 else unpack_from("<H", record, 12)[0] if flags & 1 else 2)
            if parts >> 26 & 1 and (
                colour := _colour(book, int.from_bytes(record[font + 80 : font + 84], "little"))
            ):
                formulas = record[len(record) - first - second :]
                operands = [_constant(formula) for formula in (formulas[:first], formulas[first:]) if formula]
                name = dict(enumerate(OPERATORS.values(), 1)).get(operator, "") if how == 1 else ""
                rules.setdefault(sheet, []).append(Rule(areas, colour, comparison(name, operands)))
    return rules


def _constant(formula: bytes) -> str:
    """Return a formula's text if it is a single, possibly negated number.

    Return a quotation mark if the formula is a string, and "" for any other formula.
    """
    kind, size = {0x1E: ("<H", 3), 0x1F: ("<d", 9)}.get(formula[0], ("", 0))
    if kind and len(formula) >= size and formula[size:] in (b"", b"\x13"):
        return "-" * len(formula[size:]) + str(unpack_from(kind, formula, 1)[0])
    return '"' * (formula[0] == 0x17)


def _beside_cells(stream: bytes, omissions: Omissions) -> Iterator[str]:
    """Yield the page headers and footers, and count the drawings as omissions. xlrd ignores both."""
    for _, kind, record in _records(stream):
        if kind in _MARGINS and len(record) > 3:
            yield margin(
                _MARGINS[kind], record[3:].decode("utf-16-le" if record[2] & 1 else "latin-1", "replace")
            )
        elif kind == _OBJECT and len(record) > 5 and (thing := _THINGS.get(record[4])):
            omissions.count(thing)
        # Macro and chart sheets have no cell values.
        elif kind == _SHEET and len(record) > 5 and record[5] in (1, 2):
            omissions.count("macro sheet" if record[5] == 1 else "chart sheet")
