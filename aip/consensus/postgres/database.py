"""The settings of a database, and connections to it."""

from __future__ import annotations

import asyncio
import os
import re
import socket
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import astuple, dataclass, field
from functools import cached_property
from typing import TYPE_CHECKING, Any
from weakref import WeakSet

from ...base.formats.postgres_url import libpq_options
from ...base.system.extras import install_command
from ...errors import PlatformUnavailable, Unavailable, UsageError
from ...storage.at_rest.sealing import OWNER_KEY_CHARS_MIN, Seal
from ...storage.settings import DATABASE_KEY, DATABASE_SCHEMA, DATABASE_URL, DatabaseSettings

if TYPE_CHECKING:
    from psycopg import AsyncConnection

CONNECT_WITHIN_S = 4
ANSWER_WITHIN_S = 30.0  # The default time limit of a statement, after which its connection is dropped.
AGAIN_S = 0.25  # The pause before a statement that has failed is repeated.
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
_RIGHTS = "give the role a schema of its own: CREATE SCHEMA aip AUTHORIZATION ROLE, or GRANT CREATE ON DATABASE NAME TO ROLE"


class DatabaseUnavailable(PlatformUnavailable):
    """The database that has the platform's state does not answer, or refuses a statement."""

    code = "platform.unavailable.database"
    default_hint = (
        f"check the server, and the host, name and password in {DATABASE_URL}; stored work waits meanwhile"
    )


@dataclass(frozen=True)
class Database:
    """A schema in a PostgreSQL database, and the key that encrypts all that AIP stores there."""

    url: str = field(repr=False)
    key: str = field(repr=False)
    schema: str = "aip"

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


class Connection:
    """A connection that opens with its first statement, and again after a failure. It serves one event loop.

    In a statement, `{schema}` stands for the schema's name.
    """

    def __init__(self, database: Database) -> None:
        self.database = database
        self.is_pooled = False  # Whether a pooler such as PgBouncer stands before the server.
        self.opened_at_s = 0.0  # The time of the event loop at which the connection was last opened.
        self._connection: AsyncConnection[Any] | None = None
        self._turn = asyncio.Lock()
        _CONNECTIONS.add(self)

    async def execute(
        self, statement: str, arguments: Mapping[str, Any] | None = None, within_s: float = ANSWER_WITHIN_S
    ) -> list[tuple[Any, ...]]:
        """Run a statement and return its rows. After `DatabaseUnavailable`, it is unknown whether the statement has committed."""
        import psycopg

        async with self._turn:
            # Cancelling a statement takes another connection and an answer, so a timeout closes the socket instead.
            timer = asyncio.get_running_loop().call_later(within_s, self.sever)
            try:
                connection = self._connection or await self._open()
                text = statement.replace("{schema}", f'"{self.database.schema}"').encode()
                cursor = await connection.execute(text, arguments, binary=arguments is not None)
                return await cursor.fetchall() if cursor.rownumber is not None else []
            except psycopg.Error as error:
                await self.close()
                cause = " ".join(str(error).partition("\n")[0].split())
                hint = _RIGHTS if isinstance(error, psycopg.errors.InsufficientPrivilege) else ""
                raise DatabaseUnavailable(f"cannot use {self.database}: {cause}", hint=hint) from None
            finally:
                timer.cancel()

    async def _open(self) -> AsyncConnection[Any]:
        from psycopg import AsyncConnection

        connection = self._connection = await AsyncConnection.connect(
            autocommit=True, prepare_threshold=None, **self.database.options
        )
        # A pooler answers the start of a connection itself, with a process id of its own making.
        row = await (await connection.execute("SELECT pg_backend_pid()")).fetchone()
        self.is_pooled = row != (connection.info.backend_pid,)
        connection.prepare_threshold = None if self.is_pooled else 2
        self.opened_at_s = asyncio.get_running_loop().time()
        return connection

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
            with suppress(OSError), socket.socket(fileno=os.dup(connection.pgconn.socket)) as copy:
                copy.shutdown(socket.SHUT_RDWR)

    async def close(self) -> None:
        connection, self._connection = self._connection, None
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
