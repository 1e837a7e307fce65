"""Excel before 2007, by xlrd."""

from __future__ import annotations

import io
from collections.abc import Iterator
from itertools import pairwise
from struct import unpack_from
from typing import Any

import xlrd

from aip.documents.document import Document, Refusal
from aip.documents.formats.cell_values import BUILT_IN, ERRORS, cell_text, distortion
from aip.documents.formats.grid import Grid
from aip.documents.formats.markup import Omissions, Style, is_red, joined
from aip.documents.formats.sheets import margin, workbook

# Records and kinds of objects, as in [MS-XLS] 2.3 and 2.5.143.
_MARGINS, _OBJECT = {0x14: "header", 0x15: "footer"}, 0x5D
_THINGS = (
    {5: "chart", 6: "text frame", 8: "picture"}
    | dict.fromkeys((11, 12, 18), "form control")
    | dict.fromkeys((2, 3, 9, 30), "shape")
)


def parse(stream: bytes, mime: str) -> Document:
    """Read the stream `Workbook` of a compound file."""
    try:
        book = xlrd.open_workbook(
            file_contents=stream, formatting_info=True, ragged_rows=True, logfile=io.StringIO()
        )
    except xlrd.XLRDError as error:
        if "encrypted" in str(error):
            raise Refusal("encrypted") from None
        raise
    omissions = Omissions()
    sheets = [
        _grid(book, one, omissions).sheet(one.name, bool(one.visibility), omissions) for one in book.sheets()
    ]
    margins = list(dict.fromkeys(_beside_cells(stream, omissions) if book.biff_version >= 80 else ()))
    return workbook(mime, [*sheets, ["", *margins]], omissions)


def _grid(book: Any, sheet: Any, omissions: Omissions) -> Grid:
    def style(font: int) -> Style:
        if font >= len(book.font_list):
            return Style()
        found = book.font_list[font]
        return Style(found.name, {1: 1, 2: -1}.get(found.escapement, 0), bool(found.struck_out))

    colours = (bytes(book.colour_map.get(one.colour_index) or ()).hex() for one in book.font_list)
    grid, reds = Grid(), {at for at, one in enumerate(colours) if is_red(one)}
    for row in range(sheet.nrows):
        for column, cell in enumerate(sheet.row(row)):
            if cell.ctype in (xlrd.XL_CELL_EMPTY, xlrd.XL_CELL_BLANK):
                continue
            look, text = book.xf_list[cell.xf_index], cell.value
            if cell.ctype in (xlrd.XL_CELL_NUMBER, xlrd.XL_CELL_DATE):
                code = getattr(book.format_map.get(look.format_key), "format_str", None)
                text = cell_text(cell.value, code or BUILT_IN.get(look.format_key, ""), bool(book.datemode))
                grid.distortions.add(distortion(code or ""))
            elif cell.ctype == xlrd.XL_CELL_BOOLEAN:
                text = "TRUE" if cell.value else "FALSE"
            elif cell.ctype == xlrd.XL_CELL_ERROR:
                text = ERRORS.get(cell.value, "#N/A")
            changes = sheet.rich_text_runlist_map.get((row, column), ())
            own = style(look.font_index)
            starts = [
                (0, own if changes else own._replace(shift=0)),
                *((at, style(font)) for at, font in changes),
            ]
            runs = (
                (text[start:end], one) for (start, one), (end, _) in pairwise([*starts, (len(text), own)])
            )
            if shown := joined(runs).strip():
                grid.rows[row][column] = shown
                if look.font_index in reds:
                    omissions.colours([shown], ["red"])
    grid.hidden_rows = {row for row, one in sheet.rowinfo_map.items() if one.hidden}
    grid.hidden_columns = {column for column, one in sheet.colinfo_map.items() if one.hidden}
    grid.merges = [(top, left, bottom - 1, right - 1) for top, bottom, left, right in sheet.merged_cells]
    for (row, column), note in sheet.cell_note_map.items():
        grid.comment(row, column, note.text)
    return grid


def _beside_cells(stream: bytes, omissions: Omissions) -> Iterator[str]:
    """Give the headers and footers and count the drawings, which xlrd passes over."""
    at = 0
    while at + 4 <= len(stream):
        kind, size = unpack_from("<HH", stream, at)
        record, at = stream[at + 4 : at + 4 + size], at + 4 + size
        if kind in _MARGINS and len(record) > 3:
            yield margin(
                _MARGINS[kind], record[3:].decode("utf-16-le" if record[2] & 1 else "latin-1", "replace")
            )
        elif kind == _OBJECT and len(record) > 5 and (thing := _THINGS.get(record[4])):
            omissions.count(thing)
        elif kind == 0x85 and len(record) > 5 and record[5] in (1, 2):  # A sheet without a grid of values.
            omissions.count("macro sheet" if record[5] == 1 else "chart sheet")
