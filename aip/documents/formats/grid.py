"""Collects the cells of a table or sheet and renders them as Markdown.

A label in a merged cell is repeated in every row and column of the merge. An amount appears only once, so that no sum counts it
twice. Hidden rows and columns are included, and marked as hidden.

No file format marks the header row reliably. So the first row becomes the header. If its values resemble the rows below, the
table gets an empty header instead. Sometimes it is unclear whether a row of a sheet begins another table. Such a row gets a
warning in the document's list of omissions. So does a column that may begin a second table beside the first. The two are never
split, since a wrong split would separate values from their rows.
"""

from __future__ import annotations

import json
import re
from bisect import bisect_left, bisect_right
from collections import defaultdict
from collections.abc import Iterable, Iterator
from itertools import islice, pairwise

from aip.documents.document import AS_STORED, SHEET, Display, Refusal
from aip.documents.formats.markup import SIDE_BY_SIDE, Omissions, paragraph

CELLS_MAX = (
    # The maximum number of cells per grid, including empty ones. A small file can repeat a cell endlessly.
    12_000_000
)
LABEL_CHARS_MAX = 100  # The maximum length of a label that is repeated in each cell of a merged range.
NAME_CHARS_MAX = 40  # The maximum number of characters of a cell that a warning quotes.
SAMPLED_ROWS = 20  # The number of rows sampled to infer a column's type.
DOUBTS_MAX = 5  # The maximum number of warnings of each kind about the shape of a sheet's tables.

_AMOUNT = re.compile(r"(?:[A-Z]{3}\b)?[^\w]*\d[\d\s.,']*[^\w]*(?:[^\W\d]{1,3}\W*)?")
_YEAR = re.compile(r"(?:19|20)\d\d")
_DATE = re.compile(r"\d{1,4}([-./])\d\d?\1\d{1,4}\b")
_NO_VALUE = re.compile(r"(?is)[-–—?]+|n[./]?a\.?|tb[adc]|nil|#[A-Z/0]+[!?]?|\[not .*")


def _is_amount(text: str) -> bool:
    return len(text) <= LABEL_CHARS_MAX and bool(_AMOUNT.fullmatch(text)) and not _YEAR.fullmatch(text)


class Grid:
    """The cells of a table or sheet. Rows and columns count from 0, and a merge is (top, left, bottom, right), inclusive."""

    gives_cells = False  # The parser process sets this while it reads a workbook for `Reader.sheets`.

    def __init__(self) -> None:
        self.numbers: dict[tuple[int, int], Display] = {}  # The cells of a sheet that store a number.
        self.rows: defaultdict[int, dict[int, str]] = defaultdict(dict)
        self.merges: list[tuple[int, int, int, int]] = []
        self.hidden_rows: set[int] = set()
        self.hidden_columns: set[int] = set()
        self.distortions: set[str] = set()  # How the sheet's number formats distort values.
        self.reds: set[tuple[int, int]] = set()  # The cells of a sheet that are shown in red.
        self._contents: list[str] = []
        self._inner: list[str] = []
        self._doubts: list[str] = []
        self._seams: dict[str, None] = {}  # The first cells of tables that may stand beside another.

    def put(self, row: int, column: int, blocks: Iterable[str], height: int = 1, width: int = 1) -> None:
        """Fill a table cell. Markdown cannot nest tables, so an inner table is placed after the outer table."""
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
        if (text := " ".join(text.split())) and not self.gives_cells:
            self.rows[row][column] = f"{self.rows[row].get(column, '')} [comment: {text}]".lstrip()

    def table(self, is_layout: bool = False) -> list[str]:
        """Return a document table as Markdown blocks. A table used only for layout is replaced by its content."""
        columns = sorted({column for cells in self.rows.values() for column in cells})
        if is_layout or not self._contents or (len(columns) == 1 and len(self.rows) == 1):
            return self._contents
        return [*self._blocks(sorted(self.rows), columns, is_sheet=False), *self._inner]

    def sheet(self, name: str, is_hidden: bool, omissions: Omissions) -> list[str]:
        """Return a sheet as Markdown blocks, without empty rows and columns. Titles above a table become paragraphs."""
        rows = sorted(row for row, cells in self.rows.items() if cells)
        if self.gives_cells:
            return ["", self._as_cells(name, is_hidden, rows)]
        columns = sorted({column for cells in self.rows.values() for column in cells})
        for row, column in sorted(self.reds):
            omissions.colours([self.rows[row][column].partition(" [comment: ")[0]], ["red"])
        heading = paragraph(f"{name} [hidden sheet]" if is_hidden else name, 2)
        blocks = [heading, *self._blocks(rows, columns, is_sheet=True)] if rows else [heading]
        if doubts := "; ".join(self._doubts[:DOUBTS_MAX]) + "; …" * (len(self._doubts) > DOUBTS_MAX):
            omissions.say(
                f"Sheet {name}: {doubts}. So the values below it may have the wrong names of columns."
            )
        for first in islice(self._seams, DOUBTS_MAX):
            omissions.say(f"Sheet {name}: {SIDE_BY_SIDE.format(first)}")
        for how in sorted(filter(None, self.distortions)):
            omissions.say(
                f"Sheet {name} shows some numbers {how}. The text has their stored values, whatever a title says."
            )
        return blocks

    def _as_cells(self, name: str, is_hidden: bool, rows: list[int]) -> str:
        width = max((max(self.rows[row]) + 1 for row in rows), default=0)
        if len(rows) * width > CELLS_MAX:
            raise Refusal("bomb")

        def cell(row: int, column: int) -> object:
            text, display = self.rows[row].get(column, ""), self.numbers.get((row, column))
            return text if display is None else [text] if display == AS_STORED else [text, *display]

        cells = [(row, [cell(row, column) for column in range(width)]) for row in rows]
        sheet = {"name": name, "is_hidden": is_hidden, "rows": cells, "merges": self.merges}
        return SHEET + json.dumps(sheet | {"hidden_rows": list(self.hidden_rows)}, ensure_ascii=False)

    def _blocks(self, rows: list[int], columns: list[int], is_sheet: bool) -> Iterator[str]:
        if len(rows) * len(columns) > CELLS_MAX:
            raise Refusal("bomb")
        lone = {row for row in rows if sum(map(bool, self.rows[row].values())) == 1} if columns[1:] else set()
        spans = self._fill_merges(rows, columns, lone)
        for part in self._parts(rows, lone, spans) if is_sheet else [rows]:
            start = 0
            while start < len(part) - 1 and self._is_title(
                part[start], part[start + 1], lone, spans, is_sheet
            ):
                yield paragraph(next(filter(None, self.rows[part[start]].values())))
                start += 1
            used = sorted({col for row in part[start:] for col in self.rows[row]}) if is_sheet else columns
            if is_sheet:
                self._seams |= dict.fromkeys(self._beside(part[start:], used))
            yield self._pipes(part[start:], used, spans)

    def _beside(self, rows: list[int], columns: list[int]) -> Iterator[str]:
        """Yield the first text of each column at which another table may begin, to the right of the first."""
        cells = {col: {row: text for row in rows if (text := self.rows[row].get(col))} for col in columns}
        names = {col: next(iter(texts.values()), "") for col, texts in cells.items()}
        values = {col: [*texts.values()][1 : SAMPLED_ROWS + 1] for col, texts in cells.items()}
        amounts = {col for col, texts in values.items() if 2 * sum(map(_is_amount, texts)) > len(texts)}
        first = columns[0]
        for before, column in pairwise(columns):
            if not values[column] or names[before].endswith(":") or names[column].endswith(":"):
                continue  # A single note is no table, and labels that end in a colon belong to a form.
            is_label, is_last = column not in amounts, column == columns[-1]
            if column > before + 1:
                # Statements have empty columns between their amounts, but each of those amounts has a label in its row.
                is_seam = is_label or first in amounts or len(cells[column].keys() - cells[first].keys()) > 2
            elif names[column] == names[first]:
                is_seam = not is_last and names[before] != names[first] and not _is_amount(names[first])
            else:
                # One table also has text between amounts, as in Item, Quantity, Unit, Price. But units repeat.
                is_own = len(set(values[column])) == len(values[column]) > 1
                is_seam = is_label and is_own and first not in amounts and {before, column + 1} <= amounts
            if is_seam:
                yield " ".join(names[column].split())[:NAME_CHARS_MAX]

    def _is_title(
        self, row: int, below: int, lone: set[int], spans: dict[int, set[int]], is_sheet: bool
    ) -> bool:
        if row not in lone or row in self.hidden_rows:
            return False
        column = min(column for column, text in self.rows[row].items() if text)
        # A cell that starts to the right of the next row's first cell is a column header, not a title.
        is_first = column <= min(self.rows[below], default=column)
        if not is_sheet:
            return is_first and any(merge[0] == merge[2] == row for merge in self.merges)
        is_apart = below > row + 1
        return not _is_amount(self.rows[row][column]) and (is_apart or (is_first and row not in spans))

    def _fill_merges(self, rows: list[int], columns: list[int], lone: set[int]) -> dict[int, set[int]]:
        """Fill the cells that each merge covers. A label is repeated; other content gives a note such as "[merged with left]".

        `lone` holds the rows with only one text. Returns a mapping from each row to its horizontally merged columns.
        """
        spans: dict[int, set[int]] = {}
        filled = 0
        for top, left, bottom, right in self.merges:
            if not (text := self.rows.get(top, {}).get(left)):
                continue
            down = rows[bisect_left(rows, top) : bisect_right(rows, bottom)]
            across = columns[bisect_left(columns, left) : bisect_right(columns, right)]
            if top in lone and left == columns[0]:  # The cell is a title or labels a group of rows.
                across = [left]
            if (filled := filled + len(down) * len(across)) > CELLS_MAX:
                raise Refusal("bomb")
            if across[1:]:
                spans.setdefault(top, set()).update(across)
            is_label = len(text) <= LABEL_CHARS_MAX and not _is_amount(text)
            if _YEAR.fullmatch(text) and down and self._is_year_among_amounts(down, left):
                is_label = False
            for row in down:
                mark = "[merged with left]" if row == top else "[merged with above]"
                for column in across:
                    self.rows[row][column] = self.rows[row].get(column) or (text if is_label else mark)
        return spans

    def _is_year_among_amounts(self, down: list[int], column: int) -> bool:
        """Return whether a cell has an amount above or below it. If so, a value such as 2025 is probably not a year.

        The cell lies in `column`, and spans the rows listed in `down`.
        """
        near = [down[0] - 1, down[-1] + 1] if down[1:] and down[0] - 1 in self.rows else [down[0] - 1]
        return any(_is_amount(self.rows.get(row, {}).get(column, "")) for row in near)

    def _parts(self, rows: list[int], lone: set[int], spans: dict[int, set[int]]) -> Iterator[list[int]]:
        """Split a sheet's rows into tables. A table begins at a header row that follows a gap or is wider than the rows above."""
        start, gap = 0, 0
        header: dict[int, str] = {}
        used, of_amounts = set[int](), set[int]()  # The current table's columns, and those with amounts.
        for at, row in enumerate(rows[:-1]):
            if at and row > rows[at - 1] + 1 and not gap:
                gap = at
            if row in lone:
                continue
            cells = self.rows[row]
            if header and not self._has_amount(row) and not any(map(_NO_VALUE.fullmatch, cells.values())):
                below = self.rows[rows[at + 1]]
                if row in spans and not self._has_amount(rows[at + 1]):  # The header has two rows.
                    cells, below = cells | below, self.rows[rows[min(at + 2, len(rows) - 1)]]
                is_whole = all(col in cells for col in sorted(below)[1:])
                names = {cells.get(col) for col, text in below.items() if _is_amount(text)}
                is_wider = len(cells) > len(used) and sorted(cells)[: len(used)] == sorted(used)
                is_other = not used.issuperset(cells) or len(of_amounts & cells.keys() & below.keys()) > 1
                if is_whole and ((names or is_other) if gap else (names and is_wider and row not in spans)):
                    if gap == at and len(names) == 1 and cells.keys() == used and cells != header:
                        self._doubts.append(f"Row {row + 1} is taken for the header of another table")
                    yield rows[start : gap or at]
                    start, header, used, of_amounts = gap or at, {}, set(), set()
                elif is_whole and cells != header and (gap or (len(names) > 1 and of_amounts)):
                    self._doubts.append(f"Row {row + 1} may be the header of another table")
            header, gap = header or cells, 0
            used.update(self.rows[row])
            if at < start + SAMPLED_ROWS:
                of_amounts.update(col for col, text in self.rows[row].items() if _is_amount(text))
        yield rows[start:]

    def _is_data(self, row: int, body: list[int]) -> bool:
        """Return whether a table's first row is data like the rows below it, rather than a header."""
        cells = {col: text for col, text in self.rows[row].items() if text}
        if not body or not cells:
            return False
        if all(self.rows[index].get(min(cells), "").endswith(":") for index in (row, body[0])):
            # Labels that end in a colon indicate a form, which has no header row.
            return True
        numbers = [text for text in cells.values() if _is_amount(text)]
        # A row that counts 1, 2, 3 and so on is a header with numbered columns, such as months, and is not data.
        is_numbered = numbers[2:] and numbers == [str(index + 1) for index in range(len(numbers))]
        if is_numbered or min(cells) > min(self.rows[body[0]], default=0):
            return False
        years = [text for text in cells.values() if _YEAR.fullmatch(text)]
        verdicts = []
        for column, text in cells.items():
            below = [self.rows[index].get(column, "") for index in body[:SAMPLED_ROWS]]
            if any(map(_is_amount, below)) and not _NO_VALUE.fullmatch(text):
                verdicts.append(
                    _is_amount(text) or (years == [text] and (bool(numbers) or int(text) % 50 == 0))
                )
            elif any(map(_DATE.match, below)):
                verdicts.append(bool(_DATE.match(text)))
        return bool(verdicts) and all(verdicts)

    def _has_amount(self, row: int) -> bool:
        return any(map(_is_amount, self.rows[row].values()))

    def _pipes(self, rows: list[int], columns: list[int], spans: dict[int, set[int]]) -> str:
        header, body = dict(self.rows[rows[0]]), rows[1:]
        if self._is_data(rows[0], body):
            header, body = {}, rows
        elif rows[0] in spans and body and not self._has_amount(body[0]) and any(map(self._has_amount, body)):
            below = self.rows[body[0]]
            others = ((header.get(col), below.get(col)) for col in columns if col not in spans[rows[0]])
            if all(not upper or not lower or upper == lower for upper, lower in others):
                # Combine the two header rows into one name per column.
                names = {col: dict.fromkeys((header.get(col), below.get(col))) for col in columns}
                header, body = {col: " / ".join(filter(None, names[col])) for col in columns}, body[1:]
        for column in self.hidden_columns.intersection(columns):
            header[column] = f"{header.get(column, '')} [hidden column]".lstrip()
        has_hidden = not self.hidden_rows.isdisjoint(rows)

        def line(row: int, cells: dict[int, str]) -> str:
            texts = [cells.get(col, "").replace("|", "\\|") for col in columns]
            if has_hidden:
                texts.append("[hidden row]" if row in self.hidden_rows else "")
            return f"| {' | '.join(texts)} |".replace("\r", "").replace("\n", "<br>")

        rule = "| --- " * (len(columns) + has_hidden) + "|"
        return "\n".join(
            [
                line(-1 if body is rows else rows[0], header),
                rule,
                *(line(row, self.rows[row]) for row in body),
            ]
        )
