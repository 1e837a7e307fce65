"""Output of commands: tables and JSON on stdout, errors on stderr.

On a terminal, a table fits the window and long cells are truncated. In a pipe nothing is truncated, and columns are padded with
spaces, so that `grep` and `awk` see complete values.

An error is printed as a few lines: what happened, why, and the next command to type. With JSON output it is a single-line JSON
object on stderr, which includes the exit code.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from ...errors import PROBLEMS_SHOWN_MAX, AIPError, ErrorRecord, PlanInvalid, problem_line
from . import text
from .exit_code import ExitCode, of_error
from .session import Format, Json, Session

if TYPE_CHECKING:
    from rich.text import Text

Row = Mapping[str, Any]

DRAWING_CHARS_MAX = 40_000  # Enough to show 100 problems, the parser's limit, with their source lines.


@dataclass(frozen=True, slots=True)
class Column:
    """A table column: its title, a function that extracts the cell from a row, and a function that styles the cell."""

    title: str
    cell: Callable[[Row], object]
    style: Callable[[str], str] = lambda _: ""
    right: bool = False


def show_rows(
    session: Session, rows: Iterable[Row], columns: Sequence[Column], *, nothing: str, truncates: bool = True
) -> None:
    """Print rows as a JSON array, NDJSON or a table. The message `nothing` is printed instead of an empty table.

    Without `truncates`, a terminal gets complete cells too.
    """
    if session.format is Format.NDJSON:
        for row in rows:
            session.write(text.compact_json(row))
        return
    records = list(rows)
    if session.format is Format.JSON:
        session.write(text.pretty_json(records))
    elif not records:
        session.say(nothing)
    else:
        cells = [[text.line(column.cell(row)) for column in columns] for row in records]
        if truncates and sys.stdout.isatty():
            session.out.print(rich_table(cells, columns, overflow="ellipsis"))
        else:
            _plain_table(session, cells, columns)


@contextmanager
def progress_bar(
    session: Session, verb: str, is_wanted: bool = True
) -> Iterator[Callable[[int, int], object]]:
    """Yield a callback `(done, total)` that updates a progress bar, or does nothing if stderr is not a terminal."""
    if not (is_wanted and session.live):
        yield lambda done, total: None
        return
    from rich.progress import MofNCompleteColumn, Progress

    columns = (*Progress.get_default_columns(), MofNCompleteColumn())
    with Progress(*columns, console=session.err, transient=True, redirect_stdout=False) as bar:
        task = bar.add_task(verb, total=None)
        yield lambda done, total: bar.update(task, completed=done, total=total)


def show_value(session: Session, value: Any, render: Callable[[], None]) -> None:
    """Print a value as JSON if JSON output was requested, and otherwise call `render()`."""
    if session.format is Format.TABLE:
        render()
    else:
        write_json(session, value)


def write_json(session: Session, value: Any) -> None:
    """Print a value as JSON: on one line for NDJSON output, otherwise indented."""
    compact = session.format is Format.NDJSON
    session.write(text.compact_json(value) if compact else text.pretty_json(value))


def _plain_table(session: Session, cells: list[list[str]], columns: Sequence[Column]) -> None:
    lines = [[column.title for column in columns], *cells]
    widths = [max(len(line[index]) for line in lines) for index in range(len(columns))]
    for line in lines:
        padded = (
            cell.rjust(width) if column.right else cell.ljust(width)
            for cell, width, column in zip(line, widths, columns, strict=True)
        )
        session.write("  ".join(padded).rstrip())


def rich_table(cells: Iterable[Sequence[str]], columns: Sequence[Column], **options: Any) -> Any:
    """Build a `rich.table.Table` from the cells. `options` apply to every column."""
    from rich.table import Table
    from rich.text import Text

    table = Table(box=None, header_style="bold", pad_edge=False, padding=(0, 2, 0, 0))
    for column in columns:
        table.add_column(column.title, justify="right" if column.right else "left", no_wrap=True, **options)
    for row in cells:
        table.add_row(*(Text(cell, column.style(cell)) for cell, column in zip(row, columns, strict=True)))
    return table


# Errors ---------------------------------------------------------------------------------------------------------------


class DrawnPlanInvalid(PlanInvalid):
    """A `PlanInvalid` that also shows the offending source lines in text output. JSON output has only the problems."""

    def __init__(self, error: PlanInvalid, source: bytes) -> None:
        from ...orchestration.parse import render

        super().__init__(error.message, hint=error.hint, **error.details)
        problems = error.details.get("problems") or []
        self.count = len(problems)
        self.drawing = render(problems, source)


def report_error(session: Session, error: AIPError) -> ExitCode:
    """Print an error, and return the exit code of the command."""
    code = of_error(error.code)
    if session.is_remote:
        from .platforms import hint_through_gateway

        error.hint = hint_through_gateway(error.hint)
    if session.machine:
        session.err.file.write(text.compact_json(error_as_json(error, code)) + "\n")
    elif isinstance(error, DrawnPlanInvalid):
        session.err.print(_drawn(error))
    else:
        session.err.print(error_as_text(error))
    return code


def error_as_json(error: AIPError, code: ExitCode) -> Json:
    return {
        "error": {
            "code": error.code,
            "message": error.message,
            "retryable": error.retryable,
            "hint": error.hint,
            "details": error.details,
        },
        "exit_code": int(code),
    }


def _drawn(error: DrawnPlanInvalid) -> Text:
    from rich.text import Text

    count = text.count(error.count, "problem")
    return Text.assemble(
        text.block(error.drawing, DRAWING_CHARS_MAX), ("\nerror: ", "bold red"), f"{count} in the plan"
    )


def error_as_text(error: AIPError | ErrorRecord) -> Text:
    """Format an error for the terminal: its message and code, then any problems, source location and hint."""
    from rich.text import Text

    lines = Text().append("error: ", "bold red").append(text.block(error.message))
    lines.append(f"  [{text.line(error.code)}]", "dim")
    problems = error.details.get("problems")
    if isinstance(problems, list):
        for problem in problems[:PROBLEMS_SHOWN_MAX]:
            lines.append("\n  - ", "dim").append(text.line(problem_line(problem)))
        if len(problems) > PROBLEMS_SHOWN_MAX:
            lines.append(f"\n  and {len(problems) - PROBLEMS_SHOWN_MAX} more", "dim")
    if error.details.get("location"):
        lines.append("\n  at    ", "dim").append(text.line(error.details["location"]))
    if error.hint:
        lines.append("\n  next  ", "dim").append(text.block(error.hint))
    return lines
