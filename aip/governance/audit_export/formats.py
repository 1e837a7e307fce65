"""The JSON Lines and CSV formats for exports of the audit log. The third format, OCSF, is in `ocsf.py`.

Every exported record embeds its entry's original log line, and the rest of the record is computed from that line. So all
formats are verified in the same way. The verifier extracts the line and checks it against the log's Merkle tree. It then
encodes the record again and compares the result with the file. This reveals any edit, such as a column changed in a
spreadsheet.
"""

from __future__ import annotations

import csv
from datetime import UTC, datetime
from typing import Any, Protocol

from ...base.formats.spreadsheet import csv_row, formula_safe
from ..audit import entry_fields

COLUMNS = (
    *("index", "at", "number", "refused", "hash"),
    *("producer", "kind", "subject", "run", "agents", "tenant", "code", "by"),
    "entry",
)
AGENTS_MAX = 20  # The maximum number of agents in one CSV cell. The `entry` column still has them all.


class Format(Protocol):
    """Encodes the log entries of one export.

    An instance may keep state between entries. But two new instances must produce the same bytes for the same entries.
    """

    name: str
    version: int
    """The format's version, which increases when the encoding changes. Verification refuses other versions."""

    def begin(self) -> bytes:
        """Return the bytes that precede the first record."""

    def encode(self, line: bytes, entry: dict[str, Any]) -> bytes:
        """Encode an entry as one or more complete lines. `line` is the entry's line in the log, without its newline."""

    def extract(self, record_line: bytes) -> bytes:
        """Return the original log line embedded in `record_line`, the first line of an exported record. Raises `ValueError`."""

    def end(self, checkpoint: str, at: float) -> bytes:
        """Return the bytes that follow the last record."""


class JsonLines:
    """Exports the log's own lines unchanged, so that `sha256sum`, `jq` and `aip audit verify` can read them."""

    name = "jsonl"
    version = 1

    def begin(self) -> bytes:
        return b""

    def encode(self, line: bytes, entry: dict[str, Any]) -> bytes:
        return line + b"\n"

    def extract(self, record_line: bytes) -> bytes:
        return record_line.removesuffix(b"\n")

    def end(self, checkpoint: str, at: float) -> bytes:
        return b""


class Csv:
    """CSV (RFC 4180, UTF-8, one line for each entry), safe to open in a spreadsheet.

    Agents choose the text of subjects and details, and a spreadsheet runs a cell that begins like a formula. Such a cell gets
    an apostrophe in front (OWASP, "CSV Injection"), every cell is quoted, and control characters become spaces. The last column
    is the entry's line in the log: JSON, which begins with a brace.
    """

    name = "csv"
    version = 1

    def begin(self) -> bytes:
        return csv_row(COLUMNS)

    def encode(self, line: bytes, entry: dict[str, Any]) -> bytes:
        texts = (
            entry["producer"],
            entry["kind"],
            entry["subject"],
            entry_fields.run_of(entry),
            agents_cell(entry),
            entry_fields.tenant_of(entry),
            entry_fields.code_of(entry),
            entry_fields.person_of(entry),
        )
        refused = "yes" if entry_fields.is_refusal(entry) else "no"
        fixed = (
            int(entry["index"]),
            csv_time(float(entry["at"])),
            int(entry["number"]),
            refused,
            entry["hash"],
        )
        return csv_row((*fixed, *(formula_safe(str(text)) for text in texts), line.decode()))

    def extract(self, record_line: bytes) -> bytes:
        try:
            cells = next(csv.reader([record_line.decode()], strict=True), [])
        except csv.Error as error:
            raise ValueError(f"not a row of CSV: {error}") from None
        if len(cells) != len(COLUMNS):
            raise ValueError(f"the row has {len(cells)} columns instead of {len(COLUMNS)}")
        return cells[-1].encode()

    def end(self, checkpoint: str, at: float) -> bytes:
        return b""


def agents_cell(entry: dict[str, Any]) -> str:
    agents = list(dict.fromkeys(entry_fields.agents_of(entry)))
    more = f" and {len(agents) - AGENTS_MAX} more" if len(agents) > AGENTS_MAX else ""
    return " ".join(agents[:AGENTS_MAX]) + more


def csv_time(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).isoformat(timespec="microseconds").replace("+00:00", "Z")
