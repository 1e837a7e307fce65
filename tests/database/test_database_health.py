"""A database that fails in part is named on every machine, and work goes on by itself afterwards (C10)."""

import asyncio
import json
from contextlib import contextmanager
from types import SimpleNamespace

import httpx2
import psycopg
import pytest
from database_machines import EMBED, until
from postgres_server import address

from aip.actors.database.machine import Health
from aip.base.system import database_health
from aip.base.system.database_health import DatabaseStalled, DatabaseUnavailable, problem_of, stall_of
from aip.consensus.postgres import lease
from aip.consensus.postgres.database import Connection
from aip.consensus.postgres.tables import open_tables
from aip.gateway.transport.problem import problem_response
from aip.gateway.transport.stall import StallMiddleware
from aip.governance.projects import Role

IMPATIENT = f"""
from aip.actors.database import holder
from aip.base.system import database_health
holder.FAIL_AFTER_S = database_health.FAIL_AFTER_S = 4
{EMBED}
"""
NO_ROOM = """
CREATE FUNCTION {schema}.no_room() RETURNS trigger LANGUAGE plpgsql AS
  $$ BEGIN RAISE disk_full USING MESSAGE = 'could not extend file'; END $$;
CREATE TRIGGER no_room BEFORE INSERT ON {schema}.chunks FOR EACH ROW EXECUTE FUNCTION {schema}.no_room()"""
ROOM = "DROP FUNCTION {schema}.no_room CASCADE"
AGE = (
    "[value for series in platform.metrics().values() for name, value, _ in series if 'uncommitted' in name]"
)


def send(invoice):
    return f"platform.send('shop.till/{invoice}', {{'invoice': {invoice}}}, 'pay')"


@contextmanager
def absent_standby(server):
    with psycopg.connect(address(server.port), autocommit=True) as administrator:

        def name(standby):
            administrator.execute(f"ALTER SYSTEM SET synchronous_standby_names = '{standby}'")
            administrator.execute("SELECT pg_reload_conf()")

        name("absent")
        try:
            yield administrator
        finally:
            name("")


def sessions_of(administrator):
    return administrator.execute("SELECT count(*) FROM pg_stat_activity WHERE usename = 'tenant'").fetchone()[
        0
    ]


@pytest.mark.nightly
def test_a_full_database_is_named_everywhere_and_requests_fail_with_its_error(machines):
    holder, follower = machines.start("a", program=IMPATIENT), machines.start("b", program=IMPATIENT)
    assert follower.ask("call('pay', invoice=1)") == "paid 1"
    until(lambda: holder.ask(AGE) == "[0.0]")
    machines.sql(NO_ROOM)
    waited = holder.ask(send(2))
    assert waited.startswith("DatabaseStalled: cannot use the schema")
    assert "may still be carried out" in waited
    for worker in holder, follower:
        until(lambda worker=worker: json.loads(worker.ask(AGE))[0] > 6)
        for request in "embedded.problem", send(3), "call('pay', invoice=4)":
            assert "could not extend file" in (answer := worker.ask(request))
            assert "may still" not in answer
        assert "could not extend file" in worker.log
    for machine in "a", "laptop":
        status, doctor = machines.aip(machine, "status"), machines.aip(machine, "doctor")
        assert "could not extend file" in status.stdout + status.stderr
        assert (doctor.returncode > 0, "could not extend file" in doctor.stdout) == (True, True)
    assert 'aip_database_uncommitted_seconds{node="node-0"}' in machines.aip("laptop", "metrics").stdout
    machines.sql(ROOM)
    until(lambda: [worker.ask("embedded.problem") for worker in (holder, follower)] == ["None"] * 2)
    until(lambda: follower.ask("call('pay', invoice=5)") == "paid 5")
    until(lambda: sorted(machines.paid) == [1, 2, 5])
    assert (holder.holds, machines.sql("SELECT term FROM {schema}.lease")) == (True, [(1,)])


@pytest.mark.nightly
def test_workers_neither_start_nor_stop_without_end_on_a_full_database(machines):
    first = machines.start("a", program=IMPATIENT)
    machines.sql(NO_ROOM)
    assert "may still be carried out" in first.ask(send(1))
    assert machines.aip("a", "kill", "shop.till/9", "--reason", "a test").returncode == 0
    first.stop()
    refused = machines.begin("a", program=IMPATIENT)
    assert refused.process.wait() != 0
    assert "DatabaseStalled" in refused.log
    machines.sql(ROOM)
    second = machines.start("a")
    until(lambda: machines.paid == [1])
    assert second.ask("len(platform.orders())") == "1"


@pytest.mark.nightly
def test_an_order_that_a_full_database_keeps_from_the_audit_log_quarantines_nothing(machines):
    (machines.folder / "a").mkdir(mode=0o700)
    (machines.folder / "a/aip.yaml").write_text("kill: {triggers: {audit_failure: {after_s: 6}}}")
    holder = machines.start(
        "a", program=f"from aip.actors.kill import process\nprocess.RECORD_TIMEOUT_S = 1{IMPATIENT}"
    )
    machines.sql(NO_ROOM)
    assert "DatabaseStalled" in holder.ask(send(1))
    holder.ask("platform.kill('shop.till/9', 'a test', level='pause')")
    until(lambda: json.loads(holder.ask(AGE))[0] > 20)
    machines.sql(ROOM)
    assert holder.ask("[order['target'] for order in platform.orders()]") == "['shop.till/9']"
    until(lambda: machines.paid == [1])


def test_an_inbox_that_cannot_be_emptied_is_named(machines):
    holder = machines.start("a")
    machines.sql("REVOKE DELETE ON {schema}.inbox FROM tenant")
    connection = "__import__('psycopg').connect(os.environ['AIP_DATABASE_URL'], autocommit=True)"
    holder.ask(f"platform.in_transaction({connection}).send('shop.till/a', {{'invoice': 1}}, 'refund_now')")
    until(lambda: "permission denied for table inbox" in holder.ask("embedded.problem"))
    machines.sql("GRANT DELETE ON {schema}.inbox TO tenant")
    until(lambda: holder.ask("embedded.problem") == "None")
    assert (machines.sql("SELECT FROM {schema}.inbox"), until(lambda: machines.paid)) == ([], [1])


@pytest.mark.nightly
def test_a_standby_that_stalls_commits_is_named_and_the_same_holder_goes_on(machines, server):
    holder, follower = machines.start("a", program=IMPATIENT), machines.start("b", program=IMPATIENT)
    assert follower.ask("call('pay', invoice=1)") == "paid 1"
    with absent_standby(server) as administrator:
        for worker in holder, follower:
            until(lambda worker=worker: "synchronous standby" in worker.ask("embedded.problem"))
        for worker in holder, follower:
            assert "synchronous standby" in worker.ask(send(2))
        assert "synchronous standby" in machines.aip("laptop", "doctor").stdout
        assert "synchronous standby" in machines.aip("laptop", "status").stderr
        until(lambda: sessions_of(administrator) <= 5)
    until(lambda: follower.ask("call('pay', invoice=3)") == "paid 3")
    assert (holder.holds, machines.paid) == (True, [1, 3])


@pytest.mark.parametrize("obstacle", ["a row", "a table", "a standby"])
async def test_statements_that_have_timed_out_name_their_obstacle_and_do_not_pile_up(
    database, server, obstacle
):
    connection, write = Connection(database), "UPDATE {schema}.lease SET stored = stored + 1"
    await open_tables(connection, may_create=True)
    with psycopg.connect(address(server.port), dbname="shop") as other:
        if obstacle == "a standby":
            stalled, cause = absent_standby(server), "synchronous standby"
        else:
            lock = "SELECT FROM {}.lease FOR UPDATE" if obstacle == "a row" else "LOCK {}.lease"
            other.execute(lock.format(database.schema))
            stalled = psycopg.connect(address(server.port), autocommit=True)
            cause = f"a lock of the server's process {other.info.backend_pid}"
        with stalled as administrator:
            causes = []
            while len(causes) < 6:
                try:
                    await connection.execute(write, None, 0.2)
                except DatabaseStalled as problem:
                    causes.append(problem.message)
                except DatabaseUnavailable:  # A busy machine may be slower than the limit.
                    pass
            assert all(cause in message for message in causes)
            until(lambda: sessions_of(administrator) <= 1 + (obstacle == "a standby"))
    await connection.close()


async def test_a_commit_that_no_standby_has_is_not_taken_for_stored(database, server):
    connection = Connection(database)
    await open_tables(connection, may_create=True)
    with absent_standby(server) as administrator:
        waits = "SELECT FROM pg_stat_activity WHERE wait_event = 'SyncRep'"
        touching = asyncio.create_task(lease.touch(connection))
        while not administrator.execute(waits).fetchall():
            if touching.done():  # The server has not read its new setting yet.
                touching = asyncio.create_task(lease.touch(connection))
            await asyncio.sleep(0.02)
        assert not touching.done()
    await asyncio.wait([touching])
    await connection.close()


async def test_the_gateway_answers_for_requests_that_wait_in_a_stall_and_lets_streams_go_on(
    tmp_path, monkeypatch
):
    monkeypatch.setattr(database_health, "LOOK_EVERY_S", 0.01)
    (tmp_path / "platform").mkdir()
    is_cured, entered, ended = asyncio.Event(), [], []

    async def app(scope, receive, send):
        entered.append(path := scope["path"])
        scope["state"] = {"caller": SimpleNamespace(role=Role.OPERATOR if path == "/known" else Role.USER)}
        begin = {"type": "http.response.start", "status": 200}
        await (send(begin) if path == "/stream" else is_cured.wait())
        await (is_cured.wait() if path == "/stream" else send(begin))
        await send({"type": "http.response.body", "body": b"done"})
        ended.append(path)

    transport = httpx2.ASGITransport(StallMiddleware(app, tmp_path, lambda _, error: problem_response(error)))
    async with httpx2.AsyncClient(transport=transport, base_url="http://gateway") as client:
        known, stranger, stream = (
            asyncio.create_task(client.post(path)) for path in ("/known", "/user", "/stream")
        )
        while len(entered) < 3:
            await asyncio.sleep(0.01)
        Health(tmp_path).report(DatabaseStalled("no room", age_s=20))
        answers = [await known, await stranger, await client.post("/late")]
        assert [(one.status_code, "no room" in one.text, "may still" in one.text) for one in answers] == [
            (503, True, True),
            (503, False, False),
            (503, False, False),
        ]
        is_cured.set()
        assert (await stream).text == "done"
    assert sorted(ended) == ["/known", "/stream", "/user"]


def test_requests_fail_only_for_a_stall_that_lasts_and_that_a_living_process_reports(
    tmp_path, monkeypatch, caplog
):
    health = Health(tmp_path)
    (tmp_path / "platform").mkdir()
    health.report(DatabaseStalled("no room"))
    assert (str(problem_of(tmp_path)).partition(" (for")[0], stall_of(tmp_path)) == ("no room", None)
    health.report(DatabaseUnavailable("refused", age_s=600))
    assert (problem_of(tmp_path).details["age_s"] >= 600, stall_of(tmp_path)) == (True, None)
    for _ in range(2):
        health.report(DatabaseStalled("no room"))
    assert stall_of(tmp_path).details["age_s"] >= 600
    monkeypatch.setattr(database_health, "FORGOTTEN_AFTER_S", 0.0)
    assert problem_of(tmp_path) is None
    health.report(None)
    assert [message.partition(";")[0] for message in caplog.messages] == [
        "no room",
        "refused",
        "the database commits again",
    ]
