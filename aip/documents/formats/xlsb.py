"""Parses Excel's binary workbook (.xlsb), a zip archive of binary records instead of XML. [MS-XLSB] 2.3 lists their types.

anydoc 0.2.5 gives a cell as it is displayed, so that 3.03 can become 3. python-calamine 0.12 reads the code 00013 as 13 and 20%
as 0.2, and drops currencies.
"""

from __future__ import annotations

from collections.abc import Iterator
from struct import unpack_from

from aip.documents.document import Document
from aip.documents.formats.cell_values import (
    BUILT_IN,
    ERRORS,
    cell_text,
    display_of,
    distortion,
    format_colour,
)
from aip.documents.formats.grid import Grid
from aip.documents.formats.markup import Omissions
from aip.documents.formats.package import Package
from aip.documents.formats.sheets import COLUMNS_MAX, REVISION_LOG, drawings, workbook

_ROW, _SHORT_NUMBER, _SHARED_STRING, _STRING_ITEM, _FORMAT, _LOOK, _COLUMNS, _RICH_STRING = (
    0,
    2,
    7,
    19,
    44,
    47,
    60,
    62,
)
# Each pair holds the record types for a constant and for a formula's result.
_ERROR, _BOOLEAN, _NUMBER, _STRING = (
    (3, 11),
    (4, 10),
    (5, 9),
    (6, 8),
)
_PROPERTIES, _SHEET, _MERGE, _CELL_LOOKS, _COMMENT, _COMMENT_TEXT = 153, 156, 176, 617, 635, 637


def _records(package: Package, part: str) -> Iterator[tuple[int, bytes]]:
    data, at = package.open(part).read() if part else b"", 0
    while at < len(data):
        head = []
        for _ in ("kind", "size"):  # Each record begins with its type and size, as two varints.
            value = shift = 0
            while data[at] & 0x80:
                value, shift, at = value | (data[at] & 0x7F) << shift, shift + 7, at + 1
            head.append(value | data[at] << shift)
            at += 1
        yield head[0], data[at : at + head[1]]
        at += head[1]


def _string(record: bytes, at: int) -> str:
    return record[at + 4 : at + 4 + 2 * max(unpack_from("<i", record, at)[0], 0)].decode(
        "utf-16-le", "replace"
    )


def _short_number(record: bytes) -> float:
    (bits,) = unpack_from("<i", record, 8)
    value: float = (
        bits >> 2
        if bits & 2
        else unpack_from("<d", bytes(4) + (bits & ~3).to_bytes(4, "little", signed=True))[0]
    )
    return value / 100 if bits & 1 else value


def parse(package: Package, main: str, mime: str) -> Document:
    omissions, sheets, is_1904 = Omissions(), [], False
    items = _records(package, package.first(main, "sharedStrings"))
    strings = [_string(record, 1) for kind, record in items if kind == _STRING_ITEM]
    codes, looks = dict(BUILT_IN), list[str]()
    for kind, record in _records(package, package.first(main, "styles")):
        if kind == _FORMAT:
            codes[unpack_from("<H", record)[0]] = _string(record, 2)
        elif kind == _CELL_LOOKS:
            looks.clear()
        elif kind == _LOOK:
            looks.append(codes.get(unpack_from("<H", record, 2)[0], ""))
    for kind, record in _records(package, main):
        if kind == _PROPERTIES:
            is_1904 = bool(record[0] & 1)
        elif kind == _SHEET:
            id = _string(record, 8)
            name, part = _string(record, 12 + 2 * len(id)), package.target(main, id)
            omissions.place = f"sheet {name}"
            grid = _grid(package, part, strings, looks, is_1904)
            sheets.append(
                [*grid.sheet(name, bool(record[0]), omissions), *drawings(package, part, omissions)]
            )
    if package.related(main, "revisionHeaders"):
        omissions.say(REVISION_LOG)
    omissions.say(
        "Colours of fonts, conditional formatting, superscripts, strike-through, and page headers and footers "
        "of a binary workbook are not read."
    )
    return workbook(mime, sheets, omissions)


def _grid(package: Package, part: str, strings: list[str], looks: list[str], is_1904: bool) -> Grid:
    grid, row, column = Grid(), 0, 0
    for kind, record in _records(package, part):
        text = ""
        if kind == _ROW:
            (row,) = unpack_from("<I", record)
            if record[11] & 0x10:
                grid.hidden_rows.add(row)
        elif kind == _SHORT_NUMBER or kind in _NUMBER:
            value = unpack_from("<d", record, 8)[0] if kind in _NUMBER else _short_number(record)
            look = int.from_bytes(record[4:7], "little")
            text = cell_text(value, code := looks[look] if look < len(looks) else "", is_1904)
            grid.distortions.add(distortion(code))
            if grid.gives_cells:
                grid.numbers[row, unpack_from("<I", record)[0]] = display_of(value, code)
            if format_colour(value, code) == "red":
                grid.reds.add((row, unpack_from("<I", record)[0]))
        elif kind == _SHARED_STRING:
            text = strings[unpack_from("<I", record, 8)[0]]
        elif kind in _STRING or kind == _RICH_STRING:
            text = _string(record, 8 + (kind == _RICH_STRING))
        elif kind in _BOOLEAN:
            text = "TRUE" if record[8] else "FALSE"
        elif kind in _ERROR:
            text = ERRORS.get(record[8], "#N/A")
        elif kind == _COLUMNS and record[16] & 1:
            first, last = unpack_from("<II", record)
            grid.hidden_columns.update(range(first, min(last + 1, COLUMNS_MAX)))
        elif kind == _MERGE:
            top, bottom, left, right = unpack_from("<4I", record)
            grid.merges.append((top, left, bottom, right))
        elif 12 <= kind <= 18:
            raise ValueError("the sheet uses undocumented cell records that have no column number")
        if text := text.strip():
            grid.rows[row][unpack_from("<I", record)[0]] = text
    for kind, record in _records(package, package.first(part, "comments")):
        if kind == _COMMENT:
            row, _, column = unpack_from("<3I", record, 4)
        elif kind == _COMMENT_TEXT:
            grid.comment(row, column, _string(record, 1))
    return grid
