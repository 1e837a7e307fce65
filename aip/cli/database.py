"""`aip database`: moves the state into PostgreSQL or out of it, and declares that it was restored or has moved."""

from __future__ import annotations

from pathlib import Path

import click
import msgspec

from aip.actors.database.notices import RESTORE, Notice, put

from ..consensus.postgres import inbox
from ..operations.database_moves import attached, move_in, move_out
from ..operations.deployments import declare_move
from ..runtime import codec
from ..runtime.guard.restore_record import DATABASE_CURE
from ..storage.settings import Home
from .framework import text
from .framework.command import CommandGroup
from .framework.output import Column, show_rows, show_value
from .framework.session import Json, Session, person
from .restored import check_newer_log, newer_log

_STATUS = """
SELECT json_build_object(
  'environment', coalesce(to_jsonb(lease) -> 'deployment' ->> 'environment', ''), 'holder', holder, 'term', term,
  'lease', CASE WHEN expires IS NULL THEN 'released' WHEN expires > now() THEN 'held' ELSE 'expired' END,
  'machines', (SELECT count(*) FROM {schema}.machines WHERE expires > now() AND workers <> '{}'),
  'inbox_rows', (SELECT count(*) FROM {schema}.inbox),
  'chunks_bytes', pg_total_relation_size('{schema}.chunks'),
  'inbox_bytes', pg_total_relation_size('{schema}.inbox'),
  'frames_bytes', pg_total_relation_size('{schema}.frames')
) FROM {schema}.lease"""
INBOX_ROWS_MAX = 1_000
_INBOX = f"""SELECT id, extract(epoch FROM written_at)::float8, data, refusal FROM {{schema}}.inbox
             WHERE kind = '{inbox.MESSAGE}' ORDER BY id LIMIT {INBOX_ROWS_MAX + 1}"""  # noqa: S608 - only constants
_INBOX_COLUMNS = (
    Column("ROW", lambda row: str(row["row"])),
    Column("SENT", lambda row: text.moment(row["sent_at_s"])),
    Column("TARGET", lambda row: row["target"]),
    Column("CAPABILITY", lambda row: row["capability"]),
    Column("REFUSAL", lambda row: row["refusal"] or "none yet"),
    Column("CONTENT", lambda row: text.compact_json(row["content"])),
)


@click.group(
    "database",
    cls=CommandGroup,
    examples="""
    aip database import ~/.aip
    aip database export /srv/aip
    aip database restored
    """,
)
def database() -> None:
    """Manage the state in PostgreSQL: import, export, restored, moved, status, inbox."""


def _show_move(session: Session, moved: Json, target: str) -> None:
    size = f"{text.count(moved['files'], 'file')}, {text.size(moved['size_bytes'])}"
    show_value(session, moved, lambda: session.write(f"the state is now in {moved[target]} ({size})"))


@database.command(
    "import",
    examples="""
    aip database import
    aip database import /srv/aip -o json
    """,
)
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False), required=False)
def import_folder(session: Session, folder: Path | None) -> None:
    """Move a stopped data directory into an empty database, with its waiting work, keys and secrets.

    FOLDER is --home, AIP_HOME or ~/.aip by default. Afterwards it is only a cache, which does not run without the database. If
    the command is interrupted, neither the folder nor the database can be used until you repeat it.
    """
    is_default_cache = session.home.root.parent.name == ".aip-databases"
    if folder is not None or is_default_cache:
        session.home = Home.find(folder or "~/.aip")
    _show_move(session, move_in(session.home, session.say), "database")


@database.command(
    "export",
    examples="""
    aip database export /srv/aip
    aip database export /srv/aip -o json
    """,
)
@click.argument("folder", type=click.Path(path_type=Path, file_okay=False))
def export_folder(session: Session, folder: Path) -> None:
    """Move the state of a stopped database into a plain data directory, with its waiting work, keys and secrets.

    FOLDER is new, empty, or a cache of this database. Afterwards the database refuses all programs, until you drop AIP's tables.
    If the command is interrupted, repeat it with the same folder. For a copy, use `aip backup` instead.
    """
    _show_move(session, move_out(Home.find(folder), session.say), "home")


@database.command("restored", examples="aip database restored")
@click.option(
    "--without-log",
    is_flag=True,
    help="No newer audit log exists, so workers may start without `aip database settle`.",
)
def restored(session: Session, without_log: bool) -> None:
    """Declare that the database was restored to an earlier time, so that its unfinished work is held.

    Run this before any worker reaches the restored database, since that work may have been done since. A running holder stops.
    No worker starts until `aip database settle` has repeated the later revocations, erasures and sums. The work is then held,
    until you release, resolve or cancel it with `aip restored`.
    """
    with attached(session.home) as attachment:
        attachment.thread.run(
            put(attachment.machine.connection, Notice(RESTORE, person(), is_unsettled=not without_log))
        )
    line = "the next holder holds all unfinished work; then see `aip restored list`"
    line = line if without_log else f"no worker starts now: {DATABASE_CURE}"
    show_value(session, {"database": str(attachment.machine.database)}, lambda: session.write(line))


@database.command(
    "settle",
    examples="""
    aip database settle old-cache/audit
    aip database settle --without-log
    """,
)
@newer_log
def settle(session: Session, log: Path | None, without_log: bool) -> None:
    """Let workers start on a database that has gone back in time, with the revocations, erasures and sums of a newer audit log.

    LOG is a copy of the folder audit/ of a worker's cache, or an export. A worker that has noticed the loss itself keeps one in
    set-aside/. No worker may run. Once they do, `aip restored settle LOG` decides the held work.
    """
    from ..operations.backup.settle import Settler, offline_recorder, settle_without_log

    check_newer_log(log, without_log, DATABASE_CURE)
    home, record, repeated = session.home, offline_recorder(session.home, person()), dict[str, int]()
    with attached(home) as attachment, attachment.claimed(RESTORE, session.say) as holder:
        if log is None:
            settle_without_log(home, record)
        else:
            repeated = Settler(home, log, person()).before_start(record).repeated
        holder.run(holder.commit())
    result = {"database": str(attachment.machine.database), "repeated": repeated}
    show_value(session, result, lambda: session.write("the workers may start; then see `aip restored list`"))


@database.command("moved", examples="aip database moved")
def moved(session: Session) -> None:
    """Declare that this copy of the database is the state's home from now on, and that the original no longer runs.

    Run this after a move by pg_dump or logical replication, before the workers start. If they have started already, their
    schedules and triggers go on, and the work that they have put on hold waits for `aip restored release`. So does the work
    of a state that has got another name, as for staging.
    """
    with attached(session.home) as attachment:
        was_held = attachment.thread.run(declare_move(attachment.machine.connection, person()))
    line = f"the state now belongs in {attachment.machine.database}"
    line += (
        "; its work is held, so if no other database does that work, run `aip restored release --all`"
        * was_held
    )
    result = {"database": str(attachment.machine.database), "was_held": was_held}
    show_value(session, result, lambda: session.write(text.line(line)))


@database.command(
    "status",
    examples="""
    aip database status
    aip database status -o json
    """,
)
def status(session: Session) -> None:
    """Show the environment, the last holder and its lease, the number of machines with workers, and the sizes of the tables."""
    with attached(session.home) as attachment:
        [(facts,)] = attachment.thread.run(attachment.machine.connection.execute(_STATUS))
    lines = (text.line(f"{name:<13} {value}") for name, value in facts.items())
    show_value(session, facts, lambda: session.write("\n".join(lines)))


@database.command(
    "inbox",
    examples="""
    aip database inbox
    aip database inbox -o json
    """,
)
def list_inbox(session: Session) -> None:
    """List the messages that were sent in transactions, and that no holder has accepted yet."""
    with attached(session.home) as attachment:
        found, rows = attachment.thread.run(attachment.machine.connection.execute(_INBOX, {})), []
    for number, sent_at_s, data, refusal in found[:INBOX_ROWS_MAX]:
        content = inbox.opened(attachment.machine.database, inbox.MESSAGE, inbox.Row(number, sent_at_s, data))
        sent = msgspec.msgpack.decode(content, type=inbox.Sent)
        facts = {"row": number, "message": sent.id, "sent_at_s": sent_at_s, "refusal": refusal}
        message = {"target": sent.target, "capability": sent.capability, "idempotency_key": sent.key}
        rows.append(facts | message | {"content": codec.as_json(codec.decode(sent.payload))})
    show_rows(session, rows, _INBOX_COLUMNS, nothing="no message waits in the inbox")
    if len(found) > len(rows):
        session.say(f"these are only the oldest {INBOX_ROWS_MAX:,} rows")
