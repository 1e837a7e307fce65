"""A message that is sent in the application's transaction starts once if that commits, and never if it rolls back (C13)."""

import json
import subprocess

import psycopg
import psycopg2
import pytest
from database_machines import EMBED, TILL, until
from sqlalchemy import create_engine, event
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, create_async_engine
from sqlalchemy.orm import Session, scoped_session
from test_database_receipts_crashes import pgbouncer
from warm_python import WARM_PYTHON

import aip
from aip.errors import UsageError

DJANGO = """
import sys, aip, django
from django.conf import settings
database = {"ENGINE": "django.db.backends.postgresql", "NAME": "shop", "USER": "tenant", "HOST": "127.0.0.1"}
settings.configure(DATABASES={"default": database | {"PORT": sys.argv[1]}})
django.setup()
from django.db import connection, transaction
for invoice in (8, -8):
    with transaction.atomic():
        aip.connect(lazy=True).in_transaction(connection).send("shop.till/a", {"invoice": invoice}, "refund_now")
        transaction.set_rollback(invoice < 0)
"""


@pytest.fixture
def platform(machines, monkeypatch):
    for name, value in machines.environment("client").items():
        monkeypatch.setenv(name, value)
    with aip.connect(lazy=True) as platform:
        yield platform


def order(invoice):
    return "shop.till/a", {"invoice": invoice}, "refund_now"


async def test_each_driver_sends_once_on_commit_and_never_on_rollback_even_without_a_holder(
    machines, platform, server
):
    machines.start("a").stop()
    url = machines.database.url
    engine = create_engine(url.replace("://", "+psycopg://"))
    with (
        psycopg.connect(url) as new,
        psycopg2.connect(url) as old,
        Session(engine) as session,
        engine.connect() as core,
    ):
        writes = []  # zope.sqlalchemy commits a session only if this event has shown it a write.
        event.listen(
            session, "do_orm_execute", lambda state: writes.append(state.is_insert and state.is_orm_statement)
        )
        # A send must not flush the objects that the application is still filling in.
        session._autoflush = lambda: writes.append("flushed")
        for invoice, connection in enumerate([new, old, session, core], 1):
            platform.in_transaction(connection).send(*order(-invoice))
            connection.rollback()
            id = platform.in_transaction(connection).send(*order(invoice))
            connection.commit()
        assert writes == [True, True]
        for _ in range(2):
            assert platform.in_transaction(new).send(*order(5), idempotency_key="order 5") is None
        platform.in_transaction(new).send("nobody/a", "Hello")
    old.close()
    engine.dispose()
    async_engine = create_async_engine(url.replace("://", "+asyncpg://"))
    async with await psycopg.AsyncConnection.connect(url) as new, AsyncSession(async_engine) as session:
        for invoice, connection in enumerate([new, session], 6):
            sender = aip.AsyncPlatform(lazy=True).in_transaction(connection)
            await sender.send(*order(-invoice))
            await connection.rollback()
            await sender.send(*order(invoice))
            await connection.commit()
    await async_engine.dispose()

    with psycopg.connect(
        url
    ) as late:  # Its row has an early number, and commits after later ones were taken.
        platform.in_transaction(late).send(*order(9))
        subprocess.run([WARM_PYTHON, "-c", DJANGO, str(server.port)], check=True)
        holder = machines.start("b")
        until(lambda: len(machines.paid) == 8)
    until(lambda: 9 in machines.paid and len(machines.sql("SELECT id FROM {schema}.inbox")) == 1)

    assert sorted(machines.paid) == [*range(1, 10)]
    assert holder.ask(f"platform.message({id!r})['state']") == "done"
    [row] = json.loads(machines.aip("laptop", "database", "inbox", "-o", "json").stdout)
    assert (row["target"], row["content"], row["refusal"]) == ("nobody/a", "Hello", "user.not_found")
    assert "wait as refused: 1" in machines.aip("laptop", "doctor").stdout
    assert holder.log.count("no agent type 'nobody' is deployed") == 1

    machines.sql("UPDATE {schema}.lease SET key_id = 'another'")
    with psycopg.connect(url) as new, pytest.raises(UsageError, match="under another key"):
        platform.in_transaction(new).send(*order(10))


async def test_a_thing_that_has_no_transaction_of_the_clients_kind_is_refused(database, platform):
    async with await psycopg.AsyncConnection.connect(database.url) as asynchronous:
        for wrong in asynchronous, create_engine("postgresql+psycopg://"), database.url:
            with pytest.raises(UsageError, match="cannot send in the transaction of"):
                platform.in_transaction(wrong)
    with psycopg.connect(database.url) as connection, pytest.raises(psycopg.errors.UndefinedTable) as raised:
        platform.in_transaction(connection).send(*order(1))
    assert "AIP's own database" in raised.value.__notes__[0]


def send(machines, platform, *messages):
    with psycopg.connect(machines.database.url) as connection:
        for message in messages:
            platform.in_transaction(connection).send(*message)


def refusals(machines):
    return [refusal for (refusal,) in machines.sql("SELECT refusal FROM {schema}.inbox ORDER BY id")]


# The order is lifted just after the broker has refused the message that is the first of a batch.
LIFTS_IN_A_BATCH = """
from aip.actors.broker.guard import BrokerGuard
from aip.governance.kill import KillOrder, operations
checked, lifts = BrokerGuard.checked, []
def check(guard, alike):
    first = checked(guard, alike[:1])
    if lifts:
        operations.fence_of(platform.home).write(KillOrder(lifts.pop(), 0.0, "user:ada", "", lifted=True))
    return first + (checked(guard, alike[1:]) if alike[1:] else [])
BrokerGuard.checked = check
"""


def test_messages_keep_their_order_across_a_kill_order(machines, platform):
    holder = machines.start("a", program=LIFTS_IN_A_BATCH + EMBED)
    holder.ask("platform.kill('shop.till/a')")
    holder.ask("lifts.extend(operations.fence_of(platform.home).orders().standing)")
    send(machines, platform, order(1), order(2))
    until(lambda: refusals(machines)[:1] == ["refused.killed"])
    # The order is lifted by now, and the refused rows are in a long pause.
    machines.sql("UPDATE {schema}.inbox SET due_at = now() + interval '1 h'")
    send(machines, platform, order(3))
    until(lambda: 3 in machines.paid)
    assert machines.paid == [1, 2, 3]


def test_an_erasure_deletes_a_persons_rows_and_names_those_that_mention_them(machines, platform, monkeypatch):
    machines.start("a")
    ada = "ada@example.org"
    send(machines, platform, ("misspelt/a", {"to": ada}), ("misspelt/a", {"to": "bob@example.org"}))
    monkeypatch.setattr("aip.client.api.platform.whoami", lambda: f"user:{ada}")
    send(machines, platform, ("misspelt/a", "Hello"))
    until(lambda: all(refusals(machines)))
    erasure = machines.aip("a", "erase", ada, "--yes", "-o", "json")
    assert machines.sql("SELECT id FROM {schema}.inbox ORDER BY id") == [(1,), (2,)]
    [kept] = json.loads(erasure.stdout)["kept"]
    assert erasure.returncode == 4
    machines.sql(kept["remedy"].partition(": ")[2])
    assert machines.sql("SELECT id FROM {schema}.inbox") == [(2,)]


def test_a_message_from_a_new_release_is_handled_by_that_release(machines):
    machines.start("a")
    never_asks = "import aip.client.embedded.worker as worker, psycopg; worker.ASK_AFTER_S = 3600; "
    new = machines.start("b", "two", never_asks + EMBED)
    connection = "psycopg.connect(os.environ['AIP_DATABASE_URL'], autocommit=True)"
    id = new.ask(f"platform.in_transaction({connection}).send('shop.till/a', {{}}, 'edition')")
    until(lambda: not refusals(machines))
    assert until(lambda: eval(new.ask(f"[platform.message({id!r})['answer']]"))[0]) == "two"


@pytest.mark.nightly
def test_a_message_that_ends_each_holder_is_counted_in_the_database(machines, platform):
    machines.code(till=TILL + "\n    @aip.capability\n    def poison(self) -> None:\n        os._exit(9)\n")
    machines.start("a").stop()
    send(machines, platform, ("shop.till/a", {}, "poison"), order(1))
    program = "import aip.messaging.poison_messages as poison; poison.INTERRUPTIONS_MAX = 2; " + EMBED
    for _ in range(5):
        worker = machines.begin("a", program=program)
        until(lambda worker=worker: machines.paid or worker.process.poll())
        if machines.paid:
            break
    assert machines.paid == [1]
    assert "(poison) was running at 2 ends" in worker.log


# This is Django with the options under which it leaves psycopg's prepared statements on.
PREPARING_DJANGO = DJANGO.replace(
    '{"PORT": sys.argv[1]}',
    '{"PORT": sys.argv[1], "OPTIONS": {"server_side_binding": True, "prepare_threshold": 0}}',
).replace("(8, -8)", "[8] * 8")


async def test_a_send_through_pgbouncer_prepares_no_statement(machines, platform, server):
    machines.start("a").stop()
    with pgbouncer(server.port) as port:
        url = f"postgresql://tenant@127.0.0.1:{port}/shop"
        engine = create_engine(url.replace("://", "+psycopg://"))
        async_engine = create_async_engine(engine.url)
        # All clients share one session of the server, in which their statements' names would collide.
        with psycopg.connect(url) as raw, Session(engine) as session, engine.connect() as core:
            for connection in [raw, session, core, scoped_session(lambda: session)] * 8:
                platform.in_transaction(connection).send(*order(1))
                connection.commit()
            assert raw.prepare_threshold == core.connection.driver_connection.prepare_threshold == 5
        async with (
            await psycopg.AsyncConnection.connect(url) as raw,
            AsyncSession(async_engine) as session,
            async_engine.connect() as core,
        ):
            for connection in [raw, session, core, async_scoped_session(lambda: session, int)] * 8:
                await aip.AsyncPlatform(lazy=True).in_transaction(connection).send(*order(1))
                await connection.commit()
        subprocess.run([WARM_PYTHON, "-c", PREPARING_DJANGO, str(port)], check=True)
        with psycopg.connect(url) as raw:
            inserts = "SELECT name FROM pg_prepared_statements WHERE statement LIKE 'INSERT%'"
            assert raw.execute(inserts).fetchall() == []
        engine.dispose()
        await async_engine.dispose()
    assert len(refusals(machines)) == 72


def test_a_send_commits_in_a_database_whose_transactions_are_serializable(machines, platform):
    # The send reads the lease and writes the inbox, and the holder's commits do the reverse. That is a conflict only if both
    # are serializable.
    options = "-cdefault_transaction_isolation=serializable"
    holder = machines.start("a", PGOPTIONS=options)
    with psycopg.connect(machines.database.url, options=options) as connection:
        for invoice in range(3):
            platform.in_transaction(connection).send(*order(invoice))
            holder.ask("call('add')")
            connection.commit()
    until(lambda: len(machines.paid) == 3)
