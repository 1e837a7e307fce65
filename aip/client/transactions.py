"""Sends messages in the application's own database transaction (docs/operate/postgres.md).

A message is a row in AIP's inbox, written on the application's connection. So it commits or rolls back with the application's
own rows, and needs no living holder. The holder turns the row into a durable message (`actors/database/sent_rows.py`).
"""

from __future__ import annotations

import functools
import importlib
import inspect
import random
import sys
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from typing import Any

import msgspec

from ..base.ids import event_queue, new_id
from ..consensus.postgres import inbox
from ..consensus.postgres.database import Database
from ..errors import UsageError
from ..runtime import codec
from ..storage.settings import DATABASE_KEY, DATABASE_SCHEMA, DEFAULT_LIMITS, DatabaseSettings, Home
from .lifetime import refuse_repeated_script
from .local_connection import LocalConnection
from .typed_results import check_sent

# The condition keeps a message out of another installation's schema, whose holder could not decrypt it, and out of another
# environment's state. Only a client needs no environment, and a process that embeds the platform is none.
_ROW = """SELECT '{kind}', {data} WHERE EXISTS (
  SELECT FROM "{schema}".lease WHERE key_id = '{key_id}'
  AND ({is_unnamed_client} OR coalesce(to_jsonb(lease) -> 'deployment' ->> 'environment', '') IN ('', '{environment}')))"""
_WRONG_PLACE = (
    "the connection must lead to AIP's own database, in which a platform has started once; "
    f"check {DATABASE_SCHEMA} and {DATABASE_KEY}"
)


@functools.cache
def _mapped_inbox(schema: str) -> type:
    """Return a class that SQLAlchemy's ORM maps to the inbox, in a registry apart from the application's."""
    sql, orm = sys.modules["sqlalchemy"], importlib.import_module("sqlalchemy.orm")
    columns = sql.Column("kind", sql.Text, primary_key=True), sql.Column("data", sql.LargeBinary)
    table = sql.Table(
        "inbox", sql.MetaData(), *columns, schema=schema, quote_schema=True, implicit_returning=False
    )
    orm.registry().map_imperatively(mapped := type("Inbox", (), {}), table)
    return mapped


class _Row:
    """The statement that stores one message."""

    def __init__(
        self,
        settings: DatabaseSettings,
        by: str,
        target: str,
        message: str | Mapping[str, Any],
        capability: str,
        key: str,
    ) -> None:
        refuse_repeated_script()
        check_sent(message)
        if ask := LocalConnection._ask:
            ask()
        id = new_id("m", time.time(), random.SystemRandom())
        self._database = Database.at("", settings.key, settings.schema)
        is_worker = Home.embedded is not None and settings == Home.embedded_database
        self._is_unnamed_client = not (self._database.environment or is_worker)
        self.id = None if key else id
        sent = inbox.Sent(id, by, target, codec.encode_exact(message, DEFAULT_LIMITS), capability, key)
        self.arguments = {
            "data": inbox.sealed(self._database, inbox.MESSAGE, msgspec.msgpack.encode(sent))["data"]
        }

    def statement(self, *, of_sqlalchemy: bool) -> Any:
        database, data = self._database, "CAST(:sealed AS bytea)" if of_sqlalchemy else "%(data)s"
        key_id = database.seal.key_id.hex()
        row = _ROW.format(
            schema=database.schema,
            kind=inbox.MESSAGE,
            data=data,
            key_id=key_id,
            environment=database.environment,
            is_unnamed_client=self._is_unnamed_client,
        )
        if not of_sqlalchemy:
            return f'INSERT INTO "{database.schema}".inbox (kind, data) {row}'
        # A session must see an insert of its ORM, or zope.sqlalchemy rolls it back as one that has only read.
        sql = sys.modules["sqlalchemy"]
        select = (
            sql.text(row)
            .bindparams(sealed=self.arguments["data"])
            .columns(sql.column("kind"), sql.column("data"))
        )
        insert = sql.insert(_mapped_inbox(database.schema)).from_select(["kind", "data"], select)
        return insert.execution_options(preserve_rowcount=True, autoflush=False)

    def execute_in_sqlalchemy(self, session: Any) -> int:
        """Run the statement in a synchronous session or connection, and return the number of rows."""
        statement, connection = self.statement(of_sqlalchemy=True), session
        if hasattr(session, "get_bind"):
            mapper = sys.modules["sqlalchemy"].inspect(_mapped_inbox(self._database.schema))
            connection = session.connection(bind_arguments={"mapper": mapper, "clause": statement})
        with _unprepared(connection.connection.driver_connection):
            return int(session.execute(statement).rowcount)

    def stored(self, row_count: int) -> str | None:
        if row_count != 1:
            raise UsageError(
                "the message was not sent: this database is encrypted under another key"
                + f", or belongs to another environment than {self._database.environment or 'this unnamed worker'}"
                * (not self._is_unnamed_client),
                hint=_WRONG_PLACE,
            )
        return self.id


def _dropped(message: str | Mapping[str, Any], key: str) -> str | None:
    """Accept a message in a test without a platform. As in production, a send in a transaction needs no holder."""
    check_sent(message)
    return None if key else new_id("m", time.time(), random.SystemRandom())


@contextmanager
def _explained() -> Iterator[None]:
    """Pass on the driver's errors, which the application may handle, with a note on the likely cause."""
    try:
        yield
    except Exception as error:
        error.add_note(f"AIP could not write a message to its inbox: {_WRONG_PLACE}")
        raise


@contextmanager
def _unprepared(driver: Any) -> Iterator[None]:
    """Keep psycopg from preparing a statement. Behind a pooler, the next transaction may run in a session that lacks it.

    SQLAlchemy and Django do not pass on the argument `prepare=False`, so this changes the connection's setting for a moment.
    """
    if (threshold := getattr(driver, "prepare_threshold", None)) is not None:
        driver.prepare_threshold = None
    try:
        yield
    finally:
        if threshold is not None:
            driver.prepare_threshold = threshold


def _is_of_sqlalchemy(connection: Any, *, is_async: bool) -> bool:
    """Tell SQLAlchemy's sessions and connections from those of a driver. Raises `UsageError` for anything else."""
    is_of_sqlalchemy = any(kind.__module__.startswith("sqlalchemy.") for kind in type(connection).__mro__)
    if not hasattr(connection, "execute" if is_of_sqlalchemy else "cursor") or (
        is_async != inspect.iscoroutinefunction(getattr(connection, "commit", None))
    ):
        raise UsageError(
            f"cannot send in the transaction of {type(connection).__name__}",
            hint="pass a connection of psycopg or Django, or a session or connection of SQLAlchemy; "
            "asynchronous ones go with `AsyncPlatform`, and the others with `Platform`",
        )
    return is_of_sqlalchemy


class Transaction:
    """Sends messages that start once if the transaction of a connection commits, and never if it rolls back."""

    def __init__(self, connection: Any, by: str, settings: DatabaseSettings) -> None:
        self._connection, self._by, self._settings = connection, by, settings
        self._is_of_sqlalchemy = _is_of_sqlalchemy(connection, is_async=False)

    def send(
        self,
        target: str,
        message: str | Mapping[str, Any],
        capability: str = "",
        *,
        idempotency_key: str = "",
    ) -> str | None:
        """Send a message as `Platform.send` does, and return the id that it will have.

        The platform checks the message after the commit. A message that it refuses waits in the inbox, and is logged.

        Args:
            idempotency_key: A repeated send with this key starts nothing. Since that is known only after the commit, a send
                with a key returns None.
        """
        if LocalConnection._is_between_tests():
            return _dropped(message, idempotency_key)
        row = _Row(self._settings, self._by, target, message, capability, idempotency_key)
        with _explained():
            if self._is_of_sqlalchemy:
                row_count = row.execute_in_sqlalchemy(self._connection)
            else:
                with self._connection.cursor() as cursor, _unprepared(getattr(cursor, "connection", None)):
                    cursor.execute(row.statement(of_sqlalchemy=False), row.arguments)
                    row_count = cursor.rowcount
        return row.stored(row_count)

    def send_event(self, name: str, data: Any = None, *, idempotency_key: str = "") -> str | None:
        """Send an event as `Platform.send_event` does."""
        return self.send(event_queue(name), {"data": data}, idempotency_key=idempotency_key)


class AsyncTransaction:
    """A `Transaction` for psycopg's `AsyncConnection`, and for SQLAlchemy's asynchronous sessions and connections."""

    def __init__(self, connection: Any, by: str, settings: DatabaseSettings) -> None:
        self._connection, self._by, self._settings = connection, by, settings
        self._is_of_sqlalchemy = _is_of_sqlalchemy(connection, is_async=True)

    async def send(
        self,
        target: str,
        message: str | Mapping[str, Any],
        capability: str = "",
        *,
        idempotency_key: str = "",
    ) -> str | None:
        """Send a message as `Transaction.send` does."""
        if LocalConnection._is_between_tests():
            return _dropped(message, idempotency_key)
        row = _Row(self._settings, self._by, target, message, capability, idempotency_key)
        with _explained():
            if self._is_of_sqlalchemy:
                # An `async_scoped_session` has no `run_sync`, and returns its present session when it is called.
                session: Any = self._connection() if callable(self._connection) else self._connection
                row_count = await session.run_sync(row.execute_in_sqlalchemy)
            else:
                with _unprepared(self._connection):
                    cursor = await self._connection.execute(row.statement(of_sqlalchemy=False), row.arguments)
                row_count = cursor.rowcount
        return row.stored(row_count)

    async def send_event(self, name: str, data: Any = None, *, idempotency_key: str = "") -> str | None:
        """Send an event as `Platform.send_event` does."""
        return await self.send(event_queue(name), {"data": data}, idempotency_key=idempotency_key)
