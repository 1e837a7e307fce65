"""`aip.transaction` commits a function's writes with a receipt, or changes nothing (E14)."""

import asyncio
import functools
import inspect
import subprocess
import threading
import uuid
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass
from decimal import Decimal
from pathlib import Path

import psycopg
import psycopg_pool
import pytest
from postgres_server import address
from psycopg.rows import dict_row
from sqlalchemy import create_engine, event, text
from sqlalchemy.ext.asyncio import async_sessionmaker, create_async_engine
from sqlalchemy.orm import DeclarativeBase, scoped_session, sessionmaker
from warm_python import WARM_PYTHON

import aip
from aip.agent.effects import transaction_name
from aip.agent.transactions import erase_receipts, receipt_id, receipts_sql, remove_receipts
from aip.errors import PlatformUnavailable, UsageError
from aip.runtime.state.checkpoint import CheckpointTable
from aip.runtime.state.shared_keys import SHARED
from aip.runtime.transcripts.transcript import StepsDiverged
from aip.testing import platform

INSERT = "INSERT INTO bookings VALUES ('A17')"
SYNCHRONOUS = ("url", "pool", "factory", "session", "psycopg2", "scoped", "sqlite")
ASYNCHRONOUS = ("async-url", "async-pool", "async-session", "asyncpg")


@dataclass
class Booking:
    usd: Decimal


class OutOfStock(Exception):
    pass


class Books:
    """A new database, and a source of `aip.transaction` that leads to it."""

    def __init__(self, url, engine, kind):
        self.url, self.engine, self.kind, self.source = url, engine, kind, url

    def sql(self, statement):
        with self.engine.begin() as connection:
            result = connection.execute(text(statement))
            return result.scalar() if result.returns_rows else None

    @property
    def rows(self):
        """The numbers of bookings and of receipts."""
        return self.sql("SELECT count(*) FROM bookings"), self.sql("SELECT count(*) FROM aip_receipts")

    def writing(self, then=lambda db: None):
        """Return a transaction that books an order, and then calls `then`."""

        def book(db, usd=5):
            execute(db, INSERT)
            return then(db) or Booking(Decimal(usd))

        async def book_async(db, usd=5):
            await execute(db, INSERT)
            if inspect.isawaitable(ending := then(db)):
                await ending
            return Booking(Decimal(usd))

        return aip.transaction(self.source)(book_async if self.kind in ASYNCHRONOUS else book)


def execute(db, statement):
    return db.execute(statement if hasattr(db, "pgconn") else text(statement))


@pytest.fixture
async def books(request, server, tmp_path):
    kind, schema = getattr(request, "param", "url"), f"books_{uuid.uuid4().hex}"
    # The role must not see `public`, where the examples have a table of receipts.
    with psycopg.connect(address(server.port), dbname="shop", autocommit=True) as administrator:
        administrator.execute(f"CREATE ROLE {schema} LOGIN; CREATE SCHEMA AUTHORIZATION {schema}")
        administrator.execute(f"ALTER ROLE {schema} SET search_path = {schema}")
    url = f"postgresql://{schema}@127.0.0.1:{server.port}/shop"
    driver = url.replace("://", f"+{kind if kind in ('psycopg2', 'asyncpg') else 'psycopg'}://")
    async with AsyncExitStack() as stack:
        engine = create_engine(
            f"sqlite:///{tmp_path}/books" if kind == "sqlite" else driver.replace("asyncpg", "psycopg")
        )
        stack.callback(engine.dispose)
        books = Books(url, engine, kind)
        books.sql(receipts_sql())
        books.sql("CREATE TABLE bookings (name text)")
        if kind == "pool":
            options = {"row_factory": dict_row, "autocommit": True}
            books.source = stack.enter_context(
                psycopg_pool.ConnectionPool(url, min_size=1, kwargs=options, open=False)
            )
        elif kind == "async-pool":
            books.source = await stack.enter_async_context(
                psycopg_pool.AsyncConnectionPool(url, min_size=1, open=False)
            )
        elif kind == "factory":
            books.source = functools.partial(psycopg.connect, url)
        elif kind in ("async-session", "asyncpg"):
            books.source = async_sessionmaker(async_engine := create_async_engine(driver))
            stack.push_async_callback(async_engine.dispose)
        elif "url" not in kind:
            books.source = scoped_session(sessionmaker(engine)) if kind == "scoped" else sessionmaker(engine)
        yield books


def using(*kinds):
    return pytest.mark.parametrize("books", kinds, indirect=True)


def clerk(function, *, is_durable=True, **options):
    """Return a platform whose agent performs `function` as an effect."""

    class Clerk(aip.Agent):
        @aip.capability(durable=is_durable)
        async def enter(self, ctx: aip.Context, usd: int = 5) -> str:
            return repr(await ctx.effect("book", function, usd, **options))

    return platform(Clerk)


async def enter(function, **options):
    async with clerk(function, **options) as p:
        return await p.call("clerk/a", "enter")


@using(*SYNCHRONOUS, *ASYNCHRONOUS)
async def test_a_receipt_answers_when_the_ledger_has_lost_the_effect_and_refuses_other_arguments(books):
    async with clerk(books.writing(), key="A17") as p:
        for _ in range(2):
            assert await p.call("clerk/a", "enter") == "Booking(usd=Decimal('5'))"
            p.checkpoints.table.store[next(iter(p.checkpoints.table.store.contents()[0]))].effects.clear()
        with pytest.raises(StepsDiverged, match="has committed under this key with other arguments"):
            await p.call("clerk/a", "enter", usd=6)
        assert books.rows == (1, 1)
        await p.call("clerk/b", "enter", usd=6)
        assert books.rows == (2, 2)


@using(*SYNCHRONOUS, *ASYNCHRONOUS)
async def test_an_erased_receipt_has_no_result_and_still_keeps_a_repeat_from_writing(books, monkeypatch):
    own = {}  # The transactions of earlier tests have lost their databases.
    for module in ("effects", "transactions"):
        monkeypatch.setattr(f"aip.agent.{module}.TRANSACTIONS", own)
    async with clerk(function := books.writing(), key="A17") as p:
        await p.call("clerk/a", "enter")
        id, name = books.sql("SELECT id FROM aip_receipts"), transaction_name(function)
        for count in (1, 0):
            assert await erase_receipts({id: name, "0a": name, "0b": "absent:book"}) == (count, [id, "0a"])
        assert books.sql("SELECT length(result) FROM aip_receipts") == 0
        p.checkpoints.table.store[next(iter(p.checkpoints.table.store.contents()[0]))].effects.clear()
        assert (await p.call("clerk/a", "enter"), books.rows) == ("None", (1, 1))


@pytest.mark.parametrize("is_durable", [True, False])
async def test_each_platform_of_a_test_has_receipts_of_its_own(books, is_durable):
    results = [await enter(books.writing(), is_durable=is_durable) for _ in range(2)]
    assert books.rows == (2, 2)
    plain = await enter(lambda usd: Booking(Decimal(usd)), is_durable=is_durable)
    assert results == [plain, plain]


@using("pool", "session", "sqlite", "async-pool", "asyncpg")
async def test_a_connection_is_used_again_after_its_driver_has_prepared_the_statements(books):
    async with clerk(books.writing()) as p:
        for _ in range(14):
            await p.call("clerk/a", "enter")
    assert books.rows == (14, 14)


@using("session", "psycopg2", "sqlite")
async def test_nothing_is_stored_if_a_listener_of_the_session_refuses_the_commit(books):
    event.listen(books.source, "before_commit", sell_out)
    with pytest.raises(aip.EffectFailed, match="has changed nothing"):
        await enter(books.writing())
    assert books.rows == (0, 0)


@using("session", "sqlite", "async-session")
async def test_a_session_may_have_only_binds_if_they_name_one_engine(books):
    class Shop(DeclarativeBase): ...

    class Stock(DeclarativeBase): ...

    make, engine = type(books.source), books.source.kw["bind"]
    books.source = make(binds={Shop: engine, Stock: engine})
    await enter(books.writing())
    books.source = make(binds={Shop: engine, Stock: engine.execution_options(logging_token="other")})
    with pytest.raises(aip.EffectFailed, match="several engines"):
        await enter(books.writing())
    assert books.rows == (1, 1)


@using("url", "session", "sqlite")
async def test_a_savepoint_may_be_rolled_back(books):
    def try_another(db):
        with suppress(OutOfStock), db.transaction() if books.kind == "url" else db.begin_nested():
            execute(db, INSERT)
            sell_out(db)

    await enter(books.writing(try_another))
    assert books.rows == (1, 1)


def sell_out(db):
    raise OutOfStock("lamp")


def swallow_an_error(db):
    with pytest.raises(psycopg.Error):
        db.execute("SELECT 1 / 0")


def roll_back(db):
    raise psycopg.Rollback


@pytest.mark.parametrize(
    ("books", "then", "says"),
    [
        *((kind, sell_out, "OutOfStock: lamp") for kind in (*SYNCHRONOUS, *ASYNCHRONOUS)),
        *(
            (kind, lambda db: db.commit(), "commit")
            for kind in ("pool", "session", "sqlite", "async-pool", "asyncpg")
        ),
        *(
            (kind, lambda db: db.rollback(), "roll")
            for kind in ("pool", "session", "sqlite", "async-session")
        ),
        *(
            (kind, lambda db: execute(db, "COMMIT"), "must not commit")
            for kind in ("pool", "session", "async-url")
        ),
        ("url", lambda db: execute(db, "ROLLBACK") and None, "aip_transaction"),
        ("url", swallow_an_error, "transaction is aborted"),
        ("url", roll_back, "must not commit or roll back"),
        ("url", lambda db: threading.Lock(), "cannot be recorded"),
    ],
    indirect=["books"],
)
async def test_an_error_or_an_inner_end_changes_nothing(books, then, says):
    async with clerk(books.writing(then)) as p:
        with pytest.raises(aip.EffectFailed, match=says):
            await p.call("clerk/a", "enter")
        assert books.rows == (0, 0)
        assert not p.checkpoints.table.doubts


async def test_a_commit_that_the_database_rejects_fails_without_a_second_run(books):
    books.sql("ALTER TABLE bookings ADD UNIQUE (name) INITIALLY DEFERRED")
    books.sql(INSERT)
    runs = []
    with pytest.raises(aip.EffectFailed, match="UniqueViolation"):
        await enter(books.writing(runs.append))
    assert (len(runs), books.rows) == (1, (1, 0))


@using("session")
async def test_an_error_of_a_hook_after_the_commit_leaves_the_effect_done(books):
    def fail_later(db):
        event.listen(db, "after_commit", sell_out)

    assert "Booking" in await enter(books.writing(fail_later))
    assert books.rows == (1, 1)


async def test_the_code_sees_the_cause_of_a_failure_also_in_a_replay(books):
    failing, working = books.writing(sell_out), books.writing()

    class Clerk(aip.Agent):
        @aip.capability(durable=True)
        async def enter(self, ctx: aip.Context) -> str:
            try:
                await ctx.effect("book", failing)
            except aip.EffectFailed as failed:
                await ctx.effect("note", working)
                await ctx.sleep(60)
                return repr(failed.__cause__)

    async with platform(Clerk, skip_time=True) as p:
        assert await p.call("clerk/a", "enter") == "OutOfStock('lamp')"
        assert books.rows == (1, 1)
        assert await p.check_replay("clerk/b", "enter") == "OutOfStock('lamp')"


@using("url", "async-url")
async def test_a_time_out_ends_the_attempt_without_a_doubt_and_without_a_late_commit(books):
    go_on = threading.Event()

    def hang(db):
        return asyncio.Event().wait() if books.kind == "async-url" else not go_on.wait()

    async with clerk(books.writing(hang), timeout_s=0.2) as p:
        with pytest.raises(PlatformUnavailable, match="cut off after its time"):
            await p.call("clerk/a", "enter")
        go_on.set()
        await asyncio.to_thread(books.sql, "LOCK aip_receipts")
        assert (books.rows, p.checkpoints.table.doubts) == ((0, 0), {})


@using("url", "session", "psycopg2", "sqlite", "asyncpg")
async def test_a_missing_table_names_its_cure(books):
    books.sql("DROP TABLE aip_receipts")
    async with clerk(books.writing(), key="A17") as p:
        with pytest.raises(aip.EffectFailed, match="no table aip_receipts") as failed:
            await p.call("clerk/a", "enter")
        assert "receipts_sql" in failed.value.hint
        books.sql(receipts_sql())
        await p.call("clerk/a", "enter")
    assert books.rows == (1, 1)


async def test_a_url_may_have_an_unencoded_password_and_prismas_parameters(books):
    books.source = books.url.replace("@", ":a@b/c@") + "?schema=public&pgbouncer=true"
    await enter(books.writing())
    assert books.rows == (1, 1)


async def test_an_enclosing_transaction_is_refused_and_left_as_it_was(books):
    inner = books.writing()
    with pytest.raises(aip.EffectFailed, match="within another transaction"):
        await enter(books.writing(lambda db: inner()))
    with psycopg.connect(books.url) as connection, books.engine.connect() as core:
        connection.execute(INSERT)
        core.execute(text(INSERT))
        for books.source in (lambda: connection, sessionmaker(core)):
            with pytest.raises(aip.EffectFailed, match="within another transaction"):
                await enter(books.writing())
        core.commit()
    assert books.rows == (2, 0)


@pytest.mark.parametrize(
    ("books", "kind"), [("pool", "async-pool"), ("asyncpg", "session")], indirect=["books"]
)
async def test_a_function_and_its_source_must_both_be_asynchronous_or_neither(books, kind):
    books.kind = kind
    with pytest.raises(aip.EffectFailed, match="cannot begin a transaction on"):
        await enter(books.writing())


def test_a_wrong_declaration_is_refused_at_once():
    with pytest.raises(UsageError, match="needs a source"):
        aip.transaction(sell_out)
    with pytest.raises(UsageError, match="needs a first parameter"):
        aip.transaction("dbname=shop")(lambda: None)
    with pytest.raises(UsageError, match=r"begins with postgresql\+psycopg$"):
        aip.transaction("postgresql+psycopg://ada:secret@db/shop")(sell_out)


async def test_a_direct_call_is_a_plain_transaction_outside_of_agents_and_refused_in_them(books):
    book = books.writing()
    assert book(7) == Booking(Decimal(7))
    with pytest.raises(OutOfStock):
        books.writing(sell_out)()

    @functools.wraps(book)
    def decorated(usd):
        return book(usd)

    with pytest.raises(UsageError, match="an agent has called it directly"):
        await enter(decorated)
    assert books.rows == (1, 0)


async def test_a_method_is_a_transaction_and_an_approver_sees_its_own_arguments(books, tmp_path):
    rule = "{capability: book, when: effect.args.usd > 50, then: approval}"
    (rules := tmp_path / "rules.yaml").write_text(f"runtime_tools: [book]\nrules: [{rule}]")

    class Clerk(aip.Agent):
        @aip.transaction(books.url)
        def book(self, db, order: str, usd: int) -> None:
            db.execute(INSERT)

        @aip.capability(durable=True)
        async def enter(self, ctx: aip.Context) -> None:
            await ctx.effect("book", self.book, "A17", 60)

    asked = []
    async with platform(Clerk, policy=rules, approver=lambda wait: not asked.append(wait)) as p:
        await p.call("clerk/a", "enter")
    assert [wait.arguments for wait in asked] == [{"order": "A17", "usd": 60}]
    assert books.rows == (1, 1)


@using("pool", "session", "sqlite")
async def test_only_receipts_older_than_the_keys_are_removed_unless_asked(books):
    await enter(books.writing())
    for days in (89, 91):
        then = (
            f"datetime('now', '-{days} days')"
            if books.kind == "sqlite"
            else f"now() - interval '{days} days'"
        )
        books.sql(f"INSERT INTO aip_receipts VALUES ('{days}', '', NULL, {then})")
    assert [remove_receipts(books.source), remove_receipts(books.source, older_than_days=1)] == [1, 1]
    assert books.rows == (1, 1)


def test_a_receipt_belongs_to_the_place_of_its_record_in_any_version_of_the_code():
    def agent(run="a", name="books", replica=0, project="", code="1", config="0"):
        return f"books.{config * 8}@{project}{code * 12}/r-{run * 18}.{name}.{replica}"

    key, across = "book:A17", f"book:across-runs:A17{SHARED}shop"
    first = receipt_id(agent(), key)
    assert {first} == {
        receipt_id(agent(code="2", config="1"), key),
        receipt_id(agent(replica=2), key + SHARED),
    }
    assert receipt_id(agent(), across) == receipt_id(agent(run="b", replica=1, code="2"), across)
    # A later try is told the address of the record, and not that of the agent.
    assert receipt_id(agent(), across) == receipt_id(CheckpointTable().place(agent(), across)[0], across)
    others = agent(run="b"), agent(name="till"), agent(project="acme."), agent(replica=1)
    ids = [first, receipt_id(agent(), "book:B4"), *(receipt_id(other, key) for other in others)]
    ids += [receipt_id(other, across) for other in (agent(), *others[1:3])]
    assert len(set(ids)) == len(ids)
    assert first[:16] == "6cb47fef34fbebb7"  # Databases hold these ids, so they must never change.


def test_the_guide_shows_the_table():
    assert receipts_sql() in (Path(__file__).parents[2] / "docs/guides/effects.md").read_text()


DJANGO = """
import asyncio, sys, aip, aip.testing, django
from django.conf import settings
settings.configure(DATABASES={"default": eval(sys.argv[1])}, USE_TZ=True)
django.setup()
from django.db import connection, migrations, transaction
from aip.agent.transactions import receipts_sql, remove_receipts

def sql(statement):
    with connection.cursor() as cursor:
        cursor.execute(statement)
        return cursor.description and cursor.fetchone()[0]

@aip.transaction("default")
def book(then: str) -> tuple[int]:
    sql("INSERT INTO bookings VALUES ('A17')")
    eval(then)
    return (sql("SELECT count(*) FROM bookings"),)

class Clerk(aip.Agent):
    @aip.capability(durable=True)
    async def enter(self, then: str, ctx: aip.Context) -> str:
        try:
            return repr(await ctx.effect("book", book, then))
        except aip.EffectFailed as failed:
            return failed.message if "aip_receipts" in failed.message else type(failed.__cause__).__name__

async def enter(*endings):
    async with aip.testing.platform(Clerk) as p:
        for then in endings:
            print(await p.call("clerk/a", "enter", then=then))

sql("DROP TABLE aip_receipts")
asyncio.run(enter("0"))
with connection.schema_editor() as editor:
    migrations.RunSQL(receipts_sql(), "DROP TABLE aip_receipts").database_forwards("shop", editor, None, None)
asyncio.run(enter("1 / 0", "transaction.commit()", "transaction.set_rollback(True)", "0", "transaction.on_commit(lambda: 1 / 0)"))
with transaction.atomic():
    try:
        book("0")
    except RuntimeError as error:
        print(error)
print(remove_receipts("default"), remove_receipts("default", older_than_days=-1))
"""


@using("url", "sqlite")
async def test_django_commits_with_a_receipt_or_changes_nothing(books):
    url = books.engine.url
    database = {"ENGINE": f"django.db.backends.{url.get_backend_name().replace('sqlite', 'sqlite3')}"}
    database |= {"NAME": url.database, "USER": url.username, "HOST": url.host, "PORT": url.port}
    done = subprocess.run(
        [WARM_PYTHON, "-c", DJANGO, repr(database)], capture_output=True, text=True, check=False
    )
    assert done.stdout.splitlines() == [
        "book has changed nothing: the database has no table aip_receipts",
        "ZeroDivisionError",
        "TransactionManagementError",
        "TransactionManagementError",
        "(1,)",
        "(2,)",
        "A durable atomic block cannot be nested within another atomic block.",
        "0 2",
    ], done.stderr


@using("sqlite")
async def test_a_transaction_under_a_business_key_writes_once_for_each_release(books):
    book = books.writing()

    class Clerk(aip.Agent):
        @aip.capability
        async def enter(self, ctx: aip.Context) -> None:
            await ctx.effect("book", book, key=ctx.once("A17"))

    async with platform(Clerk) as p:
        keys = p.checkpoints.table.business
        for writes in (1, 2):
            for _ in range(2):
                await p.call("clerk/any", "enter")
            assert books.rows == (writes, writes)
            for record in keys.decide_release("", keys.get("", keys.id_of("", "clerk.book", "A17"))):
                keys.apply(record)


@using("sqlite")
async def test_a_try_from_before_the_function_was_a_transaction_stays_in_doubt(books):
    def cut_off(usd):
        raise aip.EffectInDoubt("the connection was lost")

    functions = [cut_off, books.writing()]

    class Clerk(aip.Agent):
        @aip.capability
        async def enter(self, ctx: aip.Context) -> None:
            await ctx.effect("book", functions.pop(0), 5, key="A17")

    async with platform(Clerk) as p:
        while functions:
            with pytest.raises(aip.EffectInDoubt):
                await p.call("clerk/any", "enter")
    assert books.rows == (0, 0)
