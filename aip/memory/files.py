"""Reads and writes the JSON Lines and CSV files of `aip memory import` and `export`. Each record carries its line number.

JSON input may also be one array, indented objects, or the output of `export -o json`. CSV input needs a header line, which may
follow a title. Its delimiter may be a comma, semicolon, tab or `|`.

On export, a cell that a spreadsheet would run as a formula gets a leading apostrophe. If the formula already has leading
apostrophes, it gets one more, so that an import can always remove exactly one.
"""

from __future__ import annotations

import csv
import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from itertools import chain, islice
from typing import Any

from ..base.formats.spreadsheet import csv_row, formula_safe
from ..base.formats.text_file import NotText, decoded, encoding_named, stray
from ..errors import InvalidPayload

COLUMNS = (
    *("id", "at", "person", "speaker", "session", "text", "importance", "pinned", "labels"),
    *("replaced_by", "sources", "earlier", "run", "subject", "relation", "object", "source"),
)
DELIMITERS = ",;\t|"
LINE_CHARS_MAX = 2**22  # The maximum length of a CSV line, far more than a row with the longest texts needs.
TITLE_LINES_MAX = 20  # The maximum number of title lines above the header.

Record = tuple[int, dict[str, Any]]

_JSON = re.compile(r"\s*(\{|\[\s*[{\]])")
_LINE = re.compile(r"[^\r\n]*(?:\r\n|\r|\n)|[^\r\n]+")
# Matches a JSON string. The group is set if the chunk ends inside the string.
_TEXT = re.compile(r'"(?:[^"\\]++|\\.)*+(?:"|(\\?)\Z)', re.DOTALL)
_BETWEEN = re.compile(r"[\s,\ufeff]*")  # Concatenated files may each have a byte order mark.


def at_line(line: int, message: str, hint: str = "") -> InvalidPayload:
    return InvalidPayload(f"line {line}: {message}", hint=hint or "correct or delete the row")


def text_of(data: bytes, encoding: str = "") -> str:
    if data.startswith((b"PK\x03\x04", b"\xd0\xcf\x11\xe0", b"\x1f\x8b")):
        raise InvalidPayload("this is a workbook or an archive", hint="save it as CSV, or unpack it")
    if encoding and not encoding_named(encoding):
        raise InvalidPayload(f"unknown encoding: {encoding}", hint="check --encoding")
    try:
        return decoded(data, encoding)
    except NotText as error:
        hint = "check --encoding" if encoding else f"{error.hint}, or name its --encoding, such as cp1252"
        raise at_line(error.line, error.message, hint) from None


def looks_like_json(text: str) -> bool:
    return _JSON.match(text) is not None


def json_records(text: str) -> Iterator[Record]:
    text = text.replace("\r\n", "\n").replace("\r", "\n").rstrip()
    if text.lstrip().startswith("[") and text.endswith("]"):
        text = text[:-1].replace("[", " ", 1)
    decoder, line, start, end = json.JSONDecoder(object_pairs_hook=_object), 1, 0, 0
    while (between := _BETWEEN.match(text, end)) and between.end() < len(text):
        line, start = line + text.count("\n", start, between.end()), between.end()
        try:
            value, end = decoder.raw_decode(text, start)
        except json.JSONDecodeError as error:
            if problem := stray(text[error.pos : error.pos + 1]):
                raise at_line(error.lineno, f"invalid JSON: {problem.message}", problem.hint) from None
            raise at_line(
                line, f"invalid JSON: {error.msg} (line {error.lineno}, column {error.colno})"
            ) from None
        except (ValueError, RecursionError) as error:
            raise at_line(line, f"invalid JSON: {error}") from None
        rows = [value]
        is_document = isinstance(value, dict) and value.keys() == {"items", "relations"}
        if is_document and all(isinstance(part, list) for part in value.values()):
            rows = [*value["items"], *value["relations"]]
        for row in rows:
            if not isinstance(row, dict):
                raise at_line(line, "the row is not a JSON object", 'write it like {"text": "…"}')
            yield line, row


def json_rows(pieces: Iterable[str]) -> Iterator[None]:
    """Yield once at the start of each JSON row. Only braces are tracked, so even a one-line file needs little memory."""
    depth, row_depth, unended = 0, 0, ""
    for piece in pieces:
        row_depth = row_depth or (2 if re.match(r'\s*\{\s*"(items|relations)"\s*:\s*\[', piece) else 1)
        parts = _TEXT.split(unended + piece)
        unended = '"' + parts[-2] if len(parts) > 1 and parts[-2] is not None else ""
        for brace in re.findall("[{}]", "".join(parts[::2])):
            depth += 1 if brace == "{" else -1
            if brace == "{" and depth == row_depth:
                yield


def _lines(pieces: Iterable[str]) -> Iterator[str]:
    last = ""
    for piece in pieces:
        for number, match in enumerate(_LINE.finditer(last + piece)):
            if number:
                yield last
            if len(last := match[0]) > LINE_CHARS_MAX:
                raise InvalidPayload(
                    f"a line is too long: the limit is {LINE_CHARS_MAX} characters", hint="split it"
                )
    yield last


def _object(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(fields := dict(pairs)) < len(pairs):
        raise ValueError("an object has the same key twice")
    return fields


def csv_records(text: str | Iterable[str], known: Callable[[Sequence[str]], int]) -> Iterator[Record]:
    """Yield the CSV rows below the header.

    `known` returns how many of a line's cells are field names, or 0 if the line cannot be the header.
    """
    lines = _lines([text] if isinstance(text, str) else text)
    above, delimiter, header = _header(first := list(islice(lines, TITLE_LINES_MAX + 1)), known)
    if first[0].startswith("```") and (fence := stray(first[0])):  # The closing fence would become a row.
        raise at_line(1, fence.message, fence.hint)
    if len(named := [name for name in header if name]) > len(set(named)):
        raise at_line(above, "two columns have the same name", "rename or delete one")
    is_export = set(COLUMNS) <= set(header)
    reader = csv.reader(chain(first[above:], lines), delimiter=delimiter, skipinitialspace=True, strict=True)
    line = above + 1
    try:
        for cells in reader:
            plain = [cell.strip().removeprefix("\ufeff") for cell in cells]
            if any(plain[len(header) :]):
                message = f"too many cells: {len(cells)}, and the header has {len(header)}"
                raise at_line(line, message, f"put a text with {delimiter!r} in double quotes")
            if any(plain) and plain != header:
                yield line, dict(zip(header, map(_unescaped, cells) if is_export else plain, strict=False))
            line = above + reader.line_num + 1
    except csv.Error as error:
        raise at_line(
            line, f"invalid CSV: {error}", 'close each quote, and write "" for one within a text'
        ) from None


def _header(lines: Sequence[str], known: Callable[[Sequence[str]], int]) -> tuple[int, str, list[str]]:
    """Find the header line, which names the most known fields. Returns its line number, delimiter and names."""
    most, best = 0, None
    for number, line in enumerate(lines, 1):
        for delimiter in DELIMITERS:
            cells = next(
                csv.reader([line[: csv.field_size_limit()]], delimiter=delimiter, skipinitialspace=True)
            )
            names = [cell.strip() for cell in cells]
            if (count := known(names)) > most:
                most, best = count, (number, delimiter, names)
        if most > 1:  # A single matching word may just be a title.
            break
    if best is None:
        raise at_line(
            1, "no column is named text", "add a header such as person,at,text, or pass --column text=NAME"
        )
    return best


def csv_lines(rows: Iterable[Mapping[str, Any]]) -> Iterator[str]:
    """Yield items and relations as CSV lines, starting with the byte order mark that Excel needs to read UTF-8."""
    yield "\ufeff" + ",".join(COLUMNS) + "\n"
    for row in rows:
        yield csv_row(_cell(row.get(name, "")) for name in COLUMNS).decode()


def _cell(value: object) -> str:
    if not isinstance(value, str):
        return json.dumps(value, ensure_ascii=False)
    return f"'{value}" if _is_formula(value) else value


def _unescaped(cell: str) -> str:
    return cell[1:] if cell.startswith("'") and _is_formula(cell) else cell


def _is_formula(text: str) -> bool:
    # Use `formula_safe` only to see whether it adds a prefix. Its result is not kept, because it drops line breaks.
    return len(formula_safe(text)) > len(text)
