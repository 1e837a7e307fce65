"""One PostgreSQL server for these tests, a schema for each, and machines: workers with a folder of their own."""

import os
import uuid
from dataclasses import replace

import psycopg
import pytest
from database_machines import Machines
from postgres_server import address, postgres

from aip.base import time_scale
from aip.consensus.postgres.database import Database


@pytest.fixture(scope="session")
def server():
    with postgres() as server:
        with psycopg.connect(address(server.port), autocommit=True) as administrator:
            administrator.execute("CREATE ROLE tenant LOGIN")
            administrator.execute("CREATE DATABASE shop OWNER tenant")
        yield server


@pytest.fixture
def database(server):
    """A new schema, for a role without special rights."""
    return Database(
        f"postgresql://tenant@127.0.0.1:{server.port}/shop", os.urandom(32).hex(), f"t{uuid.uuid4().hex}"
    )


@pytest.fixture
def machines(database, tmp_path):
    machines = Machines(database, tmp_path)
    yield machines
    machines.close()


@pytest.fixture
def real_timers(monkeypatch):
    """Let workers keep the lease's real length, on which an earlier release and the count of renewals rely."""
    monkeypatch.setenv(time_scale.VARIABLE, "1")


@pytest.fixture
def administrator(server):
    with psycopg.connect(address(server.port), autocommit=True) as administrator:
        yield administrator


@pytest.fixture
def own_database(administrator, database):
    """Return a function that makes a database with these options of CREATE DATABASE."""

    def make(options=""):
        administrator.execute(f"CREATE DATABASE {(name := f'd{uuid.uuid4().hex}')} OWNER tenant {options}")
        return replace(database, url=database.url.replace("/shop", f"/{name}"))

    return make
