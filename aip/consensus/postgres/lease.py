"""The lease: one row that names the only process which may change the stored files.

The lease expires by the database's clock. A takeover begins a new *term*, with a random token. Every write names its token, so
the database refuses the writes of an earlier holder, whatever the clocks say. The holder also stops itself `MARGIN_S` before
the expiry, by its own clock, so that it answers nothing from a state that a successor may have changed.
"""

from __future__ import annotations

import time
from typing import Any, NamedTuple, cast

import msgspec

from ...base.time_scale import scaled
from ...errors import ErrorRecord, PlatformUnavailable, from_record, to_record
from .database import Connection, DatabaseUnavailable
from .deployment import COLUMN, GUARDED_FORMAT, PLAIN_FORMAT, Deployment, decode

LEASE_S = scaled(10.0)
MARGIN_S = scaled(2.0)
RENEW_EVERY_S = scaled(1.0)
RENEWED_WITHIN_S = 3.0  # A renewal that takes longer is repeated on a new connection.
UNSETTLED_MAX = 3  # The most earlier holders that the row names. A further one replaces the last.
HELD, EXPIRED, RELEASED = "held", "expired", "released"
EVERYBODY = "all"  # The channel of notifications for all machines but the holder.

# This condition is always true, and lets the server use the primary key. A long snapshot spreads the row's dead versions over
# hundreds of pages, which the table keeps.
THE_ROW = "home > ''"
IN_TERM = f"{THE_ROW} AND token = %(token)s"
# The last two columns are read by their names, since the tables may still wait for their migration.
COLUMNS = f"""home, term, token, previous, holder, began, visible, horizon, unsettled,
  CASE WHEN expires IS NULL THEN '{RELEASED}' WHEN expires > clock_timestamp() THEN '{HELD}' ELSE '{EXPIRED}' END,
  (to_jsonb(lease) -> 'stall' -> token)::text, {COLUMN}"""
# A database may be set to acknowledge commits before they are on its disk. This overrides that for one transaction.
DURABLY = "CASE current_setting('synchronous_commit') WHEN 'off' THEN set_config('synchronous_commit', 'on', true) END"
_EXPIRY = f"clock_timestamp() + interval '{LEASE_S} s'"


class LeaseLost(PlatformUnavailable):
    """This process no longer holds the platform, because it could not renew its lease in the database in time."""

    code = "platform.unavailable.lease_lost"
    default_hint = "a worker takes over as soon as it reaches the database"


class Lease(NamedTuple):
    """The row of the lease, as `tables.py` describes it."""

    home: str
    term: int
    token: str
    previous: str
    holder: str
    began: int
    visible: int
    horizon: int
    unsettled: list[str]
    state: str
    stall: str | None = None  # The holder's `ErrorRecord` as JSON, while it cannot commit.
    facts: str | None = None  # The `Deployment` as JSON, or None before the migration.

    @property
    def deployment(self) -> Deployment:
        return decode(self.facts)

    @property
    def problem(self) -> DatabaseUnavailable | None:
        """Why a living holder cannot commit."""
        if self.stall is None or self.state != HELD:
            return None
        return cast("DatabaseUnavailable", from_record(msgspec.json.decode(self.stall, type=ErrorRecord)))

    @classmethod
    def of(cls, row: tuple[Any, ...]) -> Lease:
        """Return the lease in a row that begins with `COLUMNS`."""
        return cls(*row[: len(cls._fields)])


def lease_clock() -> float:
    """Return the time of a monotonic clock that also runs while the machine sleeps, where the system has one."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


async def read(connection: Connection) -> Lease:
    [row] = await connection.execute(f"SELECT {COLUMNS} FROM {{schema}}.lease WHERE {THE_ROW}")  # noqa: S608 - only constants
    return Lease.of(row)


async def touch(connection: Connection) -> tuple[str, int]:
    """Return the token and the last chunk, by a write that changes nothing.

    So this shows that the database commits, and that its standbys have what is returned.
    """
    statement = (
        f"UPDATE {{schema}}.lease SET stored = stored WHERE {THE_ROW} RETURNING token, stored, {DURABLY}"  # noqa: S608
    )
    [(token, stored, _)] = await connection.execute(statement, None, RENEWED_WITHIN_S)
    return token, stored


async def take(connection: Connection, token: str, holder: str, ended: str = "") -> Lease | None:
    """Begin the term `token`, unless a living holder has the lease. `ended` is the token of a holder that is known to be gone."""
    rows = await connection.execute(
        f"""UPDATE {{schema}}.lease
            SET term = term + 1, previous = token, token = %(token)s, holder = %(holder)s, expires = {_EXPIRY},
                began = visible, stored = visible,
                unsettled = CASE WHEN expires IS NULL OR token = %(ended)s THEN unsettled
                                 ELSE unsettled[:{UNSETTLED_MAX - 1}] || holder END
            WHERE {THE_ROW} AND (expires IS NULL OR expires <= clock_timestamp() OR token = %(ended)s)
            RETURNING {COLUMNS}, {DURABLY}""",  # noqa: S608
        {"token": token, "holder": holder, "ended": ended},
        RENEWED_WITHIN_S,
    )
    if not rows:
        return None
    # The earlier holder may have stored half a round. Only a statement that begins after the takeover sees all of it.
    # The messages that it has refused are tried again at once, since a new release may take them.
    await connection.execute(
        f"""WITH woken AS (UPDATE {{schema}}.inbox SET due_at = now() WHERE due_at > now())
            DELETE FROM {{schema}}.chunks WHERE number > (SELECT stored FROM {{schema}}.lease WHERE {IN_TERM} FOR UPDATE)""",  # noqa: S608
        {"token": token},
    )
    return Lease.of(rows[0])


async def renew(connection: Connection, token: str, machine: str = "") -> None:
    """Extend the lease, and the announcement of the holder's machine. Raises `LeaseLost` if another term has begun."""
    statement = f"""WITH announced AS (UPDATE {{schema}}.machines SET expires = {_EXPIRY} WHERE id = %(machine)s)
                    UPDATE {{schema}}.lease SET expires = {_EXPIRY} WHERE {IN_TERM} RETURNING term"""  # noqa: S608
    if not await connection.execute(statement, {"token": token, "machine": machine}, RENEWED_WITHIN_S):
        raise taken_over(connection)


async def publish(connection: Connection, token: str, problem: DatabaseUnavailable | None) -> None:
    """Tell the other machines why the holder cannot commit, or that it can. This counts only for the term `token`."""
    stall = problem and msgspec.json.encode({token: to_record(problem)}).decode()
    statement = f"UPDATE {{schema}}.lease SET stall = %(stall)s::jsonb WHERE {IN_TERM}"  # noqa: S608
    await connection.execute(statement, {"token": token, "stall": stall}, RENEWED_WITHIN_S)


async def change(connection: Connection, token: str | None = None, **facts: Any) -> None:
    """Store these fields of `Deployment`, in migrated tables. With `token`, raise `LeaseLost` instead if that term has ended."""
    statement = f"""
        UPDATE {{schema}}.lease SET deployment = deployment || %(facts)s::jsonb, format = CASE
          WHEN deployment || %(facts)s::jsonb @? '$ ? (@.environment != "" || exists(@.pins[*]))'
          THEN {GUARDED_FORMAT} ELSE {PLAIN_FORMAT} END
        WHERE {THE_ROW} AND token = coalesce(%(token)s, token) AND format <= {GUARDED_FORMAT} RETURNING {DURABLY}"""  # noqa: S608
    arguments = {"facts": msgspec.json.encode(facts).decode(), "token": token}
    if not await connection.execute(statement, arguments, RENEWED_WITHIN_S):
        raise taken_over(connection)


async def settle(connection: Connection, token: str) -> None:
    """Forget the earlier holders, whose names the term `token` has committed in a file."""
    statement = f"UPDATE {{schema}}.lease SET unsettled = DEFAULT WHERE {IN_TERM}"  # noqa: S608
    await connection.execute(statement, {"token": token})


async def release(connection: Connection, token: str) -> None:
    await connection.execute(
        f"UPDATE {{schema}}.lease SET expires = NULL WHERE {IN_TERM} RETURNING pg_notify(%(channel)s, '')::text",  # noqa: S608
        {"token": token, "channel": f"{connection.database.schema}_{EVERYBODY}"},
        RENEWED_WITHIN_S,
    )


def taken_over(connection: Connection) -> LeaseLost:
    return LeaseLost(f"another worker has taken over {connection.database}")
