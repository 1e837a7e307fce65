"""Writes rows as CSV, an Excel workbook, JSON Lines or Parquet, holding few of them in memory at a time.

Text stays text in a spreadsheet. A workbook's cells have types, so no text becomes a formula, a number or a date. CSV has no
types, so a text that a spreadsheet would run as a formula gets an apostrophe before it (OWASP, "CSV Injection").

Excel keeps 15 digits of a number, so a longer integer is written as text. It keeps 32,767 characters of a cell, so a longer text
is cut and marked. The other formats change and cut nothing. Lists and maps are JSON text, except in JSON Lines.
"""

from __future__ import annotations

import csv
import io
import json
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from datetime import datetime
from importlib.util import find_spec
from itertools import chain
from typing import IO, Any

from ...errors import UsageError
from ..system.extras import missing
from .spreadsheet import FORMULA

MEDIA_TYPES = {
    "csv": "text/csv",
    "xlsx": "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet",
    "jsonl": "application/jsonl",
    "parquet": "application/vnd.apache.parquet",
}
CELL_CHARS_MAX = 32_767  # Excel counts UTF-16 code units.
SHEET_ROWS_MAX = 1_048_576
EXACT_MAX = 10**15 - 1  # Excel and a 64-bit float keep every integer up to this one.
GROUP_CELLS_MAX = 200_000  # A Parquet row group ends at this many cells, or at `GROUP_CHARS_MAX`.
GROUP_CHARS_MAX = 16 * 2**20
_LIBRARIES = {"xlsx": "xlsxwriter", "parquet": "pyarrow"}
_NEGATIVE = re.compile(r"-[0-9]+(\.[0-9]+)?")

Kinds = Mapping[str, set[str]]
"""The columns in order, each with the `kind_of` all its values."""


def kind_of(value: Any) -> str:
    if type(value) is int and abs(value) > EXACT_MAX:
        return "long" if -(2**63) <= value < 2**63 else "str"
    return type(value).__name__


def check_format(format: str) -> None:
    """Raise `UsageError` for an unknown format, or `ExtraMissing` if its library is not installed."""
    if format not in MEDIA_TYPES:
        endings = ", ".join(f".{known}" for known in MEDIA_TYPES)
        raise UsageError(
            f"cannot write a table as {format[:20]!r}: the formats are {endings}",
            hint="let the file's name end in one of these",
        )
    if format in _LIBRARIES and not find_spec(_LIBRARIES[format]):
        raise missing("tables", f"writing .{format}", "write .csv or .jsonl")


def write_table(
    file: IO[bytes], format: str, kinds: Kinds, rows: Iterable[Sequence[Any]], *, has_bom: bool = True
) -> int:
    """Write a header and the rows, and return the number of cells that were cut. Times must be in UTC.

    Excel reads a CSV file as UTF-8 only if it `has_bom`, a byte order mark.
    """
    if format == "xlsx":
        return _write_xlsx(file, kinds, rows)
    if format == "parquet":
        _write_parquet(file, kinds, rows)
    elif format == "jsonl":
        file.writelines(f"{_json(dict(zip(kinds, row, strict=True)))}\n".encode() for row in rows)
    else:
        text = io.TextIOWrapper(file, "utf-8-sig" if has_bom else "utf-8", newline="")
        csv.writer(text).writerows(map(_csv_cell, row) for row in chain([[*kinds]], rows))
        text.detach()
    return 0


def _json(value: Any) -> str:
    return json.dumps(value, ensure_ascii=False, default=_text)


def _text(value: Any) -> str:
    if isinstance(value, datetime):
        return value.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    return value if isinstance(value, str) else _json(value)


def unguarded(cell: Any) -> Any:
    """Return a cell of a CSV file that was written here, without the apostrophe that guards a formula."""
    return cell[1:] if isinstance(cell, str) and cell[:1] == "'" and _needs_guard(cell[1:]) else cell


def _needs_guard(text: str) -> bool:
    # A text that looks guarded already gets another apostrophe, so that `unguarded` can always remove one.
    return text.lstrip("'").lstrip().lstrip("\ufeff").startswith(FORMULA) and not _NEGATIVE.fullmatch(text)


def _csv_cell(value: Any) -> str:
    if isinstance(value, str) and _needs_guard(value):
        return f"'{value}"
    return "" if value is None else _text(value)


def _write_xlsx(file: IO[bytes], kinds: Kinds, rows: Iterable[Sequence[Any]]) -> int:
    import xlsxwriter

    options = {"constant_memory": True, "use_zip64": True, "remove_timezone": True}
    with xlsxwriter.Workbook(file, options | {"default_date_format": "yyyy-mm-dd hh:mm:ss"}) as book:
        sheet, cut = book.add_worksheet(), 0
        sheet.freeze_panes(1, 0)
        sheet.set_row(0, None, book.add_format({"bold": True}))
        for column, name in enumerate(kinds):
            sheet.set_column(
                column, column, min(max(len(name) + 2, 20 if kinds[name] - {"int", "float"} else 10), 40)
            )
        for number, row in enumerate(chain([[*kinds]], rows)):
            if number >= SHEET_ROWS_MAX:
                raise UsageError(
                    f"too many rows for a sheet: limit {SHEET_ROWS_MAX:,}", hint="write .csv or .parquet"
                )
            for column, value in enumerate(row):
                if kind_of(value) in ("NoneType", "bool", "int", "float", "datetime"):
                    sheet.write(number, column, value)
                    continue
                whole = _text(value)
                text = _within_cell(whole)
                cut += text is not whole
                if text.startswith("<r>") and text.endswith(
                    "</r>"
                ):  # XlsxWriter would take this text for XML of its own.
                    sheet.write_rich_string(number, column, "<", "r", text[2:])
                elif text:
                    sheet.write_string(number, column, text)
    return cut


def _within_cell(text: str) -> str:
    if len(text) <= CELL_CHARS_MAX // 2 or len(units := text.encode("utf-16-le")) <= 2 * CELL_CHARS_MAX:
        return text
    mark = f"… [cut: {len(text):,} characters in all]"
    return units[: 2 * (CELL_CHARS_MAX - len(mark))].decode("utf-16-le", "ignore") + mark


def _write_parquet(file: IO[bytes], kinds: Kinds, rows: Iterable[Sequence[Any]]) -> None:
    import pyarrow
    from pyarrow import parquet

    # A column gets the first type that holds all its values exactly, or else is text.
    types = (
        ({"int", "long"}, pyarrow.int64()),
        ({"int", "float"}, pyarrow.float64()),
        ({"bool"}, pyarrow.bool_()),
        ({"datetime"}, pyarrow.timestamp("us", "UTC")),
    )
    text = pyarrow.string()
    schema = pyarrow.schema(
        (name, next((type for held, type in types if found and found <= held), text))
        for name, found in kinds.items()
    )
    with parquet.ParquetWriter(file, schema) as writer:
        for group in _groups(rows, [field.type == text for field in schema]):
            writer.write_table(pyarrow.table([*zip(*group, strict=True)], schema=schema))


def _groups(rows: Iterable[Sequence[Any]], is_text: Sequence[bool]) -> Iterator[list[list[Any]]]:
    group, chars = list[list[Any]](), 0
    for row in rows:
        group.append(
            [
                _text(value) if wanted and value is not None else value
                for value, wanted in zip(row, is_text, strict=True)
            ]
        )
        chars += sum(len(value) for value in group[-1] if isinstance(value, str))
        if len(group) * len(row) >= GROUP_CELLS_MAX or chars >= GROUP_CHARS_MAX:
            yield group
            group, chars = [], 0
    if group:
        yield group
