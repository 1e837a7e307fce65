"""`aip run items | export`: the items of a `for_each`, with or without a running platform."""

from __future__ import annotations

import io
import re
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...errors import UsageError
from ...storage.settings import DEFAULT_LIMITS
from ..framework import text
from ..framework.arguments import RUN_OR_TASK, RunAddress
from ..framework.command import Command
from ..framework.output import Column, Row, show_rows, show_value
from ..framework.session import Session

if TYPE_CHECKING:
    from ...client.interface import TaskReader
    from ...results.runs import ItemPage

CELL_CHARS_MAX = 60  # The most characters of a value in a list. `-o json` and an export have it whole.


def _short(value: Any) -> str:
    whole = "" if value is None else value if isinstance(value, str) else text.compact_json(value)
    return whole if len(whole) <= CELL_CHARS_MAX else f"{whole[: CELL_CHARS_MAX - 1]}…"


def _outcome(row: Row) -> str:
    return _short(f"{row['cause']}: {row['error']}" if row["cause"] else row["question"] or row["result"])


COLUMNS = (
    Column("ITEM", lambda row: row["index"], right=True),
    Column("INPUT", lambda row: _short(row["input"])),
    Column("STATE", lambda row: row["state"] + (f" ({row['waits_for']})" if row["waits_for"] else "")),
    Column("TOOK", lambda row: text.duration(row["took_s"]), right=True),
    Column("USD", lambda row: text.amount("usd_micro", row["usd_micro"]), right=True),
    Column("RESULT OR ERROR", _outcome),
)


def _selecting(command: Callable[..., None]) -> Callable[..., None]:
    states = "not_started, running, waiting, succeeded, failed, interrupted"
    for add in (
        click.option(
            "--search",
            default="",
            metavar="TEXT",
            help="Only items with these words in their input, result or error.",
        ),
        click.option("--cause", default="", metavar="CODE", help="Only items whose error has this code."),
        click.option("--state", default="", metavar="STATE,…", help=f"Only items in these states: {states}."),
        click.argument("task", required=False, default=""),
        click.argument("address", metavar="RUN", type=RUN_OR_TASK),
    ):
        command = add(command)
    return command


def _pages(
    runs: TaskReader, run: str, task: str, most: int = sys.maxsize, **wanted: str
) -> Iterator[ItemPage]:
    from ...client.item_table import PAGE_ROWS

    start: int | None = 0
    while start is not None and most:
        yield (page := runs.items(run, task, start=start, limit=min(most, PAGE_ROWS), **wanted))
        start, most = page["next"], most - len(page["items"])


def _task(address: RunAddress, task: str) -> str:
    if task and address.task not in (None, task):
        raise UsageError(
            f"two tasks are named: {address.task} and {task}", hint="write RUN TASK, or RUN/TASK"
        )
    return task or address.task or ""


def _states(counts: dict[str, int]) -> str:
    return ", ".join(f"{count:,} {state.replace('_', ' ')}" for state, count in counts.items())


@click.command(
    "items",
    cls=Command,
    examples="""
    aip run items last
    aip run items last pay --state failed
    aip run items last --search C-0042 -o json
    """,
)
@_selecting
@click.option(
    "-n", "--limit", type=click.IntRange(1, 10_000), default=50, show_default=True, help="How many to list."
)
def items(session: Session, address: RunAddress, task: str, limit: int, **wanted: str) -> None:
    """List the items of a for_each, with their states, results and costs.

    TASK may be left out if the run has one task with a for_each.
    """
    with session.runs() as runs:
        pages = list(_pages(runs, address.find(runs), _task(address, task), limit, **wanted))
    rows, last = [row for page in pages for row in page["items"]], pages[-1]
    show_rows(session, rows, COLUMNS, nothing="no such items")
    if last["states"] and not session.machine:
        session.say(f"{last['task']}: {_states(last['states'])}")
    if last["total"] > len(rows):
        session.say(f"{last['total'] - len(rows):,} more are not listed; `aip run export` writes all")


@click.command(
    "export",
    cls=Command,
    examples="""
    aip run export last --to results.xlsx
    aip run export last pay --state failed --to failed.csv
    aip run export last
    """,
)
@_selecting
@click.option(
    "--to",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Write or replace this .csv, .xlsx, .jsonl or .parquet file. Without it, print CSV.",
)
def export(session: Session, address: RunAddress, task: str, to: Path | None, **wanted: str) -> None:
    """Write a table with a row for each item of a for_each.

    A row has the item's input, state, result, error, time, and its whole cost with that of the agents and models that it has
    called. Each key of the inputs and results gets a column. Times are in UTC. The run may still be under way.

    TASK may be left out if the run has one task with a for_each. Excel and Parquet files need the extra `tables`.
    """
    from ...client.item_table import ItemTable, table_file

    states = Counter[str]()

    def fill(table: ItemTable) -> None:
        with session.runs() as runs:
            for page in _pages(runs, address.find(runs), _task(address, task), sys.maxsize, **wanted):
                table.add(page)
                states.update(row["state"] for row in page["items"])

    if to is None:
        if session.machine:
            raise UsageError(
                "without --to, the output is CSV", hint="add --to FILE.jsonl, or use `aip run items -o json`"
            )
        with ItemTable("csv") as table:
            fill(table)
            if sys.stdout.isatty():  # An agent's text must not send control characters to a terminal.
                table.write(shown := io.BytesIO(), has_bom=False)
                session.write(text.block(shown.getvalue().decode(), shown.tell()).rstrip())
            else:
                table.write(sys.stdout.buffer, has_bom=False)
        return
    with table_file(to) as (table, file):
        fill(table)
        written = table.write(file, str(to))
    told = f"{to}: {text.count(written['rows'], 'row')} of {written['task']}" + (
        f" ({_states(states)})" if states else ""
    )
    show_value(session, written, lambda: session.say(told))
    if written["cut"]:
        session.say(
            f"{text.count(written['cut'], 'cell')} too long for Excel: cut, and marked; the other formats cut nothing"
        )


def selection(runs: TaskReader, run: str, task: str, indices: str, cause: str) -> list[int]:
    """Return the items that the options --items and --cause of `aip retry` select. Raises `UsageError` if there are none."""
    if cause:
        pages = list(_pages(runs, run, task, sys.maxsize, cause=cause))
        if not pages[0]["total"]:
            causes = ", ".join(pages[0]["causes"]) or "none"
            raise UsageError(
                f"no item of {task} has failed with {cause[:60]!r}", hint=f"its causes are: {causes}"
            )
        return [row["index"] for page in pages for row in page["items"]]
    selected = set[int]()
    for part in indices.split(","):
        span = re.fullmatch(r" *([0-9]{1,9})(?:-([0-9]{1,9}))? *", part)
        if not span or not int(span[1]) <= int(span[2] or span[1]) < DEFAULT_LIMITS.fan_out_max:
            raise UsageError(
                f"--items has {part[:40]!r}, which is no item and no range of items",
                hint="write them as 3,17,40-45",
            )
        selected.update(range(int(span[1]), int(span[2] or span[1]) + 1))
    return sorted(selected)
