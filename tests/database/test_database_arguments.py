"""A program that passes the URL, the key and the schema as arguments needs none of the variables."""

import pytest
from database_machines import until

import aip
from aip.errors import UsageError

ARGUMENTS = """
import asyncio, httpx2, psycopg
URL, KEY, SCHEMA = (os.environ.pop(f"AIP_DATABASE_{name}") for name in ("URL", "KEY", "SCHEMA"))
os.environ["HOME"] = os.environ.pop("AIP_HOME")
named = {"database": URL + "?schema=public", "database_key": KEY, "database_schema": SCHEMA}

def send(client, invoice):
    with psycopg.connect(URL) as connection:
        client.in_transaction(connection).send("shop.till/a", {"invoice": invoice}, "refund_now")

async def send_async(invoice, **arguments):
    async with aip.AsyncPlatform(**arguments) as client, await psycopg.AsyncConnection.connect(URL) as connection:
        await client.in_transaction(connection).send("shop.till/a", {"invoice": invoice}, "refund_now")
"""
EMBED = """
early, routes = aip.connect(lazy=True), aip.routes()
other = aip.connect(lazy=True, **named | {"database_schema": "other"})
platform = (embedded := aip.embed("plan.yaml", home=os.environ["HOME"], **named)).open()

def in_child(invoice):
    if not (pid := os.fork()):
        send(client := aip.connect(), invoice)
        os._exit(client.call("shop.till/a", "add", {}))
    return os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1])

async def get(path):
    async with httpx2.AsyncClient(transport=httpx2.ASGITransport(routes), base_url="http://localhost") as client:
        return (await client.get(path)).status_code
"""


def test_workers_and_clients_run_without_the_variables(machines):
    worker = machines.start("a", program=ARGUMENTS + EMBED)
    assert (
        worker.ask("send(early, 1), send(aip.connect(), 2), asyncio.run(send_async(3))")
        == "(None, None, None)"
    )
    assert worker.ask("in_child(4)") == "1"
    assert worker.ask("asyncio.run(get('/v1/approvals'))") == "401"
    assert worker.ask("aip.connect(**named).status()['database']['lease']") == "held"
    assert worker.ask("KEY in repr([os.environ, vars(platform), platform.home.embedded_database])") == "False"
    assert "the schema other" in worker.ask("other.status()")
    assert "another key or schema" in worker.ask("aip.connect(**named | {'database_key': 'k' * 32})")

    client = machines.start("b", program=ARGUMENTS + "platform = aip.connect(**named)")
    assert (
        client.ask("call('add'), send(platform, 5), asyncio.run(send_async(6, **named))") == "(2, None, None)"
    )
    until(lambda: len(machines.paid) == 6)


def test_a_key_or_schema_without_a_database_is_refused(tmp_path):
    for name in "database_key", "database_schema":
        for attempt in (
            lambda **named: aip.connect(tmp_path, lazy=True, **named),
            lambda **named: aip.AsyncPlatform(tmp_path, lazy=True, **named),
            lambda **named: aip.embed({}, home=tmp_path, **named).open(),
        ):
            with pytest.raises(UsageError, match=f"`{name}` is given, but no database"):
                attempt(**{name: "k" * 32})
            with pytest.raises(UsageError, match=f"`{name}` must be a string, not bytes"):
                attempt(**{name: b"k" * 32})
