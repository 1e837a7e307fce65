"""The table `inbox`: rows that any program with the key may write, and that wait for a holder.

The holder deletes a row only after it has committed what the row has caused. So a row takes effect at least once, and each kind
must bear a repetition. The ids give no order, since a row becomes visible only when its transaction commits.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

import msgspec

from .database import Connection, Database
from .frames import HOLDER
from .lease import DURABLY, IN_TERM

ORDER = "order"  # A kill order. Each commit looks for these, so no effect begins while one waits.
MESSAGE = "message"  # A message that an application has sent in its own transaction.
ROWS_MAX, ROWS_BYTES = (
    256,
    8 * 2**20,
)  # One read takes at most this many rows, and no further one beyond this size.

# This has no notification, because PostgreSQL commits all transactions that notify one after the other.
INSERT = "INSERT INTO {schema}.inbox (kind, data) VALUES (%(kind)s, %(data)s)"


class Row(NamedTuple):
    id: int
    written_at_s: float
    data: bytes  # This is still encrypted.


class Sent(NamedTuple):
    """The content of a `MESSAGE`."""

    id: str
    by: str
    target: str
    payload: bytes
    capability: str
    key: str


def sealed(database: Database, kind: str, content: bytes) -> dict[str, str | bytes]:
    """Return the arguments for `INSERT`."""
    return {"kind": kind, "data": database.seal.seal("inbox", kind, content)}


def opened(database: Database, kind: str, row: Row) -> bytes:
    """Return a row's content. Raises `Corrupt`, or `HomeKeyNeeded` if another key has encrypted it."""
    return database.seal.open("inbox", kind, row.data)


async def put(connection: Connection, kind: str, content: bytes) -> None:
    """Store a row durably, and wake the holder."""
    database = connection.database
    await connection.execute(
        f"{INSERT} RETURNING {DURABLY}, pg_notify(%(channel)s, '')::text",
        sealed(database, kind, content) | {"channel": f"{database.schema}_{HOLDER}"},
    )


async def read(
    connection: Connection, kind: str, but: Collection[int] = (), *, postponed_too: bool = False
) -> list[Row]:
    """Return the oldest rows that are due."""
    rows = await connection.execute(
        f"""SELECT id, extract(epoch FROM written_at)::float8, data FROM (
              SELECT *, sum(octet_length(data)) OVER (ORDER BY id) - octet_length(data) AS before FROM (
                SELECT * FROM {{schema}}.inbox WHERE kind = %(kind)s AND (due_at <= now() OR %(postponed_too)s)
                AND id <> ALL (%(but)b::bigint[]) ORDER BY id LIMIT {ROWS_MAX}
              ) AS first
            ) AS page WHERE before < {ROWS_BYTES} ORDER BY id""",  # noqa: S608
        {"kind": kind, "but": [*but], "postponed_too": postponed_too},
    )
    return [Row(*row) for row in rows]


async def messages(connection: Connection) -> dict[int, Sent]:
    """Return all messages that wait, by the ids of their rows."""
    found: dict[int, Sent] = {}
    while rows := await read(connection, MESSAGE, found, postponed_too=True):
        for row in rows:
            found[row.id] = msgspec.msgpack.decode(opened(connection.database, MESSAGE, row), type=Sent)
    return found


async def postpone(
    connection: Connection, ids: Collection[int], refusal: str, pause_s_max: float = 3_600.0
) -> list[int]:
    """Make rows wait as long as they have waited so far, up to `pause_s_max`. Return those whose code `refusal` is new."""
    rows = await connection.execute(
        """UPDATE {schema}.inbox SET refusal = %(refusal)s,
             due_at = now() + least(make_interval(secs => %(most)s), greatest(interval '1 s', now() - inbox.written_at))
           FROM {schema}.inbox AS before WHERE inbox.id = ANY (%(ids)b::bigint[]) AND before.id = inbox.id
           RETURNING inbox.id, before.refusal""",
        {"ids": [*ids], "refusal": refusal, "most": pause_s_max},
    )
    return sorted(id for id, before in rows if before != refusal)


async def wake_together(connection: Connection, refusal: str) -> bool:
    """Make all rows with this refusal due if one of them is, and return whether one was."""
    statement = """WITH due AS (SELECT FROM {schema}.inbox WHERE refusal = %(refusal)s AND due_at <= now() LIMIT 1),
                     woken AS (UPDATE {schema}.inbox SET due_at = now() FROM due WHERE refusal = %(refusal)s)
                   SELECT true FROM due"""
    return bool(await connection.execute(statement, {"refusal": refusal}))


async def delete(connection: Connection, ids: Collection[int], token: str) -> None:
    """Delete rows, unless the term `token` has ended."""
    await connection.execute(
        f"""DELETE FROM {{schema}}.inbox
            WHERE id = ANY (%(ids)b::bigint[]) AND EXISTS (SELECT FROM {{schema}}.lease WHERE {IN_TERM})""",  # noqa: S608
        {"ids": [*ids], "token": token},
    )
