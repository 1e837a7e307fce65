"""`aip audit tail | query | trace`: prints entries of the audit log, or the messages that those entries record."""

from __future__ import annotations

import heapq
import time
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import takewhile
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from ...base.ids import RUN as WHOLE_ID
from ...errors import AIPError, UsageError
from ..framework import text
from ..framework.arguments import RUN, RunAddress
from ..framework.command import Command
from ..framework.output import Column, show_rows
from ..framework.session import Json, Session
from .log import PATH, LogReader, check_kinds, disclosure, filters, log_of, selection_of

if TYPE_CHECKING:
    from ...governance.audit.entry_fields import Selection
    from ...runtime.envelope import Envelope, Salt

POLL_EVERY_S = 0.3  # The polling interval of `aip audit tail -f`, whose polls are cheap.
TAIL_ENTRIES = 2_000  # `tail` scans this many recent entries first, and older entries only if too few match.
ROWS_MAX = 100_000  # The maximum number of rows in a result, since all are held in memory.
FLUSHES_MAX = 10_000  # The maximum number of `flush` entries read to find messages, newest first.

ENTRY_COLUMNS = (
    Column("ENTRY", lambda row: row.get("index", ""), right=True),
    Column("AT", lambda row: text.moment(row.get("at"))),
    Column("KIND", lambda row: row.get("kind", "")),
    Column("SUBJECT", lambda row: row.get("subject", "")),
    Column("DETAIL", lambda row: text.compact_json(row.get("detail") or {})),
)


@click.command(
    "tail",
    cls=Command,
    examples="""
    aip audit tail
    aip audit tail --kind approval --kind effect
    aip audit tail -f --kind process
    aip audit tail -n 100 --kind message.refused -o ndjson
    """,
)
@click.argument("path", metavar="[FILE]", type=PATH, required=False)
@click.option(
    "-n",
    "--limit",
    type=click.IntRange(1, ROWS_MAX),
    default=20,
    show_default=True,
    help="How many entries to print.",
)
@click.option("--kind", "kinds", multiple=True, help="Only kinds that begin with this; repeatable.")
@click.option("--subject", default="", help="Only entries whose subject contains this.")
@click.option("-f", "--follow", is_flag=True, help="Continue with new entries until Ctrl-C.")
def tail(
    session: Session, path: Path | None, limit: int, kinds: tuple[str, ...], subject: str, follow: bool
) -> None:
    """Print the last entries of the log."""
    from ...governance.audit import select
    from ...governance.audit.lookup import lines_of_kinds
    from ...governance.audit.segments import last_index

    check_kinds(log_file := log_of(session, path), kinds)
    first = max(0, (last_index(log_file) or 0) + 1 - max(limit, TAIL_ENTRIES))
    log, disclosed = LogReader(log_file, first), disclosure(session, log_file)
    last = deque(select(log.new(), kinds, subject), limit)
    if first and len(last) < limit:
        lines = (line for line in lines_of_kinds(log_file, kinds) if line.endswith(b"\n"))
        older = takewhile(lambda entry: entry.get("index", 0) < first, map(log.parse, lines))
        last = deque([*deque(select(older, kinds, subject), limit), *last], limit)
    if not follow:
        show_rows(session, map(disclosed, last), ENTRY_COLUMNS, nothing="no such entries")
        return
    try:
        while True:
            for entry in map(disclosed, last):
                # Columns are not padded, since the width of later entries is unknown.
                cells = [text.line(column.cell(entry)) for column in ENTRY_COLUMNS]
                session.write(text.compact_json(entry) if session.machine else "  ".join(cells))
            time.sleep(POLL_EVERY_S)
            last = deque(select(log.new(), kinds, subject))
    except KeyboardInterrupt:
        return  # Ctrl-C is the normal way to end --follow.


@click.command(
    "query",
    cls=Command,
    examples="""
    aip audit query --refused --since 24h
    aip audit query --run r-01m8 --kind effect -o ndjson
    aip audit query --run r-01m8 --messages
    aip audit query --agent greeter --since 2027-01-01 --until 2027-02-01 -n 1000
    """,
)
@click.argument("path", metavar="[FILE]", type=PATH, required=False)
@filters
@click.option(
    "-n",
    "--limit",
    type=click.IntRange(1, ROWS_MAX),
    default=100,
    show_default=True,
    help="How many entries to print, counted from the last.",
)
@click.option(
    "--messages", is_flag=True, help="Print single messages of the `flush` entries, as long as they are kept."
)
def query(session: Session, path: Path | None, limit: int, messages: bool, **options: Any) -> None:
    """Print the matching entries, oldest first.

    Entries are sorted by their timestamps, which come from the processes that produced them.

    A personal value is decrypted if the person's key is in AIP_HOME/keys/persons. If that key was destroyed, the value is shown
    as erased.
    """
    log, selection = log_of(session, path), selection_of(options)
    check_kinds(log, selection.kinds)
    if messages:
        rows = find_messages(session, log, selection, limit)
        show_rows(session, rows, ENTRY_COLUMNS, nothing="no such messages")
        return
    entries = find_entries(session, log, selection, limit)
    show_rows(session, map(disclosure(session, log), entries), ENTRY_COLUMNS, nothing="no such entries")


@click.command(
    "trace",
    cls=Command,
    examples="""
    aip audit trace last
    aip audit trace r-01m8 -o ndjson
    """,
)
@click.argument("address", metavar="RUN", type=RUN)
def trace(session: Session, address: RunAddress) -> None:
    """Print all audit entries about a run, including kill orders. To see which call caused which, use `aip run trace`."""
    from ...governance.audit.entry_fields import Selection
    from ...governance.audit.lookup import about_run

    with session.runs() as runs:
        # Use a full run id without checking that the run exists: the log still has entries about removed runs.
        run = address.run if WHOLE_ID.match(address.run) else address.find(runs)
    log = log_of(session, None)
    matches = deque(Selection(run=run).of(about_run(log, run)), ROWS_MAX)
    entries = map(disclosure(session, log), matches)
    show_rows(session, entries, ENTRY_COLUMNS, nothing="the log has no entries about that run")


# Entries --------------------------------------------------------------------------------------------------------------


class _NotIndexed(Exception):
    """Raised when the index cannot answer a query. The message gives the reason."""


def find_entries(session: Session, log: Path, selection: Selection, limit: int) -> list[dict[str, Any]]:
    """Return the last matching entries, oldest first. If the index cannot answer, print why and scan the whole log."""
    try:
        return _find_in_index(log, selection, limit)
    except _NotIndexed as why:
        session.say(f"reading the whole log: {why}")
        entries = selection.of(LogReader(log).new())
        return heapq.nlargest(limit, entries, key=lambda entry: (float(entry["at"]), int(entry["index"])))[
            ::-1
        ]


def _find_in_index(log: Path, selection: Selection, limit: int) -> list[dict[str, Any]]:
    import sqlite3

    from ...governance.audit import log_path
    from ...governance.audit.index import LIMIT_MAX, AuditIndex, Query, index_path

    if selection.agent:
        raise _NotIndexed("the index cannot filter by --agent, as it omits some of an entry's agents")
    if limit > LIMIT_MAX:
        raise _NotIndexed(f"the index returns at most {LIMIT_MAX:,} entries")
    # Never build a missing index: that takes longer than reading the log once, and a copy of a log must not be changed.
    if log != log_path(log.parent) or not index_path(log).is_file():
        raise _NotIndexed("it has no index, and only a running platform builds one")
    question = Query(
        since=selection.since,
        until=selection.until,
        kinds=selection.kinds,
        subject_has=selection.subject or None,
        run_begins=selection.run or None,
        tenant=selection.tenant or None,
        refused=selection.refused or None,
        limit=limit,
    )
    try:
        with AuditIndex(log.parent) as index:
            index.catch_up()
            answer = index.search(question)
    except (sqlite3.Error, OSError, UsageError) as error:
        raise _NotIndexed(f"the log's index cannot be used ({error})") from None
    if not answer.complete and len(answer.entries) < limit:
        raise _NotIndexed("the index search reached its scan limit before it found enough entries")
    return answer.entries[::-1]


# Messages -------------------------------------------------------------------------------------------------------------


def find_messages(session: Session, log: Path, selection: Selection, limit: int) -> Sequence[Json]:
    """Return the last `limit` matching messages, oldest first, in the form of audit entries.

    The log records each batch of messages in one `flush` entry. A message gets the `index` and `at` of that entry, and is
    verified against the entry's Merkle root.
    """
    from aip.actors.ipc.platform_keys import KEY_FILE, credentials_of

    from ...governance.audit.entry_fields import Selection
    from ...governance.audit.message_records import KIND, MessageRecords
    from ...runtime.envelope import decode_record

    in_time = Selection(kinds=(KIND,), since=selection.since, until=selection.until)
    flushes = [entry for entry in find_entries(session, log, in_time, FLUSHES_MAX) if entry["kind"] == KIND]
    matches = replace(selection, kinds=(), since=None, until=None)
    required = [part.encode() for part in (matches.run, matches.subject, matches.tenant) if part]
    results: list[Json] = []
    records, gone, salt = MessageRecords(log), 0, None
    if log.parent == session.home.audit and (session.home.platform / KEY_FILE).exists():
        # The salts of payload hashes are optional: the log must stay readable even if the data directory cannot be decrypted.
        with suppress(AIPError):
            salt = credentials_of(session.home).salt
    for entry in reversed(flushes):
        raw = records.raw(entry)
        gone += raw is None
        if raw is None or not all(part in raw for part in required):
            continue
        shared = {"index": entry["index"], "at": entry["at"], "kind": "message"}
        messages = map(decode_record, reversed(records.of(entry)))
        rows: list[Json] = [
            {**shared, "subject": msg.recipient, "detail": message_fields(msg, salt)} for msg in messages
        ]
        results += filter(matches, rows)
        if len(results) >= limit:
            break
    else:
        if gone:
            session.say(f"the messages of {text.count(gone, 'flush')} are no longer kept")
        if len(flushes) == FLUSHES_MAX:
            session.say(
                f"only the last {FLUSHES_MAX:,} flushes were read; narrow it with --since and --until"
            )
    return results[:limit][::-1]


def message_fields(message: Envelope, salt: Salt | None = None) -> Json:
    """Return the non-empty fields of a logged `message` as a dict. `salt` maps a message id to the salt of its payload's hash."""
    from ...base.formats.spelling import spelled

    fields = {
        "id": message.id,
        "sender": message.sender,
        "recipient": message.recipient,
        **spelled(message.capability),
        "person": message.credential,
        "payload_sha256": message.payload[:32].hex(),
        "payload_salt": salt(message.id).hex() if salt and message.payload[32:] else "",
        "run": message.run,
        "causation": message.causation,
        "conversation": message.conversation,
        "idempotency_key": message.idempotency_key,
        "tenant": message.tenant,
        "labels": dict(message.labels),
    }
    return {name: value for name, value in fields.items() if value}
