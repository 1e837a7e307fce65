"""File handling, progress bars and reports for `aip memory import` and `aip memory export`."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

import click

from ..base.system.private_file import private_file
from ..errors import InvalidPayload, UsageError
from ..memory import importing
from ..memory.files import COLUMNS, csv_lines, text_of
from .framework import text
from .framework.output import progress_bar, show_value
from .framework.session import Format, Json, Session

FORMATS = {".csv": "csv", ".tsv": "csv", ".jsonl": "jsonl", ".ndjson": "jsonl", ".json": "jsonl"}


def chosen_columns(pairs: Sequence[str]) -> dict[str, str]:
    columns = {}
    for pair in pairs:
        field, equals, name = pair.partition("=")
        if not equals or field not in COLUMNS:
            raise UsageError(
                f"invalid --column: {pair!r}", hint=f"write FIELD=NAME; fields: {', '.join(COLUMNS)}"
            )
        columns[field] = name
    return columns


def read_file(session: Session, file: Path, encoding: str, options: importing.Options) -> importing.Import:
    try:
        with click.open_file(file, "rb") as opened:
            content = text_of(importing.bounded(opened, encoding, options), encoding)
        with progress_bar(session, "checking") as show:
            parsed = importing.read(content, options, session.clock(), show)
    except OSError as error:
        raise UsageError(f"cannot read {file}: {error.strerror}", hint="check its name") from None
    except InvalidPayload as error:
        name = "the input" if file == Path("-") else file
        raise InvalidPayload(f"{name} was not imported: {error.message}", hint=error.hint) from None
    if renamed := [f"{field}={name}" for field, name in parsed.columns.items() if field != name.lower()]:
        session.say(text.line(f"columns: {', '.join(renamed)}"))
    if parsed.ignored:
        session.say(text.line(f"warning: ignored columns (see --column): {', '.join(parsed.ignored)}"))
    return parsed


def store(session: Session, found: importing.Import, call: Callable[..., Any]) -> dict[str, int]:
    """Send a validated import to the memory. Return the number of entries added, and the number evicted to make room."""
    before, done, total = call("about"), 0, found.steps
    try:
        with progress_bar(session, "importing") as show:
            for steps in importing.send(found, call):
                show(done := done + steps, total)
    except BaseException:
        if done:
            session.say(f"the import stopped at {100 * done // total} %: run it again to add the rest")
        raise
    after = call("about")
    added = max(0, after["last_id"] - before["last_id"])
    grown = sum(after[kind] - before[kind] for kind in ("items", "relations"))
    return {"added": added, "forgotten": added - grown}


def report(session: Session, name: str, found: importing.Import, changes: Json | None) -> None:
    """Print the result of an import. `changes` is None for a dry run."""
    items, relations = len(found.items), len(found.relations)
    value = {
        "memory": name,
        "items": items,
        "relations": relations,
        "dry_run": changes is None,
        **(changes or {}),
    }
    words = text.count(items, "item") + (f" and {text.count(relations, 'relation')}" if relations else "")
    if changes is None:
        words += f" would be imported into {name}"
    else:
        words += f" imported into {name}: {changes['added']} new"
        if changes["forgotten"]:
            words += f", {changes['forgotten']} forgotten to make room"
    value |= {"columns": found.columns, "ignored_columns": found.ignored}
    show_value(session, value, lambda: session.write(text.line(words)))


def write_rows(session: Session, rows: Iterable[Json], total: int, format: str, file: Path | None) -> int:
    """Write a memory's items and relations to a file or stdout, and return how many were written."""
    done = 0

    def counted() -> Iterator[Json]:
        nonlocal done
        for row in rows:
            show(done := done + 1, total)
            yield row

    format = format or (file.suffix.lower()[1:] if file else "json" if session.format is Format.JSON else "")
    with progress_bar(session, "exporting", file is not None or not sys.stdout.isatty()) as show:
        write(_lines(counted(), format), file)
    return done


def _lines(rows: Iterable[Json], format: str) -> Iterator[str]:
    if format == "csv":
        yield from csv_lines(rows)
    elif format == "json":
        document: dict[str, list[Json]] = {"items": [], "relations": []}
        for row in rows:
            document["items" if "text" in row else "relations"].append(row)
        yield text.pretty_json(document) + "\n"
    else:
        yield from (text.compact_json(row) + "\n" for row in rows)


def write(lines: Iterable[str], file: Path | None) -> None:
    """Write to standard output, or to a new private file that appears only when it is complete."""
    if file is None:
        is_terminal = sys.stdout.isatty()
        for line in lines:
            click.echo(text.piece(line) if is_terminal else line.encode(), nl=False)
        return
    try:
        with private_file(file) as out:
            out.writelines(line.encode() for line in lines)
    except FileExistsError:
        raise UsageError(f"{file} exists already", hint="delete it, or name another file") from None
    except OSError as error:
        raise UsageError(f"cannot write {file}: {error.strerror}", hint="name another file") from None
