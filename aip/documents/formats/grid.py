"""The cells of a table or a sheet, and their Markdown.

A label that is merged over several cells is repeated in each, so that every row and column has it. An amount is given once, so
that no sum counts it twice. Hidden rows and columns are given with a mark.
"""

from __future__ import annotations

import re
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator

from aip.documents.document import Refusal
from aip.documents.formats.markup import paragraph

CELLS_MAX = (
    12_000_000  # Of one grid, with the empty ones: a short file can repeat or merge a cell without end.
)
LABEL_CHARS_MAX = 100  # A longer text is not repeated.

_AMOUNT = re.compile(r"(?:[A-Z]{3}\b)?[^\w]*\d[\d\s.,']*[^\w]*(?:[^\W\d]{1,3}\W*)?")
_YEAR = re.compile(r"(?:19|20)\d\d")


def _is_amount(text: str) -> bool:
    return len(text) <= LABEL_CHARS_MAX and bool(_AMOUNT.fullmatch(text)) and not _YEAR.fullmatch(text)


class Grid:
    """Rows and columns count from 0. A merge is its first row and column, and its last ones."""

    def __init__(self) -> None:
        self.rows: defaultdict[int, dict[int, str]] = defaultdict(dict)
        self.merges: list[tuple[int, int, int, int]] = []
        self.hidden_rows: set[int] = set()
        self.hidden_columns: set[int] = set()
        self._contents: list[str] = []
        self._inner: list[str] = []

    def put(self, row: int, column: int, blocks: Iterable[str], height: int = 1, width: int = 1) -> None:
        """Fill a cell of a document. Markdown has no table within a table, so an inner one follows the outer one."""
        lines = []
        for block in filter(None, blocks):
            self._contents.append(block)
            if block.startswith("|"):
                label = f"inner table of row {row + 1}, column {column + 1}"
                self._inner += [f"[{label}]", block]
                block = f"[see the {label}]"
            lines.append(re.sub(r"^#+ |^\\(?=[#|`])", "", block))
        self.rows[row][column] = "\n".join(lines)
        if height > 1 or width > 1:
            self.merges.append((row, column, row + height - 1, column + width - 1))

    def comment(self, row: int, column: int, text: str) -> None:
        if text := " ".join(text.split()):
            self.rows[row][column] = f"{self.rows[row].get(column, '')} [comment: {text}]".lstrip()

    def table(self, is_layout: bool = False) -> list[str]:
        """The blocks of a document's table. One that only frames or places its content gives that content."""
        columns = sorted({column for cells in self.rows.values() for column in cells})
        if is_layout or not self._contents or (len(columns) == 1 and len(self.rows) == 1):
            return self._contents
        return [*self._blocks(sorted(self.rows), columns, is_sheet=False), *self._inner]

    def sheet(self, name: str, is_hidden: bool = False) -> list[str]:
        """The blocks of a sheet, without its empty rows and columns. Titles above a table become paragraphs."""
        rows = sorted(row for row, cells in self.rows.items() if cells)
        columns = sorted({column for cells in self.rows.values() for column in cells})
        heading = paragraph(f"{name} [hidden sheet]" if is_hidden else name, 2)
        return [heading, *self._blocks(rows, columns, is_sheet=True)] if rows else [heading]

    def _blocks(self, rows: list[int], columns: list[int], is_sheet: bool) -> Iterator[str]:
        if len(rows) * len(columns) > CELLS_MAX:
            raise Refusal("bomb")
        lone = {row for row in rows if sum(map(bool, self.rows[row].values())) == 1} if columns[1:] else set()
        spans = self._fill_merges(rows, columns, lone)
        for part in self._parts(rows, lone) if is_sheet else [rows]:
            start = 0
            while start < len(part) - 1 and self._is_title(
                part[start], part[start + 1], lone, spans, is_sheet
            ):
                yield paragraph(next(filter(None, self.rows[part[start]].values())))
                start += 1
            used = sorted({one for row in part[start:] for one in self.rows[row]}) if is_sheet else columns
            yield self._pipes(part[start:], used, spans)

    def _is_title(
        self, row: int, below: int, lone: set[int], spans: dict[int, set[int]], is_sheet: bool
    ) -> bool:
        if row not in lone or row in self.hidden_rows:
            return False
        column = min(column for column, text in self.rows[row].items() if text)
        is_first = column <= min(self.rows[below], default=column)  # Otherwise it names a column.
        if not is_sheet:
            return is_first and any(one[0] == one[2] == row for one in self.merges)
        is_apart = below > row + 1
        return not _is_amount(self.rows[row][column]) and (is_apart or (is_first and row not in spans))

    def _fill_merges(self, rows: list[int], columns: list[int], lone: set[int]) -> dict[int, set[int]]:
        """Returns the columns that a merge joins, by row."""
        spans: dict[int, set[int]] = {}
        filled = 0
        for top, left, bottom, right in self.merges:
            if not (text := self.rows.get(top, {}).get(left)):
                continue
            down = rows[bisect_left(rows, top) : bisect_right(rows, bottom)]
            across = columns[bisect_left(columns, left) : bisect_right(columns, right)]
            if top in lone and left == columns[0]:  # A title, or the name of a group of rows.
                across = [left]
            if (filled := filled + len(down) * len(across)) > CELLS_MAX:
                raise Refusal("bomb")
            if across[1:]:
                spans.setdefault(top, set()).update(across)
            is_label = len(text) <= LABEL_CHARS_MAX and not _is_amount(text)
            for row in down:
                mark = "[merged with left]" if row == top else "[merged with above]"
                for column in across:
                    self.rows[row][column] = self.rows[row].get(column) or (text if is_label else mark)
        return spans

    def _parts(self, rows: list[int], lone: set[int]) -> Iterator[list[int]]:
        """The tables of a sheet. One begins after an empty row, with names of columns above amounts."""
        start, gap = 0, 0
        for at, row in enumerate(rows[:-1]):
            if at and row > rows[at - 1] + 1 and not gap:
                gap = at
            if row not in lone:
                is_header = gap and not self._has_amount(row) and self._has_amount(rows[at + 1])
                is_header = is_header and all(
                    one in self.rows[row] for one in sorted(self.rows[rows[at + 1]])[1:]
                )
                if is_header and not lone.issuperset(rows[start:gap]):
                    yield rows[start:gap]
                    start = gap
                gap = 0
        yield rows[start:]

    def _has_amount(self, row: int) -> bool:
        return any(map(_is_amount, self.rows[row].values()))

    def _pipes(self, rows: list[int], columns: list[int], spans: dict[int, set[int]]) -> str:
        header, body = dict(self.rows[rows[0]]), rows[1:]
        if rows[0] in spans and body and not self._has_amount(body[0]) and any(map(self._has_amount, body)):
            below = self.rows[body[0]]
            others = ((header.get(one), below.get(one)) for one in columns if one not in spans[rows[0]])
            if all(
                not upper or not lower or upper == lower for upper, lower in others
            ):  # A header of two rows.
                names = {one: dict.fromkeys((header.get(one), below.get(one))) for one in columns}
                header, body = {one: " / ".join(filter(None, names[one])) for one in columns}, body[1:]
        for column in self.hidden_columns.intersection(columns):
            header[column] = f"{header.get(column, '')} [hidden column]".lstrip()
        has_hidden = not self.hidden_rows.isdisjoint(rows)

        def line(row: int, cells: dict[int, str]) -> str:
            texts = [cells.get(one, "").replace("|", "\\|") for one in columns]
            if has_hidden:
                texts.append("[hidden row]" if row in self.hidden_rows else "")
            return f"| {' | '.join(texts)} |".replace("\r", "").replace("\n", "<br>")

        rule = "| --- " * (len(columns) + has_hidden) + "|"
        return "\n".join([line(rows[0], header), rule, *(line(row, self.rows[row]) for row in body)])
