"""Reads the cells of a table from CSV, a workbook, JSON Lines or Parquet. `table_values.py` gives them their types.

    table = read_table(data, "claims.csv", TableOptions(), wanted={"amount"})    # or raises `TableInvalid`

Rows have the numbers that a spreadsheet shows, and blank ones are left out. The header is the row with the most `wanted` names,
so titles may stand above it. Nothing that changes the set of rows is guessed: a workbook with several filled sheets, or with
hidden rows, is refused unless the options choose. Workbooks go through the parser process of `reader.py`, since calamine reads
the code 00042 as 42, and does not tell hidden rows.
"""

from __future__ import annotations

import contextlib
import csv
import io
import json
import re
from collections.abc import Collection, Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from decimal import Decimal
from itertools import islice
from typing import Any, NamedTuple

from aip.base.formats.text_file import NotText, decoded, stray
from aip.base.system.extras import missing
from aip.documents import mime
from aip.documents.document import AS_STORED, Display
from aip.documents.reader import FILE_BYTES_MAX, Reader, Unreadable
from aip.errors import UsageError
from aip.storage.settings import DEFAULT_LIMITS

ROWS_MAX = DEFAULT_LIMITS.fan_out_max
CELLS_MAX = 3_000_000  # A run keeps its table in memory, where this many cells take about 300 MiB.
TITLE_ROWS_MAX = 20  # The most rows above the header.
DELIMITERS = ",;\t|"
WORKBOOKS = (mime.EXCEL, mime.OPEN_DOCUMENTS[1], mime.STREAMS["Workbook"], mime.STREAMS["EncryptedPackage"])
# These columns tell a table that `aip run export` has written.
EXPORT_COLUMNS = frozenset({"index", "state", "waits_for", "attempts", "took_s", "cost_usd"})
NUMBER = re.compile(r"[-+($€£ ]*\d[\d.,' ]*[-)$€£]*")

_FAULT = re.compile(
    r"#(?:N/A|NV|DIV/0!|NAME\?|[A-ZÜ_]{3,12}!|#{2,})|Err:\d{3}|\[not (?:calculated|read).*", re.S
)
_PROTECTED = re.compile(r'="([^"]*)"')  # Programs write a code in this form so that Excel keeps its zeros.

Row = tuple[int, list[Any]]


class TableInvalid(UsageError):
    """A table cannot be read, or its rows do not fit the plan. `details["mistakes"]` lists each one's row, column and message."""

    code = "input.table_invalid"


class Stored(str):
    """The text of a number that a workbook stores as a number. Its decimal mark is a point, and a unit may follow."""

    __slots__ = ("display",)
    display: Display

    @classmethod
    def of(cls, text: str, display: list[Any]) -> Stored:
        stored = cls(text)
        stored.display = Display(*display) if display else AS_STORED
        return stored


class Fault(NamedTuple):
    """A cell that has no usable value."""

    text: str
    reason: str


@dataclass(frozen=True, slots=True)
class TableOptions:
    """The settings that a table's file may leave open. They are the keys of an input of `type: table`."""

    sheet: str = ""
    encoding: str = ""
    decimal: str = ""
    date_order: str = ""
    hidden_rows: str = ""
    columns: Mapping[str, str] = field(default_factory=dict)  # Maps a field to the header of its column.
    ignore: Collection[str] = ()
    real_rows: Collection[str] = ()  # A row with one of these texts is no row of totals.


class Table(NamedTuple):
    name: str
    header: list[str]
    rows: list[Row]  # Each row has one cell for each name in the header. An empty cell is None.
    row_word: str = "row"
    delimiter: str = ""  # Only CSV has one.


def column_key(name: str) -> str:
    """Return the form in which names of columns are compared: `Claim ID` is `claim_id`."""
    return re.sub(r"[\W_]+", "", name.casefold()) or name


def read_table(data: bytes, name: str, options: TableOptions, wanted: Collection[str] = ()) -> Table:
    """Read a file, whose content tells its format. `wanted` has the `column_key` of each column that the caller looks for."""
    if len(data) > FILE_BYTES_MAX:
        raise Unreadable.of(name, "oversized")
    wanted = {*wanted, *map(column_key, EXPORT_COLUMNS - {"index", "state", "attempts"})}
    if data.startswith(b"PAR1") and data.endswith(b"PAR1"):
        return of_records(name, _parquet_records(data, name))
    if (kind := mime.mime_of(data, "table.csv")) in WORKBOOKS:
        return _below_header(name, _sheet_rows(data, name, options), wanted)
    if kind != "text/csv" or data.startswith(b"PAR1"):
        raise TableInvalid(
            f"{name} is not a table, or is damaged", hint="save it as CSV, Excel, JSON Lines or Parquet"
        )
    text = _text(data, name, options.encoding)
    if text.startswith("```") and (fence := stray(text[:3])):
        raise TableInvalid(f"{name} begins with {fence.message}", hint=fence.hint)
    if re.match(r"\s*(\{|\[\s*[{\]])", text) or (
        name.lower().endswith((".jsonl", ".ndjson")) and text.strip()
    ):
        return of_records(name, _json_records(text, name), "row" if text.lstrip()[0] == "[" else "line")
    # Excel does not show the line that declares the delimiter, so that line has no row number.
    declared = re.match(r'(?i)"?sep=([^\r\n"])"?[ ,;\t]*(?:\r\n?|\n)', text)
    text = text[declared.end() if declared else 0 :].removesuffix("\x1a")
    delimiter = declared[1] if declared else max(DELIMITERS, key=lambda mark: _fit(text, mark, wanted))
    return _below_header(name, _csv_rows(text, name, delimiter), wanted)._replace(delimiter=delimiter)


def of_records(name: str, records: Iterable[tuple[int, Any]], row_word: str = "row") -> Table:
    """Return the table of numbered maps. Its columns are the keys of all of them."""
    rows, names = list(islice(records, ROWS_MAX + 1)), dict[str, None]()
    for number, record in rows:
        if not isinstance(record, Mapping) or not all(isinstance(key, str) for key in record):
            raise TableInvalid(
                f"{name}, {row_word} {number} is not a map of names to values",
                hint='write it like {"id": "A1"}',
            )
        names |= dict.fromkeys(record)
    _check_size(name, len(rows), len(names))
    return Table(
        name, list(names), [(number, [*map(record.get, names)]) for number, record in rows], row_word
    )


def _check_size(name: str, rows: int, columns: int) -> None:
    if rows > ROWS_MAX or rows * columns > CELLS_MAX:
        raise TableInvalid(
            f"{name} is too large: the limits are {ROWS_MAX:,} rows and {CELLS_MAX:,} cells",
            hint="split it, and submit each part",
        )


def _text(data: bytes, name: str, encoding: str) -> str:
    # UTF-8 comes first, since a code page would read any bytes, while hardly any other text is valid UTF-8.
    with contextlib.suppress(NotText):
        return decoded(data)
    try:
        return decoded(data, encoding)
    except NotText as error:
        hint = "save it as CSV UTF-8, or give the input its `encoding`, which is cp1252 for Excel in Western countries"
        raise TableInvalid(f"{name}, line {error.line}: {error.message}", hint=hint) from None


def _matches(cells: Iterable[Any], wanted: Collection[str]) -> int:
    return len({key for cell in cells if isinstance(cell, str) and (key := column_key(cell)) in wanted})


def _below_header(name: str, rows: Iterator[Row], wanted: Collection[str]) -> Table:
    filled = list(islice((row for row in rows if any(row[1])), ROWS_MAX + TITLE_ROWS_MAX + 2))
    if not filled:
        raise TableInvalid(f"{name} is empty", hint="a table begins with a row that names its columns")
    top = [
        (row, [cell.text if isinstance(cell, Fault) else cell for cell in cells])
        for row, cells in filled[: TITLE_ROWS_MAX + 1]
    ]
    at = max(
        range(len(top)),
        key=lambda index: (_matches(top[index][1], wanted), sum(map(bool, top[index][1])) > 1),
    )
    (number, names), body = top[at], filled[at + 1 :]
    width = max(index for index, cell in enumerate(names) if cell) + 1
    _check_size(name, len(body), width)
    # An unquoted comma in an amount shifts the later cells. If the last of them is empty, only the row's length shows that.
    length = max(len(names), min((len(cells) for _, cells in body), default=0))
    for row, cells in body:
        if any(cells[width:]) or len(cells) > length:
            raise TableInvalid(
                f"{name}, row {row} has more cells than the header in row {number} has names",
                hint="name each column, and put a value that contains the delimiter in double quotes",
            )
    header = [" ".join(str(cell or f"column {index}").split()) for index, cell in enumerate(names[:width], 1)]
    rows_below = [(row, (cells + [None] * width)[:width]) for row, cells in body if cells != names]
    used = [index for index in range(width) if names[index] or any(cells[index] for _, cells in rows_below)]
    if len(used) < width:
        rows_below = [(row, [cells[index] for index in used]) for row, cells in rows_below]
    return Table(name, [header[index] for index in used], rows_below)


def _cell(text: str) -> str | Fault | None:
    text = text.strip().removeprefix("\ufeff")
    if text[:1] in "#E[" and _FAULT.fullmatch(text):
        return Fault(text, "is an error of the spreadsheet: correct it, and save the file again")
    return (match[1] if text[:1] == "=" and (match := _PROTECTED.fullmatch(text)) else text) or None


def _reader(text: str, delimiter: str, strict: bool = False) -> Iterator[list[str]]:
    return csv.reader(
        io.StringIO(text, newline=""), delimiter=delimiter, skipinitialspace=True, strict=strict
    )


def _fit(text: str, delimiter: str, wanted: Collection[str]) -> tuple[int, int]:
    top = list(islice(filter(any, _reader(text[: csv.field_size_limit()], delimiter)), TITLE_ROWS_MAX + 1))
    return max((_matches(cells, wanted) for cells in top), default=0), len(top[0]) if top else 0


def _holds_rows(cells: list[str], delimiter: str) -> bool:
    """Return whether a row, if its quotes were plain text, would be several rows with a number in the same column."""
    if not any("\n" in cell or "\r" in cell for cell in cells):
        return False
    text = delimiter.join(cell if cell.splitlines()[1:] else cell.replace(delimiter, "") for cell in cells)
    first, *others = (line.split(delimiter) for line in re.split("[\r\n]+", text))
    pairs = (
        pair for line in others if len(line) == len(cells) > 1 for pair in zip(first, line, strict=False)
    )
    return any(all(map(NUMBER.fullmatch, pair)) for pair in pairs)


def _csv_rows(text: str, name: str, delimiter: str) -> Iterator[Row]:
    number, before, cells = 0, 0, list[str]()
    try:
        for number, following in enumerate(_reader(text, delimiter, strict=True), 1):
            before, cells = len(cells), following
            if _holds_rows(cells, delimiter):
                raise TableInvalid(
                    f"{name}, row {number} has a quoted cell that holds whole rows, so a quote seems to be unclosed",
                    hint='write a text with a quote like "24"" screen"; if the cell is right, save the table as .xlsx',
                )
            yield number, list(map(_cell, cells))
    except csv.Error as error:
        raise TableInvalid(
            f"{name}, row {number + 1} is not valid CSV: {error}",
            hint='close each quote, and write "" for one within a text',
        ) from None
    if len(cells) < before and any(map(str.strip, cells)) and text[-1] not in "\r\n":
        raise TableInvalid(f"{name} ends in the middle of row {number}", hint="save or download it again")


def _sheet_rows(data: bytes, name: str, options: TableOptions) -> Iterator[Row]:
    with contextlib.closing(Reader()) as reader:
        sheets = {sheet["name"]: sheet for sheet in reader.sheets(data, name)}
    shown = [title for title, sheet in sheets.items() if sheet["rows"] and not sheet["is_hidden"]]
    if options.sheet not in sheets and (options.sheet or len(shown) != 1):
        fault = (
            f"has no sheet {options.sheet!r}"
            if options.sheet
            else f"has {len(shown)} visible sheets with cells"
        )
        raise TableInvalid(f"{name} {fault}", hint=f"give the input its `sheet`: one of {', '.join(sheets)}")
    sheet = sheets[options.sheet or shown[0]]
    hidden = set(sheet["hidden_rows"])
    merged = {(top, left) for top, left, bottom, _ in sheet["merges"] if bottom > top}
    width = max((len(cells) for _, cells in sheet["rows"]), default=0)
    for row, texts in sheet["rows"]:
        if row in hidden and not options.hidden_rows:
            raise TableInvalid(
                f"{name}, row {row + 1} is hidden or filtered out",
                hint="show all rows, or give the input `hidden_rows: include` or `hidden_rows: skip`",
            )
        cells: list[Any] = [None] * width
        for column, given in enumerate(texts):
            cell = _cell(text := given if isinstance(given, str) else given[0])
            if text.count("~~") > 1:
                cell = Fault(text.replace("~~", ""), "is struck through: delete it, or remove the line")
            elif cell and (row, column) in merged:
                cell = Fault(text, "is merged with the cells below it: give each row its own value")
            cells[column] = (
                Stored.of(cell, given[1:]) if isinstance(cell, str) and not isinstance(given, str) else cell
            )
        if row not in hidden or options.hidden_rows == "include":
            yield row + 1, cells


def _json_records(text: str, name: str) -> Iterator[tuple[int, Any]]:
    def without_twins(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
        if len(fields := dict(pairs)) < len(pairs):
            raise ValueError("an object has the same key twice")
        return fields

    decoder = json.JSONDecoder(object_pairs_hook=without_twins, parse_float=Decimal)
    line, start, end, between = 1, 0, 0, re.compile(r"[\s\ufeff]*")
    text = text.replace("\r\n", "\n").replace("\r", "\n")
    while (gap := between.match(text, end)) and gap.end() < len(text):
        line, start = line + text.count("\n", start, gap.end()), gap.end()
        try:
            value, end = decoder.raw_decode(text, start)
        except (ValueError, RecursionError) as error:
            raise TableInvalid(
                f"{name}, line {line} is not valid JSON: {error}", hint="write one object on each line"
            ) from None
        yield from enumerate(value, 1) if isinstance(value, list) else [(line, value)]


def _parquet_records(data: bytes, name: str) -> Iterator[tuple[int, Any]]:
    try:
        import pyarrow.parquet
    except ImportError:
        raise missing("tables", "reading Parquet", "save the table as CSV") from None
    number = size_bytes = 0
    try:
        file = pyarrow.parquet.ParquetFile(io.BytesIO(data))
        _check_size(name, file.metadata.num_rows, file.metadata.num_columns)
        if len(set(names := file.schema_arrow.names)) < len(names):
            raise TableInvalid(f"{name} has two columns with the same name", hint="rename one")
        for batch in file.iter_batches(
            256, columns=[key for key in names if not key.startswith("__index_level_")]
        ):
            if (size_bytes := size_bytes + batch.nbytes) > 2 * FILE_BYTES_MAX:
                raise Unreadable.of(name, "bomb")
            # As a Python float, a float32 of 0.1 would be 0.10000000149.
            narrow = [column.name for column in batch.schema if column.type == pyarrow.float32()]
            records = batch.to_pylist()
            for key in narrow:
                for record, digits in zip(records, batch[key].cast("string").to_pylist(), strict=True):
                    record[key] = digits and float(digits)
            yield from enumerate(records, number + 1)
            number += len(records)
    except (pyarrow.ArrowException, OSError, ValueError) as error:
        raise TableInvalid(
            f"{name} is not valid Parquet: {error}", hint="save or download it again"
        ) from None
