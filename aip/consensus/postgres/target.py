"""PostgreSQL as the replicator's `Target`.

Guarantees
  - A batch is one transaction, which first checks the term. A holder that was replaced stores nothing.
  - A batch whose answer was lost is sent again, and stored once: it names the number of the last chunk before it.
  - A round becomes visible with its last batch. The same transaction deletes the chunks of the files that it has replaced or
    removed, so an erased file leaves no row but the mark of its removal, which `tidy` deletes later.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

import msgspec

from ..file_table import REMOVED, Batch, Claim, File, FileTable
from ..requests import PART_BYTES_MAX
from . import chunks
from .database import Connection
from .inbox import ORDER
from .lease import DURABLY, IN_TERM, THE_ROW, LeaseLost, taken_over, touch

MERGED_CHUNKS = 256  # This many small appends to a file are merged into one row.
STORED_WITHIN_S = 10.0
# The mark of a removed file is kept this long. A machine that is further behind compares all its files instead.
REMOVALS_KEPT_S = 60.0

_STORE = f"""
WITH held AS (
  UPDATE {{schema}}.lease SET stored = %(last)s::bigint, visible = greatest(visible, %(visible)s::bigint)
  WHERE {IN_TERM} AND stored = %(before)s::bigint RETURNING {DURABLY}
), added AS (
  INSERT INTO {{schema}}.chunks (number, path, blob, start, summary, data)
  SELECT (item ->> 0)::bigint, item ->> 1, (item ->> 2)::bigint, (item ->> 3)::bigint, decode(item ->> 4, 'base64'),
    substring(%(data)b::bytea FROM (item ->> 5)::int FOR (item ->> 6)::int)
  FROM jsonb_array_elements(%(rows)s::jsonb) AS item
  WHERE EXISTS (SELECT FROM held)
) /* more */
SELECT EXISTS (SELECT FROM {{schema}}.inbox WHERE kind = '{ORDER}') FROM held"""  # noqa: S608 - only constants
_STORE_AND_DELETE = _STORE.replace(
    "/* more */",
    """, deleted AS (
  DELETE FROM {schema}.chunks USING unnest(%(replaced)b::text[], %(successors)b::bigint[]) AS old (name, successor)
  WHERE path = ANY (%(replaced)b::text[]) AND path = name AND number < successor AND EXISTS (SELECT FROM held)
)""",
)
_MERGE = f"""
WITH small AS (
  SELECT * FROM {{schema}}.chunks WHERE path = %(path)s AND number BETWEEN %(first)s AND %(last)s
    AND EXISTS (SELECT FROM {{schema}}.lease WHERE {IN_TERM} FOR UPDATE)
), deleted AS (
  DELETE FROM {{schema}}.chunks WHERE number IN (SELECT number FROM small) AND number < %(last)s
)
UPDATE {{schema}}.chunks
SET (start, data) = (SELECT min(start), string_agg(data, ''::bytea ORDER BY number) FROM small)
WHERE number = %(last)s AND EXISTS (SELECT FROM small)"""  # noqa: S608
_FORGET_REMOVALS = f"""
WITH deleted AS (
  DELETE FROM {{schema}}.chunks WHERE start < 0 AND written_at < now() - make_interval(secs => %(kept_s)s)
    AND number <= (SELECT visible FROM {{schema}}.lease WHERE {IN_TERM} FOR UPDATE) RETURNING number
)
UPDATE {{schema}}.lease SET horizon = greatest(horizon, (SELECT max(number) FROM deleted))
WHERE {THE_ROW} AND EXISTS (SELECT FROM deleted)"""  # noqa: S608


class WentBack(LeaseLost):
    """The database lacks commits that it had acknowledged, as after a restore or a failover to a replica that was behind."""

    code = "platform.unavailable.went_back"


@dataclass(slots=True)
class _Appends:
    """The last chunks of a file, which are not merged yet."""

    first: int
    last: int = 0
    count: int = 0
    size_bytes: int = 0


class DatabaseTarget:
    """Stores batches in the term `token`. `files` is what the database has up to the chunk `stored`.

    `obey` is awaited after a commit that has found orders in the inbox, before the commit's writers go on.
    """

    def __init__(
        self,
        connection: Connection,
        token: str,
        stored: int,
        files: dict[str, File],
        obey: Callable[[Connection], Awaitable[None]],
    ) -> None:
        self._connection, self._token, self._files, self._obey = connection, token, files, obey
        self.stored = self.visible = stored
        self._blobs = {path: file.blob for path, file in files.items()}
        # The files that this round replaces or removes, each with the number of the chunk that does so.
        self._successors: dict[str, int] = {}
        self._appends: dict[str, _Appends] = {}
        self._to_merge: list[tuple[str, _Appends]] = []

    async def read(self) -> tuple[int, FileTable]:
        return self.stored, FileTable(self._files)

    async def request(self, request: Claim | Batch) -> bytes:
        """Store a batch, waiting as long as the database is away. Raises `LeaseLost`."""
        assert isinstance(request, Batch), "the lease takes the place of claims"
        last = self.stored + len(request.writes)
        arguments = self._columns(request) | {
            "token": self._token,
            "before": self.stored,
            "last": last,
            "visible": last if request.is_last else 0,
        }
        statement = _STORE
        if request.is_last and self._successors:
            statement = _STORE_AND_DELETE
            arguments |= {"replaced": [*self._successors], "successors": [*self._successors.values()]}
            self._successors = {}
        await self._connection.persist(partial(self._store, statement, arguments))
        self.stored, self.visible = last, last if request.is_last else self.visible
        return b""

    def _columns(self, batch: Batch) -> dict[str, Any]:
        rows, seal = [], self._connection.database.seal
        for number, write in enumerate(batch.writes, self.stored + 1):
            if write.offset <= 0:
                if self._blobs.pop(write.path, None) is not None:
                    self._successors[write.path] = number
                self._appends.pop(write.path, None)
                if write.offset != REMOVED:
                    self._blobs[write.path] = number
            else:
                self._count_append(write.path, number, len(write.data))
            size_bytes = max(0, write.offset) + len(write.data)
            summary, data = chunks.sealed(seal, write.path, write.data, size_bytes, write.checksum)
            rows.append(
                (number, write.path, self._blobs.get(write.path, number), write.offset, summary, data)
            )
        # A statement cannot delete the rows that it adds, so those of a file that this batch replaces again are left out.
        described, joined = [], bytearray()
        for *columns, data in (row for row in rows if row[0] >= self._successors.get(row[1], 0)):
            described.append((*columns, len(joined) + 1, len(data)))
            joined += data
        # psycopg converts arrays in Python, which would take a third of a commit's processor time.
        return {"rows": msgspec.json.encode(described).decode(), "data": joined}

    def _count_append(self, path: str, number: int, size_bytes: int) -> None:
        appends = self._appends.setdefault(path, _Appends(number))
        appends.last, appends.count = number, appends.count + 1
        appends.size_bytes += size_bytes
        if appends.count == MERGED_CHUNKS or appends.size_bytes >= PART_BYTES_MAX // 4:
            del self._appends[path]
            if appends.count >= MERGED_CHUNKS // 16:
                self._to_merge.append((path, appends))

    async def _store(self, statement: str, arguments: dict[str, Any]) -> None:
        """Commit a batch unless it is stored already, and obey the orders that wait."""
        connection = self._connection
        if not (rows := await connection.execute(statement, arguments, STORED_WITHIN_S)):
            token, stored = await touch(connection)
            if token != self._token:
                raise taken_over(connection)
            if stored != arguments["last"]:
                raise WentBack(f"{connection.database} has lost commits that it had acknowledged")
        if not rows or rows[0][0]:
            await self._obey(connection)

    async def tidy(self, *, removals_too: bool) -> None:
        """Merge small appends, and forget old removals. A failure leaves more rows, and loses nothing."""
        while self._to_merge and self._to_merge[0][1].last <= self.visible:
            path, appends = self._to_merge.pop(0)
            arguments = {"path": path, "first": appends.first, "last": appends.last, "token": self._token}
            await self._connection.execute(_MERGE, arguments, STORED_WITHIN_S)
        if removals_too:
            await self._connection.execute(
                _FORGET_REMOVALS, {"kept_s": REMOVALS_KEPT_S, "token": self._token}, STORED_WITHIN_S
            )
