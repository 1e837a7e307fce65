"""The rows by which machines reach the holder and learn of each other, so that they need no port between them.

A reader polls. A notification only shortens its wait, because a pooler passes none on. A row stays until the reader's next
poll, and a writer repeats a row whose answer was lost, so a row may arrive twice. One writer's rows arrive in their order.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from functools import partial
from typing import NamedTuple

from .database import Connection, DatabaseUnavailable
from .lease import COLUMNS, EVERYBODY, LEASE_S, RENEWED_WITHIN_S, THE_ROW, Lease

HOLDER = "holder"  # The channel of notifications for the holder.
FRAMES_MAX = 64  # The most rows that one poll returns.
POLL_S = 0.5  # A follower's wait between two polls, while notifications arrive.
# The wait is this share of the time since the last request or answer. These are its bounds without notifications.
IDLE_SHARE, BLIND_POLL_S_MIN, BLIND_POLL_S_MAX = 0.1, 0.004, 0.2
IDLE_POLL_S = (
    0.75  # The holder's longest wait. With its renewals, it then sends under three statements a second.
)
FRAMES_KEPT_S = 120.0  # A frame that is not read for this long has no reader any more.

_POLL = f"""
WITH deleted AS (DELETE FROM {{schema}}.frames WHERE recipient = %(own)s AND id = ANY (%(read)b::bigint[]))
SELECT {COLUMNS},
  deployed || ARRAY(
    SELECT unnest(workers) FROM {{schema}}.machines WHERE id > '' AND id <> %(machine)s AND machines.expires > now()
  ),
  %(is_holder)s AND EXISTS (SELECT FROM {{schema}}.inbox WHERE due_at <= now()), frame.*
FROM {{schema}}.lease LEFT JOIN (
  SELECT id, sender, data FROM {{schema}}.frames WHERE recipient = %(own)s AND id <> ALL (%(read)b::bigint[])
  ORDER BY id LIMIT {FRAMES_MAX}
) AS frame ON true WHERE {THE_ROW} ORDER BY frame.id"""  # noqa: S608 - only constants


class News(NamedTuple):
    """The result of a poll, from one snapshot of the database."""

    lease: Lease
    workers: list[str]  # The workers of the other machines, the deployed releases and the pins.
    has_inbox: bool
    frames: list[tuple[str, bytes]]  # Each has its sender and its content.


class Frames:
    """One machine's frames, which it sends and receives under the name `own`."""

    def __init__(self, connection: Connection, machine: str, own: str, *, is_holder: bool) -> None:
        self._connection, self._machine, self.own, self._is_holder = connection, machine, own, is_holder
        self._channel = HOLDER if is_holder else EVERYBODY
        self._read: list[int] = []
        self._woken = asyncio.Event()
        self._is_notified = False

    async def poll(self) -> News:
        """Return the frames that have arrived since the last poll. Raises `DatabaseUnavailable`."""
        self._woken.clear()
        arguments = {
            "own": self.own,
            "read": self._read,
            "machine": self._machine,
            "is_holder": self._is_holder,
        }
        rows = await self._connection.execute(_POLL, arguments, 2 * RENEWED_WITHIN_S)
        workers, has_inbox = rows[0][-5:-3]
        arrived = [row[-3:] for row in rows if row[-1] is not None]
        self._read = [id for id, _, _ in arrived]
        if len(arrived) == FRAMES_MAX:
            self._woken.set()
        seal = self._connection.database.seal
        frames = [(sender, seal.open(f"frames/{sender}", self.own, data)) for _, sender, data in arrived]
        found = Lease.of(rows[0])
        return News(found, sorted([*workers, *found.deployment.pins]), has_inbox, frames)

    async def send(self, recipient: str, frame: bytes) -> None:
        """Store a frame, waiting as long as the database is away."""
        database = self._connection.database
        arguments = {
            "recipient": recipient,
            "sender": self.own,
            "data": database.seal.seal(f"frames/{self.own}", recipient, frame),
            "channel": f"{database.schema}_{EVERYBODY if self._is_holder else HOLDER}",
        }
        statement = """INSERT INTO {schema}.frames (recipient, sender, data) VALUES (%(recipient)s, %(sender)s, %(data)b)
                       RETURNING pg_notify(%(channel)s, '')::text"""
        await self._connection.persist(
            partial(self._connection.execute, statement, arguments, 2 * RENEWED_WITHIN_S)
        )
        if not self._is_notified:
            self._woken.set()

    async def pause(self, active_at_s: float) -> None:
        """Wait until the next poll is due. `active_at_s` is the event loop's time of the last request or answer."""
        loop = asyncio.get_running_loop()
        shortest_s, longest_s = (
            (POLL_S, POLL_S) if self._is_notified else (BLIND_POLL_S_MIN, BLIND_POLL_S_MAX)
        )
        pause_s = max(shortest_s, IDLE_SHARE * (loop.time() - active_at_s))
        timer = loop.call_later(min(pause_s, IDLE_POLL_S if self._is_holder else longest_s), self._woken.set)
        try:
            await self._woken.wait()
        finally:
            timer.cancel()

    async def listen(self) -> None:
        """Let notifications end the pauses, on a connection of its own, unless a pooler stands before the server."""
        listener = Connection(self._connection.database)
        try:
            while not listener.is_pooled:
                self._is_notified = True
                with suppress(DatabaseUnavailable):
                    await listener.listen(self._channel, self._woken)
                self._is_notified = False
                self._woken.set()
                await asyncio.sleep(POLL_S)
        finally:
            await listener.close()


async def announce(connection: Connection, machine: str, workers: list[str], *, is_news: bool) -> None:
    """Name a machine's workers to the others, for the length of a lease. This waits for no disk and no standby."""
    await connection.execute(
        f"""INSERT INTO {{schema}}.machines VALUES (%(machine)s, %(workers)b::text[], now() + interval '{LEASE_S} s')
            ON CONFLICT (id) DO UPDATE SET workers = excluded.workers, expires = excluded.expires
            RETURNING set_config('synchronous_commit', 'off', true),
              CASE WHEN %(is_news)s THEN pg_notify(%(channel)s, '')::text END""",  # noqa: S608
        {
            "machine": machine,
            "workers": workers,
            "is_news": is_news,
            "channel": f"{connection.database.schema}_{HOLDER}",
        },
        RENEWED_WITHIN_S,
    )


async def forget_old(connection: Connection) -> None:
    """Delete the frames and the workers of machines that are gone."""
    await connection.execute(
        """WITH deleted AS (DELETE FROM {schema}.machines WHERE expires < now())
           DELETE FROM {schema}.frames WHERE written_at < now() - make_interval(secs => %(kept_s)s)""",
        {"kept_s": FRAMES_KEPT_S},
        RENEWED_WITHIN_S,
    )
