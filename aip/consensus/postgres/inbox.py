"""The table `inbox`: rows that any program with the key may write, and that wait for a holder.

The holder deletes a row only after it has committed what the row has caused. So a row takes effect at least once, and each kind
must bear a repetition. The ids give no order, since a row becomes visible only when its transaction commits.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from .database import Connection, Database
from .frames import HOLDER
from .lease import DURABLY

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


async def read(connection: Connection, kind: str, but: Collection[int] = ()) -> list[Row]:
    """Return the oldest rows that are due."""
    rows = await connection.execute(
        f"""SELECT id, extract(epoch FROM written_at)::float8, data FROM (
              SELECT *, sum(octet_length(data)) OVER (ORDER BY id) - octet_length(data) AS before FROM (
                SELECT * FROM {{schema}}.inbox WHERE kind = %(kind)s AND due_at <= now() AND id <> ALL (%(but)b::bigint[])
                ORDER BY id LIMIT {ROWS_MAX}
              ) AS first
            ) AS page WHERE before < {ROWS_BYTES} ORDER BY id""",  # noqa: S608
        {"kind": kind, "but": [*but]},
    )
    return [Row(*row) for row in rows]


async def postpone(connection: Connection, id: int, refusal: str, pause_s_max: float = 3_600.0) -> bool:
    """Make a row wait as long as it has waited so far, up to `pause_s_max`. Return whether its error's code `refusal` is new."""
    rows = await connection.execute(
        """UPDATE {schema}.inbox SET refusal = %(refusal)s,
             due_at = now() + least(make_interval(secs => %(most)s), greatest(interval '1 s', now() - inbox.written_at))
           FROM {schema}.inbox AS before WHERE inbox.id = %(id)s AND before.id = inbox.id RETURNING before.refusal""",
        {"id": id, "refusal": refusal, "most": pause_s_max},
    )
    return rows != [(refusal,)]


async def delete(connection: Connection, ids: Collection[int], token: str) -> None:
    """Delete rows, unless the term `token` has ended."""
    await connection.execute(
        """DELETE FROM {schema}.inbox
           WHERE id = ANY (%(ids)b::bigint[]) AND EXISTS (SELECT FROM {schema}.lease WHERE token = %(token)s)""",
        {"ids": [*ids], "token": token},
    )
