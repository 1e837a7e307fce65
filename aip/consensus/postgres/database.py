"""The settings of a database, and connections to it."""

from __future__ import annotations

import asyncio
import os
import re
import socket
import time
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import astuple, dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any, TypeVar
from weakref import WeakSet

from ...base.formats.postgres_url import libpq_options
from ...base.system.database_health import (
    SHOWN_AFTER_S,
    DatabaseStalled,
    DatabaseUnavailable as DatabaseUnavailable,
)
from ...base.system.extras import install_command
from ...errors import Unavailable, UsageError
from ...storage import environment_name
from ...storage.at_rest.sealing import OWNER_KEY_CHARS_MIN, Seal
from ...storage.settings import DATABASE_KEY, DATABASE_SCHEMA, DATABASE_URL, DatabaseSettings

if TYPE_CHECKING:
    from psycopg import AsyncConnection

T = TypeVar("T")

CONNECT_WITHIN_S = 4
ANSWER_WITHIN_S = 30.0  # The default time limit of a statement, after which its connection is dropped.
AGAIN_S = 0.25  # The pause before a statement that has failed is repeated.
AGAIN_S_MAX = 1.0  # The pause grows to this for a write that keeps failing.
EXPLAINED_WITHIN_S = 2.0
SILENT_AFTER_S = 12.0  # A statement with the default time limit is reported after this time, and goes on.
# libpq's settings that notice a dead peer, unless the URL has its own.
_DEFAULTS = {
    "connect_timeout": CONNECT_WITHIN_S,
    "application_name": "aip",
    "keepalives_idle": 10,
    "keepalives_interval": 2,
    "keepalives_count": 3,
    "tcp_user_timeout": 10_000,
}
# A name has at most 63 bytes in PostgreSQL, and the channels of notifications add to the schema's name.
_SCHEMA = re.compile(r"[a-z_][a-z0-9_]{0,39}")


@dataclass(frozen=True)
class Database:
    """A schema in a PostgreSQL database, and the key that encrypts all that AIP stores there."""

    url: str = field(repr=False)
    key: str = field(repr=False)
    schema: str = "aip"
    environment: str = field(
        default_factory=environment_name.declared, compare=False
    )  # That of this process.

    @classmethod
    def find(cls, url: str | None = None, key: str = "", schema: str = "") -> Database | None:
        """Return the database of `url` or of the environment, or None if neither names one. Raises `UsageError`."""
        if not (url := (url or os.environ.get(DATABASE_URL, "")).strip()):
            return None
        database = cls.at(url, key, schema)
        database.options  # noqa: B018 - a wrong URL must fail here
        return database

    @classmethod
    def at(cls, url: str, key: str = "", schema: str = "") -> Database:
        """Return the database of `url`, by default with the key and the schema of the environment. Raises `UsageError`."""
        key_name = "`database_key`" if key else DATABASE_KEY
        schema_name = "`database_schema`" if schema else DATABASE_SCHEMA
        url, key, schema = astuple(DatabaseSettings(url, key, schema).completed())
        if len(key) < OWNER_KEY_CHARS_MIN:
            fault = f"has fewer than {OWNER_KEY_CHARS_MIN} characters" if key else "is not set"
            raise UsageError(
                f"{key_name} {fault}, but AIP encrypts all that it stores in the database under that key",
                hint="make one with `openssl rand -hex 32`, give it to every worker, and keep a copy: the state is lost with it",
            )
        if not _SCHEMA.fullmatch(schema):
            raise UsageError(
                f"{schema_name} is not a name that AIP can use: {schema!r:.80}",
                hint="use at most 40 small letters, digits and underscores",
            )
        return cls(url, key, schema)

    @cached_property
    def options(self) -> dict[str, Any]:
        """The arguments for libpq."""
        try:
            return _DEFAULTS | libpq_options(self.url)
        except ImportError as error:
            raise Unavailable(
                f"a database needs the package psycopg, which cannot be imported: {error}",
                hint=install_command("postgres"),
            ) from None

    @cached_property
    def seal(self) -> Seal:
        return Seal(self.key)

    def __str__(self) -> str:
        host, name = self.options.get("host", "localhost"), self.options.get("dbname", "")
        return f"the schema {self.schema} of the database {host}/{name}"


# Each statement begins with a comment that has its time limit. A statement beyond that limit has lost its client, but the server
# does not notice that while it waits, so such statements would pile up. A commit that waits for a standby is left alone: its row
# locks keep later statements from building on it. The rows tell what these statements wait for.
_END_OVERDUE = r"""
SELECT wait_event, pg_blocking_pids(pid), CASE WHEN wait_event IS DISTINCT FROM 'SyncRep' THEN pg_cancel_backend(pid) END
FROM pg_stat_activity
WHERE datname = current_database() AND usename = current_user AND state = 'active'
  AND extract(epoch FROM clock_timestamp() - query_start) > substring(query FROM '^/\* AIP {schema}, ([\d.]+) s')::float8
ORDER BY wait_event IS DISTINCT FROM 'SyncRep', query_start"""
_HINTS: dict[str | None, str] = {  # The hints for the server's errors, by SQLSTATE.
    "42501": "give the role a schema of its own: CREATE SCHEMA aip AUTHORIZATION ROLE, or GRANT CREATE ON DATABASE NAME TO ROLE",
    "42P07": f"the schema has a table of another program: name a new schema in {DATABASE_SCHEMA}",
    "53100": "give the database more room; stored work waits meanwhile, and goes on by itself",
}
_SILENT = "check the server; if a pooler stands before it, see whether open transactions have taken all its connections"


class Connection:
    """A connection that opens with its first statement, and again after a failure. It serves one event loop.

    In a statement, `{schema}` stands for the schema's name.
    """

    def __init__(
        self, database: Database, on_silence: Callable[[DatabaseUnavailable], None] = lambda _: None
    ) -> None:
        self.database, self._on_silence = database, on_silence
        self._is_severed = False
        self.is_pooled = False  # Whether a pooler such as PgBouncer stands before the server.
        self.opened_at_s = 0.0  # The time of the event loop at which the connection was last opened.
        self._connection: AsyncConnection[Any] | None = None
        self._turn = asyncio.Lock()
        # The writes of `persist` that are not committed yet, oldest first: each one's start, and its last failure.
        self._waiting: dict[object, tuple[float, DatabaseUnavailable | None]] = {}
        _CONNECTIONS.add(self)

    async def execute(
        self, statement: str, arguments: Mapping[str, Any] | None = None, within_s: float = ANSWER_WITHIN_S
    ) -> list[tuple[Any, ...]]:
        """Run a statement and return its rows. After `DatabaseUnavailable`, it is unknown whether the statement has committed."""
        import psycopg

        async with self._turn:
            is_sent, loop = False, asyncio.get_running_loop()
            silence = loop.call_later(SILENT_AFTER_S, self._report_silence, within_s)
            try:
                await self._open(within_s)
                is_sent = True
                return await self._run(statement, arguments, within_s)
            except TimeoutError:
                await self.close()
                cause = await self._end_overdue() if is_sent else ""
                kind, hint = (DatabaseStalled, "") if cause else (DatabaseUnavailable, _SILENT)
                cause = cause or "it does not answer"
            except psycopg.Error as error:
                has_answered = is_sent and self._connection is not None and not self._connection.closed
                await self.close()
                kind = DatabaseStalled if has_answered else DatabaseUnavailable
                cause, hint = " ".join(str(error).partition("\n")[0].split()), _HINTS.get(error.sqlstate, "")
            finally:
                silence.cancel()
            raise kind(f"cannot use {self.database}: {cause}", hint=hint)

    def _report_silence(self, within_s: float) -> None:
        if within_s <= ANSWER_WITHIN_S:
            text = f"cannot use {self.database}: it does not answer"
            self._on_silence(DatabaseUnavailable(text, hint=_SILENT, age_s=SILENT_AFTER_S))

    async def persist(self, write: Callable[[], Awaitable[T]]) -> T:
        """Repeat `write` for as long as it raises `DatabaseUnavailable`. Meanwhile `stall` tells of it."""
        began_s = time.monotonic()
        self._waiting[write] = began_s, None
        try:
            while True:
                try:
                    return await write()
                except DatabaseUnavailable as problem:
                    self._waiting[write] = began_s, problem
                await asyncio.sleep(min(AGAIN_S_MAX, AGAIN_S * (1 + time.monotonic() - began_s)))
        finally:
            del self._waiting[write]

    def stall(self) -> DatabaseStalled | None:
        """Return why the oldest write of `persist` waits, with its age, if it has waited long.

        The caller, in any thread, has just had an answer of the database.
        """
        for began_s, problem in [*self._waiting.values()][:1]:
            if (age_s := time.monotonic() - began_s) > SHOWN_AFTER_S:
                problem = problem or DatabaseStalled(f"cannot use {self.database}: a commit has not ended")
                return DatabaseStalled(problem.message, hint=problem.hint, age_s=age_s)
        return None

    async def _run(
        self, statement: str, arguments: Mapping[str, Any] | None, within_s: float
    ) -> list[tuple[Any, ...]]:
        """Run a statement on the open connection. Raises `TimeoutError` or the driver's error."""
        import psycopg

        connection, loop = self._connection, asyncio.get_running_loop()
        assert connection is not None
        text = f"/* AIP {{schema}}, {within_s:g} s */ {statement}"
        text = text.replace("{schema}", f'"{self.database.schema}"')
        # Cancelling a statement takes another connection and an answer, so a timeout closes the socket instead.
        until_s, timer = loop.time() + within_s - 0.01, loop.call_later(within_s, self.sever)
        try:
            while True:
                # A pooler's sessions keep the application's isolation level, under which a concurrent write is an error.
                with suppress(psycopg.errors.SerializationFailure):
                    cursor = await connection.execute(text.encode(), arguments, binary=arguments is not None)
                    return await cursor.fetchall() if cursor.rownumber is not None else []
        except psycopg.Error:
            if loop.time() >= until_s:
                raise TimeoutError from None
            raise
        finally:
            timer.cancel()

    async def _open(self, within_s: float) -> None:
        from psycopg import AsyncConnection

        if self._is_severed:
            await self.close()
        if self._connection is not None:
            return
        # In a database whose encoding is SQL_ASCII, the driver would otherwise return texts as bytes.
        options: dict[str, Any] = self.database.options | {"client_encoding": "utf8"}
        connection = self._connection = await AsyncConnection.connect(
            autocommit=True, prepare_threshold=None, **options
        )
        # A pooler answers the start of a connection itself, with a process id of its own making. It shares its sessions.
        [(self.is_pooled, _)] = await self._run(
            """SELECT pg_backend_pid() <> %(pid)s::bigint, CASE WHEN pg_backend_pid() = %(pid)s::bigint
               THEN set_config('default_transaction_isolation', 'read committed', false) END""",
            {"pid": connection.info.backend_pid},
            within_s,
        )
        connection.prepare_threshold = None if self.is_pooled else 2
        self.opened_at_s = asyncio.get_running_loop().time()

    async def _end_overdue(self) -> str:
        """Cancel AIP's statements that have outlasted their clients. Return what they wait for, or "" if that is not known."""
        import psycopg

        try:
            await self._open(EXPLAINED_WITHIN_S)
            overdue = await self._run(_END_OVERDUE, None, EXPLAINED_WITHIN_S)
        except TimeoutError, psycopg.Error:
            await self.close()
            return ""
        for event, blockers, _ in overdue:
            if event == "SyncRep":
                return "a commit waits for a synchronous standby (see synchronous_standby_names)"
            awaited = f"a lock of the server's process {blockers[0]}" if blockers else event or "a processor"
            return f"a statement waits for {awaited} (see pg_stat_activity)"
        return ""

    async def listen(self, channel: str, woken: asyncio.Event) -> None:
        """Set `woken` at each notification, until the connection fails. Return at once behind a pooler, which passes none on."""
        import psycopg

        await self.execute("SELECT 1")
        if not self.is_pooled:
            await self.execute(f'LISTEN "{self.database.schema}_{channel}"')
            assert self._connection is not None
            woken.set()
            with suppress(psycopg.Error):
                async for _ in self._connection.notifies():
                    woken.set()
        await self.close()

    def sever(self) -> None:
        """Make the running statement fail at once."""
        if (connection := self._connection) is not None and not connection.closed:
            self._is_severed = True
            with suppress(OSError), socket.socket(fileno=os.dup(connection.pgconn.socket)) as copy:
                copy.shutdown(socket.SHUT_RDWR)

    async def close(self) -> None:
        connection, self._connection, self._is_severed = self._connection, None, False
        if connection is not None:
            await connection.close()


def _drop_inherited() -> None:
    """In a forked child, let go of the parent's sockets, which would otherwise keep its sessions open after its death."""
    with open(os.devnull, "rb") as null:
        for connection in (known._connection for known in _CONNECTIONS):
            if connection is not None and not connection.closed:
                os.dup2(null.fileno(), connection.pgconn.socket, inheritable=False)


_CONNECTIONS: WeakSet[Connection] = WeakSet()
os.register_at_fork(after_in_child=_drop_inherited)
