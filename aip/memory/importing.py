"""Imports a file into a memory: `read` checks every row, then `send` passes them to `remember` and `relate` in batches.

Guarantees
  - A file with an invalid row is refused before the first call.
  - Repeating a complete or interrupted import adds only the missing rows (`Contents.decide_rows`).
  - If the file marks an item as replaced, no search finds it, even before the replacement is imported.
  - Items get new ids, and references to them are updated. So erasing an item still erases its summaries and relations.
"""

from __future__ import annotations

import codecs
import io
import json
import re
import unicodedata
from collections import Counter
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime, tzinfo
from functools import partial
from itertools import chain, islice
from typing import IO, Any, NamedTuple, cast

import msgspec

from ..base.formats.text_file import encoding_named, marked_encoding
from ..errors import InvalidPayload
from .contents import (
    BYTES_MAX,
    ITEMS_MAX,
    RELATIONS_MAX,
    RELATIONS_OF_ONE_MAX,
    TEXTS_MAX,
    digest_of,
    is_among,
)
from .files import COLUMNS, Record, at_line, csv_records, json_records, json_rows, looks_like_json
from .items import UNKNOWN, Item
from .rows import ItemRow, RelationRow, Time, relation_of, said_of

FILE_BYTES_MAX = 2 * BYTES_MAX  # Large enough for the export of a full memory.
ROWS_MAX = ITEMS_MAX + RELATIONS_MAX
PIECE_BYTES = 2**20
BATCH_BYTES_MAX = 2**20  # Far below the message size limit, even if JSON escapes every character.
# The maximum number of rows that have the same text and were later corrected. Such rows are compared pairwise.
TWINS_MAX = 1_000

PARTS = ("subject", "relation", "object")
# Column names that other programs use for each field, the most specific first.
OTHER_NAMES = {
    "text": ("message", "content", "body", "utterance", "memory", "note"),
    "person": ("speaker", "author", "sender", "from", "user", "username", "userid", "name", "role"),
    "session": ("sessionid", "conversation", "conversationid", "thread", "threadid", "chat", "channel"),
    "at": ("timestamp", "datetime", "createdat", "sentat", "date", "time", "ts"),
}
TRUTH = {
    **dict.fromkeys(("true", "yes", "y", "x", "1"), True),
    **dict.fromkeys(("false", "no", "n", "0"), False),
}


@dataclass(frozen=True, slots=True)
class Options:
    """Import options: what cannot be detected from the file itself."""

    format: str = ""  # The format is `jsonl` or `csv`; "" detects it from the text.
    columns: Mapping[str, str] = field(default_factory=dict)  # Maps a field to its column; "" means none.
    defaults: Mapping[str, str] = field(default_factory=dict)  # Values for fields that a row lacks.
    date_order: str = ""
    zone: tzinfo = UTC


class Row(NamedTuple):
    """A validated row. Its ids are those in the file, not those in the memory."""

    line: int
    fields: dict[str, Any]
    id: str
    sources: tuple[str, ...]
    replaced_by: str = ""


class Import(NamedTuple):
    """The validated contents of an import file."""

    items: list[Row]
    relations: list[Row]
    columns: dict[str, str]  # Maps each field to its column.
    ignored: list[str]  # The columns that map to no field.

    @property
    def steps(self) -> int:
        return len(self.items) + len(self.relations) + sum(1 for row in self.items if row.replaced_by)


# Read ---------------------------------------------------------------------------------------------------------------


def bounded(file: IO[bytes], encoding: str, options: Options) -> bytes:
    """Return a file's bytes, or raise `InvalidPayload` if it has too many bytes or rows.

    The limits are checked in a streaming pass before the file is loaded. A pipe is buffered during that pass, since it cannot
    be read twice.
    """
    buffer, start = io.BytesIO(), file.tell() if file.seekable() else None
    too_large = InvalidPayload(f"too large: the limit is {FILE_BYTES_MAX // 2**20} MiB", hint="split it")
    if start is not None and file.seek(0, io.SEEK_END) - file.seek(start) > FILE_BYTES_MAX:
        raise too_large

    def pieces(size_bytes: int = 0) -> Iterator[bytes]:
        while size_bytes <= FILE_BYTES_MAX and (piece := file.read(PIECE_BYTES)):
            size_bytes += buffer.write(piece) if start is None else len(piece)
            yield piece

    rest, rows = pieces(), 0
    head = next(rest, b"")
    # This pass only counts rows. Parsing the file later reports its errors with line numbers.
    with suppress(InvalidPayload, UnicodeError):
        mark, name = marked_encoding(head)
        name = name if mark else encoding_named(encoding) or name
        texts = codecs.iterdecode(chain([head], rest), name, "replace")
        first = next(texts, "").removeprefix("\ufeff")
        scan = json_rows if _is_json(first, options) else partial(csv_records, known=partial(_known, options))
        rows = sum(1 for _ in islice(scan(chain([first], texts)), ROWS_MAX + 1))
    if rows > ROWS_MAX:
        raise InvalidPayload(f"too many rows: the limit is {ROWS_MAX}", hint="use several memories")
    if start is not None:
        file.seek(start)
    while buffer.tell() <= FILE_BYTES_MAX:
        if not buffer.write(file.read(PIECE_BYTES)):
            return buffer.getvalue()
    raise too_large


def read(
    text: str, options: Options, now_s: float, on_row: Callable[[int, int], object] = lambda done, total: None
) -> Import:
    """Parse and validate an entire file. Raises `InvalidPayload` with the line number of the first invalid row."""
    records = list(_records(text, options))
    names = dict.fromkeys(name for _, record in records for name in record)
    columns = _columns(names, options.columns)
    if records and (
        missing := [name for key, name in options.columns.items() if name and key not in columns]
    ):
        raise InvalidPayload(
            f"there is no column {missing[0]!r}", hint=f"the file has: {', '.join(names)[:400]}"
        )
    order = options.date_order or date_order(
        str(record.get(columns.get("at", "at"))) for _, record in records
    )
    used = set(columns.values())
    result = Import([], [], columns, [name for name in names if name and name not in used])
    checker = _Checker(options, order, now_s)
    for number, (line, record) in enumerate(records, 1):
        cells = {key: record[name] for key, name in columns.items() if record.get(name) not in (None, "")}
        try:
            if "text" not in cells and "relation" in cells:
                result.relations.append(checker.relation(line, cells))
            else:
                result.items.append(checker.item(line, cells))
        except InvalidPayload as error:
            is_one_of_many = len(records) > 1 and records[0][0] == records[-1][0]
            raise at_line(line, f"row {number}: " * is_one_of_many + error.message, error.hint) from None
        on_row(number, len(records))
    _check_references(result)
    return result


def _known(options: Options, names: Sequence[str]) -> int:
    columns = _columns(names, options.columns)
    return len(columns) if "text" in columns or columns.keys() >= set(PARTS) else 0


def _is_json(text: str, options: Options) -> bool:
    return (
        not text or text.isspace() or (options.format == "jsonl" if options.format else looks_like_json(text))
    )


def _records(text: str, options: Options) -> Iterator[Record]:
    records = json_records(text) if _is_json(text, options) else csv_records(text, partial(_known, options))
    for count, record in enumerate(records):
        if count == ROWS_MAX:
            raise at_line(record[0], f"too many rows: the limit is {ROWS_MAX}", "use several memories")
        yield record


def _key(name: str) -> str:
    return re.sub(r"[\W_]+", "", name.casefold())


def _columns(names: Collection[str], chosen: Mapping[str, str]) -> dict[str, str]:
    """Map each field to its column. The extra field `time` is the time of day, if it has a separate column."""
    free = {_key(name): name for name in reversed(list(names)) if name}
    columns = {target: free.pop(_key(name)) for target, name in chosen.items() if name and _key(name) in free}
    # In AIP's own exports, the column `speaker` names an agent. In any other file, that column can stand in for a missing
    # `person` column.
    is_export = free.keys() >= {"id", "at", "text", "importance"}
    for target in COLUMNS:
        keys = (
            _key(target),
            *(key for key in OTHER_NAMES.get(target, ()) if not (is_export and key == "speaker")),
        )
        if target not in chosen and (key := next((key for key in keys if key in free), None)):
            columns[target] = free.pop(key)
    if _key(columns.get("at", "")) == "date" and "time" in free:
        columns["time"] = free["time"]
    # The columns `subject`, `object` and `source` are ignored unless the file has a `relation` column. Likewise, `sources`
    # needs an `id` column. In other files these names mean something else, such as the subject of an email.
    unused = (() if "relation" in columns else (*PARTS, "source")) + (() if "id" in columns else ("sources",))
    return {target: name for target, name in columns.items() if target not in unused}


class _Checker:
    """Converts a row's cells to fields, and validates them as the memory would."""

    def __init__(self, options: Options, order: str, now_s: float) -> None:
        self._options, self._order, self._now_s = options, order, now_s
        self._corrected: dict[bytes, list[Item]] = {}
        self._statements: set[tuple[str, ...]] = set()
        self._degrees: Counter[str] = Counter()

    def item(self, line: int, given: Mapping[str, Any]) -> Row:
        if "text" not in given:
            raise InvalidPayload("the row has no text", hint="delete it, or pass --column text=NAME")
        given = {**self._options.defaults, **given}
        fields = self._fields(given, ("text", "person", "speaker", "session", "run"))
        for name, convert in (("importance", _number), ("pinned", _truth), ("earlier", _earlier)):
            if name in given:
                fields[name] = convert(given[name])
        said = said_of(cast(ItemRow, fields), self._now_s)
        alike = self._corrected.get(digest := digest_of(said.item), [])
        if twins := sum(is_among(said, item) for item in alike):
            fields["twins"] = twins
        replaced_by = _text("replaced_by", given.get("replaced_by", ""))
        if replaced_by := "" if replaced_by == "0" else replaced_by:
            if len(alike) == TWINS_MAX:
                raise InvalidPayload(f"the same text is corrected too often: the limit is {TWINS_MAX}")
            self._corrected[digest] = [*alike, said.item]
        sources = tuple(_texts("sources", given.get("sources", [])))
        return Row(line, fields, str(given.get("id", "")), sources, replaced_by)

    def relation(self, line: int, given: Mapping[str, Any]) -> Row:
        fields = self._fields({**dict.fromkeys(PARTS, ""), **given}, PARTS)
        relation_of(cast(RelationRow, fields), self._now_s)
        statement = tuple(fields[name].strip().casefold() for name in PARTS)
        if statement not in self._statements:
            self._statements.add(statement)
            self._degrees.update(things := set(statement[::2]))
            if len(self._statements) > RELATIONS_MAX or any(
                self._degrees[thing] > RELATIONS_OF_ONE_MAX for thing in things
            ):
                raise InvalidPayload(
                    f"too many relations: the limit is {RELATIONS_MAX}, and {RELATIONS_OF_ONE_MAX} per entity"
                )
        return Row(line, fields, "", (_text("source", given["source"]),) if "source" in given else ())

    def _fields(self, given: Mapping[str, Any], texts: Iterable[str]) -> dict[str, Any]:
        fields: dict[str, Any] = {name: _text(name, given[name]) for name in texts if name in given}
        if at := " ".join(_text("at", given[name]) for name in ("at", "time") if name in given):
            fields["at"] = iso_time(at, self._order, self._options.zone)
        if "labels" in given:
            fields["labels"] = [label.lower() for label in _texts("labels", given["labels"])]
        return fields


def _text(name: str, value: object) -> str:
    if isinstance(value, bool) or not isinstance(value, str | int | float):
        raise InvalidPayload(f"{name} is not a text: {value!r:.60}")
    try:
        return str(value).encode().decode()
    except UnicodeError:
        raise InvalidPayload(f"{name} has half of a character (a lone surrogate)") from None


def _texts(name: str, value: object) -> list[str]:
    if isinstance(value, list):
        return [_text(name, entry) for entry in value]
    return re.findall(r"""[^\s,;|\[\]"']+""", _text(name, value))


def _number(value: object) -> float:
    text = unicodedata.normalize("NFKC", str(value)).strip().replace(",", ".")
    try:
        return float(text[:-1]) / 100 if text.endswith("%") else float(text)
    except ValueError:
        raise InvalidPayload(f"importance is not a number: {value!r:.60}", hint="write 0 to 1") from None


def _truth(value: object) -> bool:
    if (truth := TRUTH.get(str(value).strip().lower())) is None:
        raise InvalidPayload(f"pinned is neither true nor false: {value!r:.60}")
    return truth


def _earlier(value: object) -> list[Time]:
    try:
        return msgspec.json.decode(value if isinstance(value, str) else json.dumps(value), type=list[Time])
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        raise InvalidPayload(
            f"the field `earlier` is invalid: {error}",
            hint='write a list of times, such as [{"at": "2026-03-01"}]',
        ) from None


def _check_references(found: Import) -> None:
    """Reject references to duplicate ids or later rows. A missing id is allowed, since its item may have been forgotten."""
    counts = Counter(row.id for row in found.items if row.id)
    seen: set[str] = set()
    for row in (*found.items, *found.relations):
        for id in (*row.sources, row.replaced_by):
            if counts[id] > 1:
                raise at_line(row.line, f"several rows have the id {id[:40]}", "import each export by itself")
        for id in row.sources:
            if counts[id] and id not in seen:
                raise at_line(row.line, f"its source {id[:40]} must come before it", "sort the rows by id")
        seen.add(row.id)


# Send ---------------------------------------------------------------------------------------------------------------


def send(found: Import, call: Callable[..., Any]) -> Iterator[int]:
    """Send the rows of `found` to a memory with `call(capability, **arguments)`. Yield each stored batch's row count."""
    ids: dict[str, int] = {}  # Maps the file's ids to the memory's ids.

    def item(row: Row) -> dict[str, Any]:
        fields = dict(row.fields)
        if sources := [ids[id] for id in row.sources if id in ids]:
            fields["sources"] = sources
        if row.replaced_by:
            fields["replaced_by"] = ids.get(row.replaced_by, UNKNOWN)
        return fields

    # A replaced item must refer to its replacement, whose new id is known only after the first pass. So a second pass sends the
    # replaced items again.
    for rows in (found.items, [row for row in found.items if row.replaced_by]):
        for batch in _batches(rows):
            stored = call("remember", text=[item(row) for row in batch])
            ids |= {row.id: id for row, id in zip(batch, stored, strict=True) if row.id}
            yield len(batch)
    for batch in _batches(found.relations):
        first, *more = (
            {**row.fields, "source": ids.get(row.sources[0], 0) if row.sources else 0} for row in batch
        )
        call("relate", **first, more=more)
        yield len(batch)


def _batches(rows: Iterable[Row]) -> Iterator[list[Row]]:
    """Split rows into batches. A summary never shares a batch with its sources, because it needs their ids."""
    batch: list[Row] = []
    ids: set[str] = set()
    size_bytes = 0
    for row in rows:
        if len(batch) == TEXTS_MAX or size_bytes >= BATCH_BYTES_MAX or not ids.isdisjoint(row.sources):
            yield batch
            batch, ids, size_bytes = [], set(), 0
        batch.append(row)
        ids.add(row.id)
        size_bytes += len(msgspec.json.encode(row))
    if batch:
        yield batch


# Reads times as people, spreadsheets and chat programs write them. An ambiguous day such as 01/02/2026 is never guessed.


TIME_CHARS_MAX = 80
_MONTHS = "january february march april may june july august september october november december"
_MONTH = {name[:length]: number for number, name in enumerate(_MONTHS.split(), 1) for length in (3, 4, 9)}
_UNIX = re.compile(r"(\d{9,10})(?:\.\d+|\d{3}|\d{6}|\d{9})?")  # Matches Unix time in seconds or a finer unit.
_CLOCK = re.compile(
    r"t?(?<!\d)(\d\d?):(\d\d)(?::(\d\d)(?:[.,]\d+)?)? ?(?:([ap])\.?m\.?)? ?(z|utc|gmt)?([+-]\d\d(?::?\d\d)?)?"
)
_FILLER = re.compile(
    r"\b(?:(?:mon|tue|wed|thu|fri|sat|sun)[a-z]*|on|at|of)\b|(?<=\d)(?:st|nd|rd|th)\b|[年月日]"
)
_YEAR_LAST = re.compile(r"(?<![\d/-])(\d\d?)[/-](\d\d?)[/-]\d\d")


def date_order(texts: Iterable[str]) -> str:
    """Return `dmy` or `mdy` if a file's dates allow only one order, as 25/12/2025 does; otherwise ""."""
    orders = set()
    for text in texts:
        if match := _YEAR_LAST.search(text[:TIME_CHARS_MAX]):
            orders |= {order for order, day in (("dmy", match[1]), ("mdy", match[2])) if int(day) > 12}
    return orders.pop() if len(orders) == 1 else ""


def iso_time(text: str, order: str = "", zone: tzinfo = UTC) -> str:
    """Convert a written time to ISO 8601. `zone` applies if the text has no time zone. Raises `InvalidPayload`."""
    try:
        parsed = _read(" ".join(text.split()), order)
    except ValueError, KeyError, OverflowError:
        raise InvalidPayload(
            f"the field at is not a time: {text[:TIME_CHARS_MAX]!r}", hint="write it like 2026-03-01 14:30"
        ) from None
    return (parsed if parsed.tzinfo else parsed.replace(tzinfo=zone)).isoformat()


def _read(text: str, order: str) -> datetime:
    if len(text) > TIME_CHARS_MAX:
        raise ValueError(text)
    if unix := _UNIX.fullmatch(text):
        return datetime.fromtimestamp(int(unix[1]), UTC)
    # `fromisoformat` accepts any separator, even a digit.
    if not text[:9].isdigit() or len(text) == len("20260301"):
        with suppress(ValueError):
            return datetime.fromisoformat(text)
    day, clock = text.lower(), "00:00"
    if match := _CLOCK.search(day):
        hours, minutes, seconds, half, utc, offset = match.groups()
        hour = int(hours)
        if half and hour <= 12:
            hour = hour % 12 + (12 if half == "p" else 0)
        clock = f"{hour:02}:{minutes}:{seconds or '00'}{offset or ('Z' if utc else '')}"
        day = f"{day[: match.start()]} {day[match.end() :]}"
    return datetime.fromisoformat(f"{_day(day.strip(), order)}T{clock}")


def _day(text: str, order: str) -> str:
    first, second, year = re.findall(r"\d+|[^\W\d]+", _FILLER.sub(" ", text))
    if len(first) == 4 and first.isdigit():
        year, month, day = first, second, year
    elif first.isalpha() or (order == "mdy" and second.isdigit()):
        month, day = first, second
    elif second.isalpha() or order == "dmy" or "." in text or int(first) == int(second):
        day, month = first, second
    else:
        raise InvalidPayload(
            f"the order of day and month is unclear: {text!r}",
            hint="pass --date-order dmy or --date-order mdy",
        )
    if len(year) == 2:
        year = ("19" if year >= "69" else "20") + year  # Two-digit years follow the POSIX strptime rule.
    return f"{year}-{int(month) if month.isdigit() else _MONTH[month]:02}-{int(day):02}"
