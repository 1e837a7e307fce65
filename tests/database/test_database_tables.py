"""AIP's tables suit a database that people administer: replicated, dumped, shared, copied, and with any settings."""

import time
from dataclasses import replace

import psycopg
import pytest
from database_machines import EMBED, PLAN, until
from simulation import releases

from aip.actors.database.notices import EXPORT, Notice
from aip.consensus.postgres import frames, lease
from aip.consensus.postgres.database import Connection, DatabaseStalled
from aip.consensus.postgres.tables import is_migrated, migrate, open_tables

EARLIER = "ALTER TABLE {schema}.lease DROP stall, DROP deployment, DROP CONSTRAINT lease_pkey"
WITHOUT_KEY = """SELECT relname FROM pg_class WHERE relnamespace = '{schema}'::regnamespace AND relkind = 'r'
                 AND NOT EXISTS (SELECT FROM pg_index WHERE indrelid = pg_class.oid AND indisprimary)"""
COUNTED = f"""
from aip.consensus.postgres.database import Connection
run, statements = Connection._run, []
Connection._run = lambda self, *arguments: statements.append(arguments[0]) or run(self, *arguments)
{EMBED}
"""
# The first takeover after `lose.append(1)` commits, but its answer is lost.
UNANSWERED = f"""
from aip.consensus.postgres import lease
take, lose = lease.take, []
async def unanswered(*arguments):
    taken = await take(*arguments)
    if lose:
        raise lease.DatabaseUnavailable(f"lost {{lose.pop()}}")
    return taken
lease.take = unanswered
{EMBED}
"""


@pytest.fixture
async def connection(own_database):
    connection = Connection(own_database())
    await open_tables(connection, may_create=True)
    yield connection
    await connection.close()


def as_administrator(database, **options):
    return psycopg.connect(database.url.replace("tenant@", "postgres@"), **options)


async def test_earlier_tables_work_until_their_migration_gets_its_lock_and_can_then_be_published(connection):
    database = connection.database
    assert await connection.execute(WITHOUT_KEY) == []
    await connection.execute(EARLIER)
    with as_administrator(database) as dump:
        dump.execute(f"LOCK {database.schema}.lease IN ACCESS SHARE MODE")
        await open_tables(connection, may_create=True)
        assert not await is_migrated(connection)
        assert (await lease.take(connection, "one", "a test")).problem is None
        dump.execute("CREATE PUBLICATION everything FOR ALL TABLES")
    with pytest.raises(DatabaseStalled, match="replica identity"):
        await lease.renew(connection, "one")
    assert [await migrate(connection), await migrate(connection)] == [True, True]
    assert await connection.execute(WITHOUT_KEY) == []
    await lease.renew(connection, "one")


async def test_the_migration_keeps_a_key_that_an_administrator_has_added(connection):
    await connection.execute(f"{EARLIER}, ADD PRIMARY KEY (key_id)")
    assert await migrate(connection)


async def test_a_published_stall_ends_with_its_term(connection):
    await lease.take(connection, "one", "a test")
    await lease.publish(connection, "one", DatabaseStalled("no room", age_s=5))
    assert (await lease.read(connection)).problem.details == {"age_s": 5}
    assert (await lease.take(connection, "two", "a test", "one")).problem is None


async def test_statements_read_few_pages_after_a_long_snapshot(connection, monkeypatch):
    await lease.take(connection, "one", "a test")
    await frames.announce(connection, "a", [], is_news=False)
    with as_administrator(connection.database) as snapshot:
        snapshot.execute("SET TRANSACTION ISOLATION LEVEL REPEATABLE READ; SELECT 1")
        await connection.execute("""DO $$ BEGIN FOR i IN 1..4000 LOOP
            UPDATE {schema}.lease SET stored = 0; UPDATE {schema}.machines SET workers = ARRAY[repeat('x', 500)]; COMMIT;
            END LOOP; END $$""")
    await connection.execute("VACUUM {schema}.lease, {schema}.machines")
    assert await connection.execute("SELECT pg_relation_size('{schema}.lease') / 8192 > 50") == [(True,)]
    run, pages = connection.execute, []

    async def explained(statement, *arguments):
        [([plan],)] = await run(f"EXPLAIN (ANALYZE, BUFFERS, FORMAT JSON) {statement}", *arguments)
        pages.append(plan["Plan"]["Shared Hit Blocks"] + plan["Plan"]["Shared Read Blocks"])
        return await run(statement, *arguments)

    monkeypatch.setattr(connection, "execute", explained)
    await lease.read(connection)
    await lease.renew(connection, "one", "a")
    await frames.Frames(connection, "b", "one", is_holder=True).poll()
    assert max(pages) < 25


async def test_the_hint_of_an_export_drops_only_the_tables_of_aip(own_database):
    connection = Connection(replace(own_database(), schema="public"))
    await connection.execute("CREATE TABLE orders (id int)")
    for _ in range(2):
        await open_tables(connection, may_create=True)
        await connection.execute(
            Notice(EXPORT, "ada").refusal(connection.database).hint.partition("tables: ")[2]
        )
        assert await connection.execute(
            "SELECT relname FROM pg_class WHERE relnamespace = 'public'::regnamespace"
        ) == [("orders",)]
    await connection.execute("CREATE TABLE inbox (id int)")
    with pytest.raises(DatabaseStalled, match='"inbox" already exists') as refused:
        await open_tables(connection, may_create=True)
    assert "another program" in refused.value.hint
    await connection.close()


@pytest.mark.nightly
def test_workers_run_in_a_database_with_sql_ascii_and_serializable_transactions(
    machines, own_database, administrator
):
    machines.database = own_database("TEMPLATE template0 ENCODING 'SQL_ASCII'")
    name = machines.database.url.rpartition("/")[2]
    administrator.execute(f"ALTER DATABASE {name} SET default_transaction_isolation = serializable")
    first, second = machines.start("a"), machines.start("b")
    assert second.ask("[call('add') for _ in range(10)][-1]") == "10"
    assert "aip.database" not in first.log + second.log


@pytest.mark.nightly
@pytest.mark.usefixtures("real_timers")
def test_an_idle_holder_sends_at_most_three_statements_a_second(machines):
    holder = machines.start("a", program=COUNTED)
    time.sleep(1)
    began_s = time.monotonic()
    holder.ask("statements.clear()")
    time.sleep(6)
    assert 0 < int(holder.ask("len(statements)")) <= 3 * (time.monotonic() - began_s)


@pytest.mark.nightly
def test_neither_a_worker_nor_a_command_takes_a_copy_for_its_original(machines, own_database, administrator):
    original = machines.database = own_database()
    machines.start("a").stop()
    copy = own_database(f"TEMPLATE {original.url.rpartition('/')[2]}")
    worker = machines.start("a")
    assert worker.ask("call('add')") == "1"
    for other in copy, own_database():
        joining = machines.begin("a", AIP_DATABASE_URL=other.url)
        assert joining.process.wait() != 0
        assert "whose state is not in" in joining.log

    # An operator's own cache follows either database.
    for database in original, copy, original:
        assert machines.aip("laptop", "run", "list", AIP_DATABASE_URL=database.url).returncode == 0
    assert worker.ask("call('add')") == "2"
    worker.stop()
    tie = (worker.home / "platform/database.json").read_bytes()
    refused = machines.aip("a", "run", "list", AIP_DATABASE_URL=copy.url)
    assert (refused.returncode, "it is a copy, or it was restored" in refused.stderr) == (2, True)
    assert (worker.home / "platform/database.json").read_bytes() == tie
    for machines.database in original, copy:
        assert machines.sql("SELECT FROM {schema}.inbox") == []
    assert "back in time" not in worker.log


@pytest.mark.nightly
def test_a_takeover_whose_answer_is_lost_keeps_what_the_holder_could_not_commit(machines, server):
    holder = machines.start("a", program=UNANSWERED)
    holder.ask("lose.extend([1, 2])")
    server.stop()
    try:
        (holder.home / "aip.yaml").write_text("# This is not committed.\n")
        until(lambda: "stops the platform" in holder.log)
    finally:
        server.start()
    until(lambda: holder.ask("call('add')") == "1")
    assert (holder.ask("lose"), machines.sql("SELECT term FROM {schema}.lease")) == ("[]", [(4,)])
    assert machines.sql("SELECT DISTINCT path FROM {schema}.chunks WHERE path = 'aip.yaml'") == [
        ("aip.yaml",)
    ]


@pytest.mark.usefixtures("real_timers")
def test_the_tables_of_1a29a092_are_migrated_under_its_worker_whose_work_goes_on(machines):
    if not releases.has_commit("1a29a092"):
        pytest.skip("git does not have the commit 1a29a092, as in a shallow clone")
    with releases.checkout_of("1a29a092") as checkout:
        machines.code("old", plan=PLAN.replace("aip/v3", "aip/v2"))
        old = machines.start("a", "old", PYTHONPATH=str(checkout))
        assert old.ask("aip.__file__").startswith(str(checkout))
        assert [old.ask("call('pay', invoice=1)"), old.ask("call('add')")] == ["paid 1", "1"]
        old.ask("platform.send('shop.till/a', {'invoice': 2}, 'refund')")
        until(lambda: old.ask("len(platform.approvals(all=True))") == "1")
        assert machines.sql(WITHOUT_KEY) == [("lease",)]
        new = machines.start("b")
        assert machines.sql(WITHOUT_KEY) == []
        assert old.ask("call('add')") == "2"
        old.stop()
    until(lambda: new.holds)
    staff = "platform.as_user(8, app='shop', role='approver')"
    new.ask(f"{staff}.decide_approval({staff}.approvals()[0]['id'])")
    until(lambda: machines.paid == [1, 2])
    assert [new.ask("call('pay', invoice=1)"), new.ask("call('add')"), machines.paid] == [
        "paid 1",
        "3",
        [1, 2],
    ]
