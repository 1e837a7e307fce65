"""E4 with a real PostgreSQL server and its real drivers: a connection that is cut at COMMIT leaves an effect in doubt."""

import asyncio
import select
import socket
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress

import pytest
from postgres_server import address, postgres_server

import aip
from aip.actors.launch.ray_head import free_port
from aip.errors import EffectInDoubt
from aip.runtime.unknown_outcome import leaves_unknown, was_never_sent
from aip.testing import platform

INSERT = "INSERT INTO refunds VALUES (1)"
Driver = Callable[[int, str], None]


@pytest.fixture(scope="module")
def port() -> Iterator[int]:
    with postgres_server() as port:
        by_psycopg(port, "CREATE TABLE refunds (timeout int NOT NULL)")
        yield port


def take_rows(port: int) -> int:
    import psycopg

    with psycopg.connect(address(port)) as connection:
        return connection.execute("DELETE FROM refunds").rowcount


@contextmanager
def cut_at_commit(port: int) -> Iterator[int]:
    """The port of a relay that passes COMMIT on, and closes the connection in place of the server's answer."""

    def relay(client: socket.socket, server: socket.socket) -> None:
        has_committed = False
        while True:
            source = select.select([client, server], [], [])[0][0]
            data = source.recv(65_536)
            if not data or (has_committed and source is server):
                return
            has_committed |= b"COMMIT" in data
            (server if source is client else client).sendall(data)

    def serve() -> None:
        with suppress(OSError):
            while True:
                with listener.accept()[0] as client, socket.create_connection(("127.0.0.1", port)) as server:
                    relay(client, server)

    with socket.create_server(("127.0.0.1", 0)) as listener:
        threading.Thread(target=serve, daemon=True).start()
        yield listener.getsockname()[1]


def by_psycopg(port: int, statement: str) -> None:
    import psycopg

    with psycopg.connect(address(port)) as connection:
        connection.execute(statement)


def by_psycopg2(port: int, statement: str) -> None:
    import psycopg2

    with closing(psycopg2.connect(address(port))) as connection, connection, connection.cursor() as cursor:
        cursor.execute(statement)


def by_asyncpg(port: int, statement: str) -> None:
    import asyncpg

    async def execute() -> None:
        connection = await asyncpg.connect(address(port))
        try:
            async with connection.transaction():
                await connection.execute(statement)
        finally:
            connection.terminate()

    asyncio.run(execute())


def by_sqlalchemy(port: int, statement: str) -> None:
    import sqlalchemy

    url = address(port).replace("postgresql", "postgresql+psycopg")
    with sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool).begin() as connection:
        connection.exec_driver_sql(statement)


each_driver = pytest.mark.parametrize("execute", [by_psycopg, by_psycopg2, by_asyncpg, by_sqlalchemy])


def error_of(execute: Driver, port: int, statement: str) -> BaseException:
    with pytest.raises(Exception) as raised:
        execute(port, statement)
    return raised.value


def raising(sqlstate: str) -> str:
    return f"DO $$ BEGIN RAISE 'could not connect' USING ERRCODE = '{sqlstate}'; END $$"


@each_driver
def test_a_commit_whose_answer_is_lost_is_in_doubt(port: int, execute: Driver) -> None:
    with cut_at_commit(port) as relay:
        error = error_of(execute, relay, INSERT)
    assert (take_rows(port), leaves_unknown(error), was_never_sent(error)) == (1, True, False)


@each_driver
@pytest.mark.parametrize(
    ("statement", "is_unknown"),
    [
        ("INSERT INTO refunds VALUES (NULL)", False),  # Its message names the column `timeout`.
        ("SET statement_timeout = 10; SELECT pg_sleep(60)", False),
        (raising("40001"), False),  # serialization_failure
        (raising("40003"), True),  # statement_completion_unknown
        (raising("08007"), True),  # transaction_resolution_unknown
        (raising("25P03"), True),  # idle_in_transaction_session_timeout, which ends the session
        ("SELECT pg_terminate_backend(pg_backend_pid())", True),
    ],
)
def test_sqlstate_decides_and_not_the_message(
    port: int, execute: Driver, statement: str, is_unknown: bool
) -> None:
    error = error_of(execute, port, statement)
    assert (leaves_unknown(error), was_never_sent(error)) == (is_unknown, False)


@each_driver
def test_a_refused_connection_is_in_doubt_only_if_the_driver_gives_no_sign_of_it(execute: Driver) -> None:
    error, gives_no_sign = error_of(execute, free_port(), INSERT), execute is by_psycopg2
    assert (leaves_unknown(error), was_never_sent(error)) == (gives_no_sign, not gives_no_sign)


async def test_an_effect_that_is_cut_at_commit_is_not_made_again(port: int) -> None:
    class Shop(aip.Agent):
        @aip.capability(durable=True)
        async def refund(self, ctx: aip.Context) -> None:
            await ctx.effect("book", by_psycopg, relay, INSERT)

    with cut_at_commit(port) as relay:
        async with platform(Shop) as p:
            for _ in range(2):
                with pytest.raises(EffectInDoubt):
                    await p.call("shop/a", "refund", fields={"idempotency_key": "refund"})
    assert take_rows(port) == 1
