"""A schema in an application's test database, which has the state of one `aip.testing.application`."""

from __future__ import annotations

import asyncio
import atexit
import logging
import secrets
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import astuple

from ..base.system.database_health import DatabaseStalled, DatabaseUnavailable
from ..consensus.postgres.database import Connection, Database
from ..errors import UsageError
from ..storage.settings import DatabaseSettings

_DROP = """DO $$ BEGIN
  SET LOCAL lock_timeout = '200ms';
  DROP SCHEMA IF EXISTS {schema} CASCADE;
END $$"""


@contextmanager
def temporary_schema(url: str) -> Iterator[DatabaseSettings]:
    """Yield the settings of a new schema with a key of its own, and drop that schema afterwards."""
    settings = DatabaseSettings(url, secrets.token_hex(32), f"aip_test_{secrets.token_hex(8)}")
    # An empty URL would stand for AIP_DATABASE_URL, which may name the real database.
    if not isinstance(url, str) or not url.strip() or (database := Database.find(*astuple(settings))) is None:
        raise UsageError(
            f"`database` must be a URL in a string, not {'an empty one' if isinstance(url, str) else type(url).__name__}",
            hint="pass the URL of your tests' PostgreSQL database, or omit the argument",
        )
    try:
        yield settings
    finally:
        with ThreadPoolExecutor(1) as thread:  # The test's own thread may run an event loop.
            if thread.submit(asyncio.run, _drop(database)).result():
                # A fixture's transaction may outlast the test, and locks the inbox if it has sent a message.
                atexit.register(_drop_at_exit, database)


async def _drop(database: Database) -> DatabaseUnavailable | None:
    connection = Connection(database)
    try:
        await connection.execute(_DROP)
    except DatabaseUnavailable as problem:
        return problem
    finally:
        await connection.close()
    return None


def _drop_at_exit(database: Database) -> None:
    # A database that does not answer has usually been dropped as a whole.
    if isinstance(problem := asyncio.run(_drop(database)), DatabaseStalled):
        logging.getLogger("aip.testing").warning("a test's schema is left, so drop it yourself: %s", problem)
