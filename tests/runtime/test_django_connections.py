"""Django's connections are released around all of an agent's blocking code, on a real PostgreSQL server that restarts (Z4)."""

import json
import subprocess
import time
from contextlib import contextmanager
from pathlib import Path

import psycopg
import pytest
from postgres_server import address, postgres
from warm_python import WARM_PYTHON

DESK = Path(__file__).parent / "django_desk" / "desk.py"
ROWS = 3
WAYS = (
    "plain",
    "effect",
    "step",
    "to_thread",
    "async_orm",
    "any_thread",
    "nested",
    "iterated",
    "rolled_back",
)
FRAMEWORKS = ("of_pydantic_ai", "of_openai_agents", "of_langchain")


@pytest.fixture(scope="module")
def server():
    with postgres() as server:
        with psycopg.connect(address(server.port)) as database:
            database.execute("create table django_content_type (id serial, app_label text, model text)")
            database.execute(f"insert into django_content_type (model) select generate_series(1, {ROWS})")
        yield server


@contextmanager
def desk(server, **settings):
    place = {"HOST": "127.0.0.1", "PORT": server.port, "USER": "postgres", "NAME": "postgres"}
    database = {"ENGINE": "django.db.backends.postgresql", **place, **settings}
    command = [WARM_PYTHON, DESK, json.dumps(database)]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def ask(line):
            print(line, file=process.stdin, flush=True)
            return json.loads(process.stdout.readline())

        yield ask


def assert_no_client(server):
    """Wait for the server to notice that its clients have gone."""
    others = "select count(*) from pg_stat_activity where backend_type = 'client backend' and pid <> pg_backend_pid()"
    until_s = time.monotonic() + 60
    with psycopg.connect(address(server.port), autocommit=True) as database:
        while database.execute(others).fetchone()[0]:
            assert time.monotonic() < until_s, "an idle thread holds a connection"
            time.sleep(0.02)


def test_persistent_connections_do_not_outlast_a_job_so_a_restart_goes_unnoticed(server):
    with desk(server, CONN_MAX_AGE=None) as ask:
        for _ in range(2):
            for way in (*WAYS, "own_thread", *FRAMEWORKS):
                assert ask(f"call {way}") == ROWS, way
                assert_no_client(server)
            server.restart()


def test_tools_leave_a_small_pool_to_the_pages_and_get_no_dead_connection_from_it(server):
    with desk(server, OPTIONS={"pool": {"min_size": 4, "max_size": 4, "timeout": 120}}) as ask:
        for way in WAYS[:-1]:
            assert ask(f"crowd {way}") == [ROWS] * 12, way
            assert (ask("taken_from_pool"), ask("page")) == (0, ROWS), way
        for way in ("effect", "async_orm"):
            server.restart()
            assert ask(f"call {way}") == ROWS, way
            assert ask("taken_from_pool") == 0


def test_a_large_pool_with_health_checks_serves_the_first_tool_after_a_restart(server):
    with desk(server, CONN_HEALTH_CHECKS=True, OPTIONS={"pool": {"min_size": 12}}) as ask:
        assert (ask("call effect"), ask("taken_from_pool")) == (ROWS, 0)
        server.restart()
        assert ask("call effect") == ROWS


def test_the_applications_transactions_stay_open_and_a_tools_forgotten_one_swallows_no_later_work(server):
    with desk(server) as ask:
        assert ask("beside_own_transactions") == [ROWS, ROWS + 1, ROWS + 1, ROWS + 1]
        assert ask("call careless") == 0
        assert ask("crowd plain") == [ROWS] * 12
        assert_no_client(server)
