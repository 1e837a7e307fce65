"""`aip memory`: reads and edits agents' memories by calling the agent `memory/NAME` (docs/guides/memory.md)."""

from __future__ import annotations

import shlex
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import chain
from pathlib import Path
from typing import Any

import click

from ..base.ids import ANY, well_known
from ..errors import UsageError
from .framework import text
from .framework.command import CommandGroup
from .framework.output import Column, Row, show_rows, show_value
from .framework.session import Json, Session, current_session

PAGE = 1_000  # The number of items requested per call: the maximum that one answer can hold.


@contextmanager
def _memory(name: str, key: str = "") -> Iterator[Callable[..., Any]]:
    """Yield a function that calls a memory's capabilities, leaving out empty arguments."""
    address = f"{well_known('memory')}/{key}" if key else f"memory/{name}"
    with current_session().started_platform() as platform:

        def call(capability: str, **arguments: Any) -> Any:
            payload = {key: value for key, value in arguments.items() if value not in (None, "", ())}
            return platform.call(address, capability, payload)

        yield call


def _flag(row: Row) -> str:
    if row.get("replaced_by"):
        return f"replaced by {row['replaced_by']}"
    if row.get("pinned"):
        return "pinned"
    return "said again" if row.get("earlier") else ""


ID = Column("ID", lambda row: row["id"], right=True)
AT = Column("AT", lambda row: row["at"])
PERSON = Column("PERSON", lambda row: row.get("person", ""))
TEXT = Column("TEXT", lambda row: row["text"])
ITEMS = (ID, AT, PERSON, Column("SESSION", lambda row: row.get("session", "")), Column("", _flag), TEXT)
HITS = (ID, Column("SCORE", lambda row: f"{row['score']:.2f}{'?' if row['weak'] else ''}"), AT, PERSON, TEXT)
REASONS = ("words", "meaning", "conversation", "speaker", "relation", "time", "reranker")


def _reason(name: str) -> Column:
    return Column(name.upper(), lambda row: f"{row['reasons'].get(name, 0):.2f}", right=True)


EXPLAINED = (
    *HITS[:2],
    *map(_reason, REASONS),
    Column("PATH", lambda row: " · ".join(row.get("path", ()))),
    *HITS[2:],
)

SINCE = click.option("--since", metavar="TIME", help="Only from this day or time on, in UTC.")
UNTIL = click.option("--until", metavar="TIME", help="Only up to this day or time, in UTC.")
PERSON_OPTION = click.option("--person", help="Only from or about this person.")
SESSION = click.option("--session", help="Only of this conversation.")
FORMAT = click.option(
    "--format", "file_format", type=click.Choice(["jsonl", "csv"]), help="Default: by the file's name."
)


@click.group(
    "memory",
    cls=CommandGroup,
    examples="""
    aip memory add ada "Ada is allergic to nuts" --person ada@example.org
    aip memory search ada "does Ada have a food allergy?"
    """,
)
def memory() -> None:
    """Read, correct and erase what agents remember: add, search, import, export, forget, erase."""


@memory.command(
    "list",
    examples="""
    aip memory list
    aip memory list -o json
    """,
)
def list_memories() -> None:
    """List the memories of the project."""
    with _memory(ANY) as call:  # Every memory's agent can list all memories.
        rows = call("memories")
    columns = (
        Column("MEMORY", lambda row: row["name"]),
        Column("SIZE", lambda row: text.size(row["size_bytes"])),
    )
    show_rows(current_session(), rows, columns, nothing='no memories yet; begin one: aip memory add NAME "…"')


@memory.command(
    "add",
    examples="""
    aip memory add ada "Ada moved to Oslo" --person ada@example.org --replaces 3
    aip memory add team "We release on Fridays" "The office is closed in August" --pinned
    aip memory add friends "I adopted a greyhound" --person Kim --session picnic --at 2025-05-08T14:00
    """,
)
@click.argument("name")
@click.argument("texts", metavar="TEXT…", nargs=-1, required=True)
@click.option("--person", help="Whom the texts are from or about.")
@click.option("--session", help="The conversation that they belong to.")
@click.option("--at", metavar="TIME", help="The day or time at which they were said, in UTC (default: now).")
@click.option(
    "--importance",
    type=click.FloatRange(0, 1),
    help="0 to 1 (default: estimated from the text). A full memory forgets the least important.",
)
@click.option("--pinned", is_flag=True, default=None, help="Never forget the texts to make room.")
@click.option(
    "--replaces", metavar="ID", type=int, multiple=True, help="An item that they correct; repeatable."
)
def add(
    name: str,
    texts: tuple[str, ...],
    person: str | None,
    session: str | None,
    at: str | None,
    importance: float | None,
    pinned: bool | None,
    replaces: tuple[int, ...],
) -> None:
    """Remember texts, and print their ids."""
    with _memory(name) as call:
        ids = call(
            "remember",
            text=list(texts),
            person=person,
            session=session,
            at=at,
            importance=importance,
            pinned=pinned,
            replaces=list(replaces) or None,
        )
    cli = current_session()
    show_value(cli, {"memory": name, "ids": ids}, lambda: cli.write("\n".join(map(str, ids))))


@memory.command(
    "search",
    examples="""
    aip memory search ada "does Ada have a food allergy?"
    aip memory search ada "who likes opera?" --near Oslo --since 2026-03-01 --explain
    """,
)
@click.argument("name")
@click.argument("question")
@click.option("--limit", type=int, help="How many items at most (default: 10).")
@click.option("--near", metavar="THING", help="Prefer what is related to this thing.")
@SINCE
@UNTIL
@PERSON_OPTION
@SESSION
@click.option(
    "--explain",
    is_flag=True,
    help="Show why each item was found: its words, meaning, conversation, speaker, relations, time, reranker.",
)
def search(name: str, question: str, explain: bool, **filters: Any) -> None:
    """Search a memory with a question. A `?` after the score marks a weak match."""
    with _memory(name) as call:
        rows = call("recall", query=question, **filters)
    show_rows(current_session(), rows, EXPLAINED if explain else HITS, nothing="nothing found")
    if not rows or rows[0]["weak"]:
        _suggest_model(current_session(), question)


def _suggest_model(session: Session, question: str) -> None:
    """Suggest the multilingual embedding model if the question is in a language that the default model does not cover."""
    if session.machine or session.is_remote:
        return
    from ..memory.terms import is_foreign

    if is_foreign(question):
        from ..memory.settings import NAME, OTHER_LANGUAGES, STATIC, MemorySettings
        from ..storage.settings.file import section

        if section(session.home, NAME, MemorySettings).embedding == STATIC:
            session.say(f"hint: {OTHER_LANGUAGES}")


@memory.command(
    "show",
    examples="""
    aip memory show ada
    aip memory show ada 3
    """,
)
@click.argument("name")
@click.argument("id", type=int, required=False)
def show(session: Session, name: str, id: int | None) -> None:
    """Show the size of a memory, or one item with its source."""
    with _memory(name) as call:
        fields: Json = call("about") if id is None else call("item", id=id)
    width = max(map(len, fields))
    lines = [
        f"{key:<{width}}  {value if isinstance(value, str) else text.compact_json(value)}"
        for key, value in fields.items()
    ]
    show_value(session, fields, lambda: session.write("\n".join(map(text.line, lines))))


@memory.command(
    "history",
    examples="""
    aip memory history ada
    aip memory history ada --session friday --since 2026-03-01
    """,
)
@click.argument("name")
@PERSON_OPTION
@SESSION
@SINCE
@UNTIL
def history(name: str, **filters: str | None) -> None:
    """List a memory's items in the order in which they were added, including items that were later corrected."""
    with _memory(name) as call:
        show_rows(current_session(), list(_pages(call, "history", **filters)), ITEMS, nothing="nothing there")


@memory.command(
    "import",
    examples="""
    aip memory import friends chat.csv
    aip memory import friends chat.csv --column text=Said --timezone Europe/Oslo --dry-run
    aip memory import ada ada.jsonl
    """,
)
@click.argument("name")
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True, path_type=Path))
@FORMAT
@click.option(
    "--column",
    metavar="FIELD=NAME",
    multiple=True,
    help="Read a field from this column, or from none without NAME; repeatable.",
)
@click.option("--person", help="The person of rows that name none.")
@click.option("--session", help="The conversation of rows that name none.")
@click.option("--timezone", default="UTC", show_default=True, help="The zone of times that name none.")
@click.option("--date-order", type=click.Choice(["dmy", "mdy"]), help="How to read a day such as 01/02/2026.")
@click.option("--encoding", default="", help="Of a file that is not Unicode, such as cp1252.")
@click.option("--dry-run", is_flag=True, help="Only check the file.")
def import_file(
    name: str,
    file: Path,
    file_format: str | None,
    column: tuple[str, ...],
    timezone: str,
    date_order: str | None,
    encoding: str,
    dry_run: bool,
    **defaults: str | None,
) -> None:
    """Remember the rows of a JSON Lines or CSV file, or of standard input with -.

    Each row needs `text`, and may have `person`, `session`, `at` and the other fields of an export. A file with an invalid row
    changes nothing. Importing a file again adds only what is missing.
    """
    from ..memory.importing import Options
    from ..orchestration.schedules import zone
    from . import memory_files as files

    options = Options(
        format=file_format or files.FORMATS.get(file.suffix.lower(), ""),
        columns=files.chosen_columns(column),
        defaults={field: value for field, value in defaults.items() if value},
        date_order=date_order or "",
        zone=zone(timezone),
    )
    session, changes = current_session(), None
    parsed = files.read_file(session, file, encoding, options)
    if not dry_run:
        with _memory(name) as call:
            changes = files.store(session, parsed, call)
    files.report(session, name, parsed, changes)


@memory.command(
    "export",
    examples="""
    aip memory export ada > ada.jsonl
    aip memory export ada ada.csv
    aip memory export ada -o json
    aip memory export ada --graphml > ada.graphml
    """,
)
@click.argument("name")
@click.argument("file", type=click.Path(dir_okay=False, allow_dash=True, path_type=Path), required=False)
@FORMAT
@click.option(
    "--graphml", is_flag=True, help="Only the relations, in GraphML, for programs that draw graphs."
)
def export(session: Session, name: str, file: Path | None, file_format: str | None, graphml: bool) -> None:
    """Print all items and relations, or write them to a new file: as JSON Lines, as CSV, or as one document with -o json."""
    from . import memory_files as files

    file = None if file == Path("-") else file
    if file_format and (graphml or (session.machine and file is None)):
        raise UsageError(f"--format conflicts with {'--graphml' if graphml else '-o'}", hint="leave one out")
    if file and not (file_format or graphml) and file.suffix.lower() not in files.FORMATS.keys() - {".tsv"}:
        raise UsageError(
            f"the format of {file} is unclear", hint="end it in .jsonl or .csv, or pass --format"
        )
    with _memory(name) as call:
        if graphml:
            files.write([call("graph"), "\n"], file)
            return
        about = call("about") if session.live else {}
        rows = chain(_pages(call, "history"), _pages(call, "relations"))
        total = about.get("items", 0) + about.get("relations", 0)
        count = files.write_rows(session, rows, total, file_format or "", file)
    if file:
        value = {"memory": name, "file": str(file), "rows": count}
        show_value(session, value, lambda: session.say(f"{text.count(count, 'row')} written to {file}"))


@memory.command("forget", examples="aip memory forget ada 3 7")
@click.argument("name")
@click.argument("ids", metavar="ID…", type=int, nargs=-1, required=True)
def forget(session: Session, name: str, ids: tuple[int, ...]) -> None:
    """Forget items or relations, with the relations and summaries that were derived from them."""
    with _memory(name) as call:
        gone = call("forget", ids=list(ids))
    show_value(session, {"memory": name, "forgotten": gone}, lambda: session.say(f"{gone} forgotten"))


@memory.command(
    "erase",
    examples="""
    aip memory erase ada@example.org --dry-run
    aip memory erase ada@example.org
    """,
)
@click.argument("person")
@click.option("--dry-run", is_flag=True, help="Only print what would be erased.")
def erase(session: Session, person: str, dry_run: bool) -> None:
    """Erase a person from all memories of the project, including the data on disk.

    This erases the person's own memory, and items in other memories that are from them, are about them, or clearly contain
    their id. Doubtful mentions, such as a number that happens to equal their id, are listed and kept.
    """
    if not person.strip():
        raise UsageError(
            "the person is empty: PERSON must not be blank",
            hint="give the person's id, such as ada@example.org",
        )
    with _memory(ANY) as call:
        memories = call("memories")
    reports: dict[str, Json] = {}
    for entry in memories:
        with _memory(entry["name"], entry["key"]) as call:
            reports[entry["name"]] = call("erase", person=person, dry_run=dry_run, report=True)

    def counts(kind: str) -> dict[str, int]:
        return {name: report[kind] for name, report in reports.items() if report[kind]}

    def rows(kind: str) -> list[Json]:
        return [{"memory": name, **row} for name, report in reports.items() for row in report[kind]]

    left = ["transcripts", "the journals and results of runs", "backups", "exported files"]
    value = {
        "person": person,
        "dry_run": dry_run,
        **{kind: counts(kind) for kind in ("erased", "doubtful")},
        **{kind: rows(kind) for kind in ("erased_items", "doubtful_items")},
        "memories": len(memories),
        "not_reached": left,
    }

    def render() -> None:
        for name, report in reports.items():
            _write_listed(name, report, "erased", "would be erased" if dry_run else "erased")
            _write_listed(name, report, "doubtful", "doubtful, kept")
        if not counts("erased"):
            session.say(text.line(f"no item clearly belongs to {person}"))
        session.say(f"memories searched: {len(memories)}; not reached: {', '.join(left)}")
        if counts("doubtful"):
            session.say("next  aip memory forget MEMORY ID…   for doubtful ones that mean this person")
        if not dry_run:
            session.say(
                text.line(f"next  aip audit erase {shlex.quote(person)}   for the audit log and transcripts")
            )

    show_value(session, value, render)


def _write_listed(name: str, report: Json, kind: str, words: str) -> None:
    session, count, rows = current_session(), report[kind], report[f"{kind}_items"]
    if count:
        session.write(text.line(f"{name}  {count} {words}"))
    for row in rows:
        cells = (str(row["id"]), row.get("person"), row["text"])
        session.write("  " + "  ".join(text.line(cell) for cell in cells if cell))
    if 0 < len(rows) < count:
        session.write(f"  and {count - len(rows)} more")


def _pages(call: Callable[..., Any], capability: str, **filters: str | None) -> Iterator[Json]:
    after = 0
    while page := call(capability, after=after, limit=PAGE, **filters):
        yield from page
        after = page[-1]["id"]
