"""Makes a table of the pages of a `for_each`'s items, for `aip run export`, `export_items` and the console.

Any item may add a column, and the header comes first. So the rows wait in a temporary file without a name until all are read.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from pathlib import Path
from typing import IO, Any

from ..base.formats.table_writers import check_format, kind_of, write_table
from ..errors import UsageError
from ..results.runs import Exported, ItemPage

PAGE_ROWS = 1_000
# The most keys of the inputs, and of the results, that become columns. Further keys share the column `input` or `result`.
KEYS_MAX = 500
_TIMES = ("started_at", "finished_at")
_NOTES = ("error", "cause", "waits_for", "question")
_LAST = {
    **dict.fromkeys(_NOTES, "str"),
    "attempts": "int",
    **dict.fromkeys(_TIMES, "datetime"),
    "took_s": "float",
    "cost_usd": "float",
    "tokens": "int",
}


class ItemTable(ExitStack):
    """Add the page that begins at `next` until that is None, and then write the table. Raises as `check_format` does."""

    def __init__(self, format: str) -> None:
        super().__init__()
        check_format(format)
        self.next: int | None = 0
        self._format, self._task, self._count = format, "", 0
        self._kinds: dict[str, dict[str, set[str]]] = {"input": {}, "result": {}, "unavailable": {}}
        self._spool = self.enter_context(tempfile.TemporaryFile())  # noqa: SIM115 - the stack closes it

    def add(self, page: ItemPage) -> None:
        self.next, self._task = page["next"], page["task"]
        self._count += len(page["items"])
        for item in page["items"]:
            cells = {
                **item,
                **{name: None for name in _NOTES if not item.get(name)},
                "input": None,
                "result": None,
                **self._spread("input", item["input"]),
                **self._spread("result", item["result"]),
                **self._spread("unavailable", item["unavailable"] or None),
                "cost_usd": item["usd_micro"] / 1e6,
            }
            self._spool.write(json.dumps(cells).encode() + b"\n")

    def _spread(self, side: str, value: Any) -> dict[str, Any]:
        """Return the cells of a value, which for a map are its entries, and note their columns."""
        kinds, cells, rest = self._kinds[side], dict[str, Any](), dict[str, Any]()
        for key, inner in value.items() if isinstance(value, dict) else ():
            if (name := f"{side}.{key}") in kinds or len(kinds) < KEYS_MAX:
                kinds.setdefault(name, set())
                cells[name] = inner
            else:
                rest[key] = inner
        cells[side] = (rest or None) if isinstance(value, dict) else value
        for name, cell in cells.items():
            if cell is not None:
                kinds.setdefault(name, set()).add(kind_of(cell))
        return cells

    def write(self, file: IO[bytes], name: str = "", *, has_bom: bool = True) -> Exported:
        """Write the table to `file`, which the result calls `name`."""
        kinds: dict[str, set[str]] = {
            "index": {"int"},
            **(self._kinds["input"] or {"input": set()}),
            "state": {"str"},
            **(self._kinds["result"] or {"result": set()}),
            **{column: {kind} for column, kind in _LAST.items()},
            **self._kinds["unavailable"],
        }
        self._spool.seek(0)
        rows = ([*map(cells.get, kinds)] for cells in map(_with_times, self._spool))
        cut = write_table(file, self._format, kinds, rows, has_bom=has_bom)
        return {"task": self._task, "file": name, "rows": self._count, "columns": [*kinds], "cut": cut}


def _with_times(line: bytes) -> dict[str, Any]:
    cells: dict[str, Any] = json.loads(line)
    return cells | {
        name: datetime.fromtimestamp(at_s, UTC) for name in _TIMES if (at_s := cells[f"{name}_s"])
    }


@contextmanager
def table_file(path: Path) -> Iterator[tuple[ItemTable, IO[bytes]]]:
    """Yield a table in the format of the path's ending, and a file that replaces `path` only if the block succeeds."""
    part = path.parent / f".{path.name}.{os.urandom(4).hex()}.part"
    with ItemTable(path.suffix.lower().removeprefix(".")) as table:
        try:
            with part.open("xb") as file:
                table.callback(part.unlink, missing_ok=True)
                yield table, file
            part.replace(path)
        except OSError as error:
            raise UsageError(
                f"cannot write {path}: {error.strerror or error}", hint="choose another file"
            ) from None
