"""C19: a copy of the database does none of the original's work, and a failover, a pooler or an upgrade is no copy."""

import json
import os
import subprocess
import time
from dataclasses import replace
from pathlib import Path

import psycopg
import pytest
from database_machines import PLAN, until
from postgres_server import address, postgres
from soak.machines.postgres import (
    NO_POOLER,
    Postgres,
    as_owner,
    find_initdb,
    find_pgbouncer,
    own_folder,
    pooling,
    serving,
)

from aip.consensus.postgres.deployment import NOWHERE, Site

PRODUCTION = {"AIP_ENVIRONMENT": "production"}
TRIGGERS = """
triggers:
  rent: {cron: "* * * * *", agent: till, key: a, capability: add}
"""
FIRE = "platform.get(platform.broker.trigger('', 'shop', 'rent', {'id': 'e', 'type': 'cron', 'data': {}}))"
SITE = Site("1", 2, "", (3, 4))


@pytest.mark.parametrize(
    ("found", "is_copy"),
    [
        (SITE, False),
        (Site("9", 2, "", (3, 4)), False),
        (Site("9", 7, "", (3, 4)), False),
        (Site("", 2, "", (3, 4)), False),
        (Site("1", 7, "", (3, 4)), True),
        (Site("", 7, "", (3, 4)), True),
        (Site("9", 2, "", (3, 5)), True),
        (Site("1", 2, "", (5, 6)), True),
        (Site("1", 2, "branch", (3, 4)), True),
    ],
    ids=[
        "same",
        "upgrade",
        "upgrade to 14",
        "no right",
        "template",
        "template, no right",
        "dump",
        "in place",
        "Neon",
    ],
)
def test_the_ids_of_a_database_tell_a_copy(found, is_copy):
    assert (found.is_copy_of(SITE), found.is_copy_of(None), found.is_copy_of(NOWHERE)) == (
        is_copy,
        False,
        True,
    )


def program(name):
    return str(find_initdb().with_name(name))


def dumped(original, copy):
    dump = subprocess.run([program("pg_dump"), "-Fc", original.url], capture_output=True, check=True).stdout
    subprocess.run([program("pg_restore"), "-d", copy.url], input=dump, check=True)
    return copy


def with_waiting_refund(machines, **variables):
    """Leave a state in which a refund of invoice 1 waits for its approval."""
    worker = machines.start("a", **variables)
    worker.ask("platform.send('shop.till/a', {'invoice': 1}, 'refund')")
    until(lambda: worker.ask("len(platform.approvals(all=True))") == "1")
    return worker


def kinds(worker):
    return worker.ask("[row['kind'] for row in platform.approvals(all=True)]")


@pytest.mark.parametrize(
    ("how", "plan", "variables"),
    [
        ("dump", PLAN, {}),
        pytest.param("template", PLAN, PRODUCTION, marks=pytest.mark.nightly),
    ],
    ids=["dump", "template, named"],
)
def test_a_copy_starts_held_and_paused_until_it_is_declared_a_move(
    machines, own_database, how, plan, variables
):
    machines.code(plan=plan + TRIGGERS)
    original = machines.database = own_database()
    with_waiting_refund(machines, **variables).stop()
    template = f"TEMPLATE {original.url.rpartition('/')[2]}"
    machines.database = dumped(original, own_database()) if how == "dump" else own_database(template)
    worker = machines.start("a", **variables)  # The cache has seen nothing that the copy lacks.
    assert "is a copy of another database" in worker.log
    assert "'restored'" in kinds(worker)
    assert "triggers are paused" in worker.ask(FIRE)
    assert "this database is a copy" in machines.aip("c", "doctor").stdout
    worker.stop()

    worker = machines.start("b", **variables)
    assert "triggers are paused" in worker.ask(FIRE)
    assert "`aip restored release --all`" in machines.aip("c", "database", "moved").stdout
    until(lambda: worker.ask(FIRE).startswith("m-"))
    assert machines.aip("c", "restored", "release", "--all").returncode == 0
    assert kinds(worker) == "['approval']"
    holds = machines.aip("c", "audit", "query", "--kind", "home.restored", "-o", "json").stdout
    assert [entry["detail"]["by"] for entry in json.loads(holds)] == ["a copy of the database"]


@pytest.mark.nightly
def test_a_copy_fires_no_schedule_and_a_move_loses_none(machines, own_database):
    machines.code(plan=PLAN + TRIGGERS.replace("capability: add", "capability: pay, with: {invoice: 7}"))
    original = machines.database = own_database()
    time.sleep(
        60 - time.time() % 60 if time.time() % 60 > 40 else 0
    )  # The original ends before its first firing.
    machines.start("a").stop()
    machines.database = dumped(original, own_database())
    worker = machines.start("b")
    time.sleep(60 - time.time() % 60 + 8)
    assert machines.paid == []
    assert machines.aip("c", "database", "moved").returncode == 0
    until(lambda: machines.paid == [7])
    worker.stop()


@pytest.mark.nightly
@pytest.mark.parametrize("is_declared_a_move", [False, True])
def test_a_snapshot_that_gets_another_name_has_its_work_held(machines, is_declared_a_move):
    with_waiting_refund(machines, **PRODUCTION).stop()
    assert (
        machines.aip("c", "deployment", "environment", "staging", AIP_ENVIRONMENT="staging").returncode == 0
    )
    if is_declared_a_move:
        assert "its work is held" in machines.aip("c", "database", "moved").stdout
    assert kinds(machines.start("b", AIP_ENVIRONMENT="staging")) == "['restored']"


@pytest.mark.nightly
def test_a_worker_does_not_join_the_original_with_the_url_of_a_copy_that_is_as_new(machines, own_database):
    original = machines.database = own_database()
    worker = machines.start("a")
    until(lambda: worker.holds)
    time.sleep(3)
    joining = machines.begin("a", AIP_DATABASE_URL=dumped(original, own_database()).url)
    assert (joining.process.wait() != 0, "whose state is not in" in joining.log) == (True, True)


@pytest.mark.nightly
def test_a_url_that_is_switched_under_living_workers_leads_to_no_copy(machines, own_database, administrator):
    original = machines.database = own_database()
    worker, name = with_waiting_refund(machines, **PRODUCTION), original.url.rpartition("/")[2]
    time.sleep(3)
    green = dumped(original, own_database()).url.rpartition("/")[2]
    [(before,)] = machines.sql("SELECT deployment -> 'site' FROM {schema}.lease")
    administrator.execute(f"ALTER DATABASE {name} ALLOW_CONNECTIONS false")
    administrator.execute(f"DROP DATABASE {name} WITH (FORCE)")
    administrator.execute(f"ALTER DATABASE {green} RENAME TO {name}")
    until(lambda: machines.sql("SELECT deployment -> 'site' FROM {schema}.lease") != [(before,)])
    worker.stop()
    assert kinds(machines.start("b", **PRODUCTION)) == "['approval']"


def assert_is_no_copy(machines, port):
    machines.database = replace(machines.database, url=f"postgresql://tenant@127.0.0.1:{port}/shop")
    worker = machines.start("b", **PRODUCTION)
    assert (kinds(worker), "is a copy" in worker.log) == ("['approval']", False)
    worker.stop()


@pytest.fixture
def own_server(machines):
    """A server of this test alone, whose named state has waiting work."""
    with postgres() as server:
        with psycopg.connect(address(server.port), autocommit=True) as administrator:
            administrator.execute("CREATE ROLE tenant LOGIN")
            administrator.execute("CREATE DATABASE shop OWNER tenant")
        machines.database = replace(
            machines.database, url=f"postgresql://tenant@127.0.0.1:{server.port}/shop"
        )
        with_waiting_refund(machines, **PRODUCTION).stop()
        yield server


@pytest.mark.nightly
def test_a_pooler_is_no_copy_also_for_a_role_that_may_not_read_the_system_identifier(machines, own_server):
    with psycopg.connect(
        address(own_server.port).replace("/postgres?", "/shop?"), autocommit=True
    ) as administrator:
        administrator.execute("REVOKE EXECUTE ON FUNCTION pg_control_system() FROM PUBLIC")
    with pooling(find_pgbouncer() or pytest.skip(NO_POOLER), own_server, 10) as port:
        assert_is_no_copy(machines, port)


@pytest.mark.nightly
def test_a_promoted_standby_is_no_copy(machines, own_server):
    with own_folder() as data:
        as_owner(
            [program("pg_basebackup"), "-d", address(own_server.port), "-D", data, "-R", "-c", "fast", "-N"],
            data,
        )
        own_server.stop()
        standby = Postgres(Path(program("postgres")), data, "127.0.0.1", syncs=False)
        standby.start()
        try:
            with psycopg.connect(address(standby.port), autocommit=True) as administrator:
                assert administrator.execute("SELECT pg_promote()").fetchone() == (True,)
            assert_is_no_copy(machines, standby.port)
        finally:
            standby.stop()


@pytest.mark.nightly
def test_pg_upgrade_makes_no_copy(machines, own_server):
    """UPGRADE_TO may name the folder of a later server's programs. Otherwise the server is upgraded to its own version."""
    programs = Path(os.environ.get("UPGRADE_TO") or find_initdb().parent)
    with serving(programs / "initdb") as new, own_folder() as scratch:
        for server in own_server, new:
            server.stop()
        folders = ["-b", find_initdb().parent, "-B", programs, "-d", own_server.folder, "-D", new.folder]
        ports = ["-p", str(own_server.port), "-P", str(new.port)]
        as_owner([programs / "pg_upgrade", *folders, *ports, "-U", "postgres", "-N"], scratch)
        [before] = [line for line in control(own_server) if "system identifier" in line]
        assert before not in control(new, programs)
        new.start()
        assert_is_no_copy(machines, new.port)


def control(server, programs=None):
    command = [programs / "pg_controldata" if programs else program("pg_controldata"), server.folder]
    return subprocess.run(
        command, capture_output=True, text=True, check=True, env={"LC_ALL": "C"}
    ).stdout.splitlines()
