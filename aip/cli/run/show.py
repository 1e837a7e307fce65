"""`aip run list | show | events | files` and `aip logs`: inspect runs, with or without a running platform."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

import click

from ...errors import InvalidPayload, UsageError
from ...orchestration.machine.run_lifecycle import BY_KILL_ORDER, RunState
from ..framework import text
from ..framework.arguments import RUN, RUN_OR_TASK, RunAddress
from ..framework.command import Command
from ..framework.output import Column, Row, show_rows, show_value
from ..framework.session import Format, Session
from .view import check_task, log_line, read

# The maximum number of characters shown of an input or output. `-o json` prints more.
VALUE_CHARS_MAX = 4_000
STATES = tuple(state.value for state in RunState)


def state_style(state: str) -> str:
    from .screen import STATE_STYLES

    return STATE_STYLES.get(state, "")


def _duration(row: Row) -> str:
    began_s, ended_s = row.get("accepted_at_s"), row.get("finished_at_s")
    return "" if began_s is None or ended_s is None else text.duration(ended_s - began_s)


RUN_COLUMNS = (
    Column("RUN", lambda row: row.get("run", "")),
    Column("PLAN", lambda row: row.get("plan", "")),
    Column("STATE", lambda row: row.get("state", ""), style=state_style),
    Column("STARTED", lambda row: text.moment(row.get("accepted_at_s"))),
    Column("TOOK", _duration, right=True),
    Column("BY", lambda row: row.get("submitted_by", "")),
)


@click.command(
    "list",
    cls=Command,
    examples="""
    aip run list
    aip run list --state failed -n 5 -o json
    aip run list --search KeyError --by ada
    """,
)
@click.option(
    "--state", "states", type=click.Choice(STATES), multiple=True, help="Only runs in this state; repeatable."
)
@click.option(
    "--search", default="", metavar="TEXT", help="Only runs whose id, plan, person or error contains this."
)
@click.option("--by", default="", metavar="PERSON", help="Only runs of this person.")
@click.option(
    "-n", "--limit", type=click.IntRange(1, 10_000), default=20, show_default=True, help="How many to list."
)
def list_runs(session: Session, states: tuple[str, ...], search: str, by: str, limit: int) -> None:
    """List runs, newest first."""
    from ...orchestration.stored_runs.index import RunFilter
    from ...orchestration.stored_runs.listing import run_list

    wanted = RunFilter(frozenset(states), search, by)
    with session.runs() as reader:
        runs, total = run_list(reader).page(wanted, limit)
    show_rows(session, runs, RUN_COLUMNS, nothing="no runs; start one: aip submit plan.yaml")
    if total > limit:
        session.say(f"{total - limit} older runs are not listed; -n {total} lists all")


@click.command(
    "show",
    cls=Command,
    examples="""
    aip run show last
    aip run show last/read
    aip run show last -o json
    """,
)
@click.argument("address", metavar="RUN[/TASK]", type=RUN_OR_TASK)
def show(session: Session, address: RunAddress) -> None:
    """Show a run with its tasks, spending and errors, or a single task with its input and output.

    For a for_each task, the first failed item is shown.
    """
    with session.runs() as runs:
        json = runs.run(address.find(runs))
        if address.task is not None:
            task = runs.task(str(json["run"]), check_task(json, address.task))
            show_value(session, task, lambda: session.write("\n".join(task_lines(task))))
            return

        def render() -> None:
            from .follow import explain
            from .screen import LINES_MAX, RunScreen

            view = read(json)
            if json.get("moved_by") == BY_KILL_ORDER:
                view = replace(view, moved_by=BY_KILL_ORDER)
            session.out.print(RunScreen(view, session.clock(), height=LINES_MAX), soft_wrap=False)
            explain(session, runs, view)

        show_value(session, json, render)


def task_lines(task: Mapping[str, Any]) -> Iterator[str]:
    """Yield lines that describe a task: its attempts, the source code at its error, and its truncated input and output."""
    yield text.line(f"task     {task['task']}" + (f", item {task['unit']}" if task["units"] > 1 else ""))
    for attempt in task["attempts"]:
        error = attempt["error"] or {}
        ended = attempt["finished_at_s"]
        took = "" if ended is None else text.duration(ended - attempt["started_at_s"])
        parts = (str(attempt["attempt"]), attempt["state"], attempt["agent"], took, error.get("message", ""))
        yield text.line(f"attempt  {'  '.join(filter(None, parts))}")
    if source := task["source"]:
        yield text.line(f"source   {source['file']}:{source['line']}")
        for number, line in enumerate(source["lines"], source["first"]):
            yield text.block(f"{'>' if number == source['line'] else ' '} {number:>6}  {line}")
    for name in ("input", "output"):
        if value := task[name]:
            yield text.block(f"{name:<9}{value.get('text', value.get('unavailable'))}", VALUE_CHARS_MAX)


@click.command(
    "events",
    cls=Command,
    examples="""
    aip run events last
    aip run events -f last -o ndjson
    """,
)
@click.argument("address", metavar="RUN", type=RUN)
@click.option("-f", "--follow", is_flag=True, help="Continue until the run ends.")
@click.option("--after", type=click.IntRange(0), default=0, help="Skip this many events at the beginning.")
def events(session: Session, address: RunAddress, follow: bool, after: int) -> None:
    """Print the journal of a run, one event per line."""
    with session.runs() as runs:
        _show_lines(session, runs.events(address.find(runs), after, follow=follow), event_line, follow)


def _show_lines(session: Session, rows: Iterable[Row], line: Callable[[Row], str], follow: bool) -> None:
    if session.format is Format.JSON and not follow:
        session.write(text.pretty_json(list(rows)))
        return
    for row in rows:
        session.write(text.compact_json(row) if session.machine else line(row))


def event_line(event: Mapping[str, Any]) -> str:
    """Format a journal event as its time and kind, followed by its other fields as `key=value`."""
    skipped = ("event", "at_s", "index", "plan_source")
    rest = " ".join(
        f"{key}={value if isinstance(value, str) else text.compact_json(value)}"
        for key, value in event.items()
        if key not in skipped and value not in (None, "", {}, [])
    )
    return text.line(f"{text.moment(event.get('at_s'))} {event.get('event', ''):<17} {rest}")


@click.command(
    "logs",
    cls=Command,
    examples="""
    aip logs last
    aip logs -f r-01jd/read
    """,
)
@click.argument("address", metavar="RUN[/TASK]", type=RUN_OR_TASK)
@click.option("-f", "--follow", is_flag=True, help="Continue until the run ends.")
def logs(session: Session, address: RunAddress, follow: bool) -> None:
    """Print the logs of a run's agents."""
    with session.runs() as runs:
        run_id = address.find(runs)
        if address.task is not None:
            check_task(runs.run(run_id), address.task)
        _show_lines(session, runs.logs(run_id, address.task, follow=follow), log_line, follow)


FILE_COLUMNS = (
    Column("FILE", lambda row: row["name"]),
    Column("SIZE", lambda row: text.size(row["size_bytes"]), right=True),
)


@click.command(
    "files",
    cls=Command,
    examples="""
    aip run files last
    aip run files last --to report
    """,
)
@click.argument("address", metavar="RUN", type=RUN)
@click.option(
    "--to",
    "folder",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write the files into this folder.",
)
def files(session: Session, address: RunAddress, folder: Path | None) -> None:
    """List the files that a run's tasks returned, or write them into a folder.

    These are the results of tasks with `output: {files: FIELD}` in the plan.
    """
    with session.runs() as runs:
        contents = runs.files(address.find(runs))
    if folder is not None:
        save_files(session, contents, folder)
        return
    rows = [{"name": name, "size_bytes": len(content.encode())} for name, content in contents.items()]
    nothing = "no task of this run has returned files; see output.files in a plan"
    show_rows(session, rows, FILE_COLUMNS, nothing=nothing)


def save_files(session: Session, found: Mapping[str, str], folder: Path) -> None:
    """Write a run's output files into a folder, overwriting files of the same name."""
    from ...orchestration.machine.run_values import FILE_NAME

    # A remote platform supplies these file names, so make sure that none can escape `folder`.
    for name in found:
        if not FILE_NAME.match(name):
            raise InvalidPayload(f"{text.line(name)!r} is not a valid name of a file")
    try:
        folder.mkdir(parents=True, exist_ok=True)
        for name, content in found.items():
            (folder / name).write_bytes(content.encode())
    except OSError as error:
        raise UsageError(f"cannot write to {folder}: {error.strerror}") from None
    session.say(f"{text.count(len(found), 'file')} in {folder}")
