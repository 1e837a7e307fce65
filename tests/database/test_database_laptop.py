"""Programs that are no workers, on a machine that has only the URL and the key: commands, clients and kill orders (C12, C14)."""

import json
import os
import signal
import socket
import subprocess
import time
from urllib.parse import urlsplit

import httpx2
import pytest
from click.testing import CliRunner
from database_machines import TILL, until
from warm_python import WARM_PYTHON

from aip.actors.database.orders import Orders
from aip.actors.records.earlier_holders import NAMED_S, earlier_holders
from aip.cli.main import aip
from aip.consensus.postgres.lease import lease_clock
from aip.governance.kill import KillCheck
from aip.governance.kill.operations import fence_of
from aip.runtime.envelope import Envelope, Kind
from aip.storage.settings import Home

LAZY = "platform = aip.connect(lazy=True)"
# `wait` holds a call open until a file appears. `stall` freezes its worker inside an effect. `race` stores a kill order, of which
# no notification tells, just before the guard checks an effect. `drain` pays until it is stopped.
MORE = """
    @aip.capability
    async def wait(self, path: str) -> str:
        open(f"{path}.begun", "w").close()
        while not os.path.exists(path):
            await __import__("asyncio").sleep(0.02)
        return "done"

    @aip.capability(durable=True)
    async def stall(self, ctx: aip.Context, invoice: int) -> str:
        return await ctx.effect("pay", freeze_and_pay, invoice, key=f"invoice-{invoice}")

    @aip.capability(durable=True)
    async def race(self, ctx: aip.Context) -> str:
        import msgspec, psycopg
        from aip.consensus.postgres import database, inbox
        from aip.governance.kill import KillOrder

        found, order = database.Database.find(), KillOrder("shop.till", 1.0, "user:ada", "raced")
        with psycopg.connect(found.url, autocommit=True) as connection:
            row = inbox.sealed(found, inbox.ORDER, msgspec.json.encode(order))
            connection.execute(inbox.INSERT.replace("{schema}", found.schema), row)
        return await ctx.effect("pay", pay, 0, key="raced")

    @aip.capability(durable=True)
    async def drain(self, ctx: aip.Context) -> None:
        for invoice in range(100_000):
            await ctx.effect("pay", pay, invoice, key=f"drained-{invoice}")

def freeze_and_pay(invoice: int) -> str:
    os.kill(os.getpid(), __import__("signal").SIGSTOP)
    return pay(invoice)
"""


def answer(machines, *arguments, machine="laptop"):
    done = machines.aip(machine, *arguments, "-o", "json")
    assert done.returncode == 0, done.stdout + done.stderr
    return json.loads(done.stdout)


def begin(machines, *arguments):
    command = [WARM_PYTHON, "-m", "aip", *arguments]
    return subprocess.Popen(command, env=machines.environment("laptop"), stdout=subprocess.PIPE, text=True)


def name_of(worker):
    return f"process {worker.process.pid} on {socket.gethostname()}"


@pytest.mark.nightly
def test_a_laptop_operates_the_platform_with_and_without_a_holder(machines, tmp_path):
    machines.code(till=TILL + MORE)
    holder = machines.start("a")
    state = answer(machines, "status")["database"]
    assert (state["holder"], state["term"], state["lease"]) == (name_of(holder), 1, "held")

    holder.ask("platform.send('shop.till/a', {'invoice': 1}, 'refund')")
    [wait] = until(lambda: answer(machines, "approve", "--all"))
    answer(machines, "approve", wait["id"])
    until(lambda: machines.paid == [1])

    order = answer(machines, "kill", "shop.till", machine="new")
    assert (order["obeyed"], order["unsettled"], order["unreachable"], order["near"]) == (True, [], [], None)
    assert holder.ask("call('pay', invoice=2)").startswith("Killed")
    answer(machines, "kill", "--lift", "shop.till")
    assert holder.ask("call('pay', invoice=3)") == "paid 3"

    holder.stop()
    gone = machines.aip("laptop", "status")
    assert (gone.returncode, "no worker" in gone.stderr, "start the application" in gone.stderr) == (
        7,
        True,
        True,
    )
    stale = machines.aip("laptop", "audit", "tail", AIP_DATABASE_URL="")
    assert (stale.returncode, "only the cache" in stale.stderr) == (2, True)
    assert "invoice-3" in machines.aip("laptop", "audit", "tail", "-n", "200", "-o", "json").stdout
    answer(machines, "backup", str(tmp_path / "backup.tar.gz"))
    restored = machines.aip("plain", "restore", str(tmp_path / "backup.tar.gz"), AIP_DATABASE_URL="")
    assert (restored.returncode, "work is held" in restored.stderr) == (0, True), restored.stderr

    order = answer(machines, "kill", "--all")
    assert (order["obeyed"], order["unsettled"]) == (False, [])
    assert [order["target"] for order in answer(machines, "kill", "status")["waiting"]] == ["platform"]
    machines.sql("CREATE TABLE {schema}.kept AS SELECT kind, data FROM {schema}.inbox")
    successor = machines.start("b")
    assert successor.ask("call('pay', invoice=4)").startswith("Killed")
    successor.ask("platform.lift('platform')")
    machines.sql("INSERT INTO {schema}.inbox (kind, data) SELECT * FROM {schema}.kept")
    until(lambda: not machines.sql("SELECT id FROM {schema}.inbox"))
    assert successor.ask("call('pay', invoice=5)") == "paid 5"
    assert machines.paid == [1, 3, 5]


@pytest.mark.nightly
def test_a_command_outlasts_the_one_that_came_first_which_serves_the_console(machines, tmp_path):
    machines.code(till=TILL + MORE)
    machines.start("a")
    with begin(machines, "console", "--no-browser", "--port", "0") as console:
        try:
            link = urlsplit(console.stdout.readline().strip())
            with httpx2.Client(base_url=f"http://{link.netloc}", trust_env=False, timeout=60) as browser:
                key = browser.post("/v1/console/keys", json={"code": link.fragment.removeprefix("code=")})
                assert key.is_success, key.text
                browser.headers["Authorization"] = f"Bearer {key.json()['key']}"
                assert browser.get("/v1/status").json()["database"]["term"] == 1
                assert browser.post("/v1/kill", json={"target": "other", "reason": "x"}).json()["obeyed"]
            second = begin(machines, "agents", "call", "shop.till/a.wait", "-i", f"path={tmp_path}/go")
            until(lambda: (tmp_path / "go.begun").exists() or second.poll() is not None)
        finally:
            console.send_signal(signal.SIGINT)
    (tmp_path / "go").touch()
    assert ("done" in second.communicate()[0], second.returncode) == (True, 0)
    until(lambda: not (tmp_path / "laptop/platform/platform.json").exists())


FORK = """
def in_child(work):
    if not (pid := os.fork()):
        print(work(), end=" ", flush=True)
        os._exit(0)
    return os.waitpid(pid, 0)[1]

async def asked():
    async with aip.AsyncPlatform(database=URL) as client:
        return await client.call("shop.till/a", "add")

URL = os.environ.pop("AIP_DATABASE_URL")
platform = aip.connect(database=URL, lazy=True)
"""


@pytest.mark.nightly
def test_a_pure_client_follows_takeovers_also_after_a_fork(machines):
    client = machines.start("celery", program=FORK)
    assert "has no state of AIP" in client.ask("call('add')")
    first, second = machines.start("a"), machines.start("b")
    assert client.ask("in_child(lambda: call('add'))") == "1 0"
    assert client.ask("call('add')") == "2"
    assert client.ask("in_child(lambda: call('add'))") == "3 0"
    first.stop()
    assert client.ask("__import__('asyncio').run(asked())") == "4"
    assert client.ask("call('pid')") == str(second.process.pid)
    second.stop()
    until(lambda: "no worker of the application" in client.ask("call('add')"))
    assert "no worker of the application" in client.ask("aip.connect(database=URL, start=True)")
    assert machines.sql("SELECT term FROM {schema}.lease") == [(2,)]
    client.stop()


def test_no_effect_begins_after_an_order_from_another_machine(machines):
    machines.code(till=TILL + MORE)
    holder = machines.start("a")
    assert holder.ask("call('race')").startswith(("Killed", "Cancelled"))
    assert machines.paid == []
    holder.ask("platform.lift('shop.till')")

    laptop = machines.start("laptop", program=LAZY)
    laptop.ask("platform.send('shop.till/a', {}, 'drain')")
    until(lambda: machines.paid)
    assert laptop.ask("platform.kill('shop.till')['obeyed']") == "True"
    paid = machines.paid
    holder.stop()
    assert machines.paid == paid


@pytest.mark.nightly
def test_a_doubt_and_an_order_name_the_frozen_holder_that_may_still_pay(machines):
    """C9."""
    machines.code(till=TILL + MORE)
    frozen = machines.start("a")
    print("platform.send('shop.till/a', {'invoice': 1}, 'stall')", file=frozen.process.stdin, flush=True)
    os.waitpid(frozen.process.pid, os.WUNTRACED)
    order = answer(machines, "kill", "other")
    assert (order["obeyed"], order["unsettled"]) == (False, [name_of(frozen)])
    successor = machines.start("b")
    [doubt] = until(lambda: answer(machines, "effects", "in-doubt"))
    assert f"{name_of(frozen)}, has lost its lease but may still be running" in doubt["why"]
    assert earlier_holders(Home(successor.home), time.time() + 3_600) == [name_of(frozen)]
    assert earlier_holders(Home(successor.home), time.time() + NAMED_S) == []


def test_guards_pass_nothing_once_the_holders_lease_has_ended(tmp_path):
    """C9: this needs no thread of the holder, which may wake later than an agent."""
    home, envelope = Home(tmp_path), Envelope("1", Kind.CALL, "client", "shop.till/a", "pay", b"")
    holder, guard = Orders(home), KillCheck.at(fence_of(home), has_database=True)
    holder.hold_until(lease_clock() + 3_600)
    assert (guard.effect(envelope, 0.0), guard.waits(envelope, 0.0)) == (None, False)
    holder.hold_until(lease_clock())
    assert (guard.effect(envelope, 0.0).code, guard.waits(envelope, 0.0)) == ("refused.lease", True)
    assert guard.unleased().retryable
    assert not KillCheck.at(fence_of(home)).holds(), "a client in that folder goes on with the next holder"


@pytest.mark.parametrize("command", ["dev", "down", "consensus status", "kill drill --live"])
def test_a_command_that_cannot_use_the_database_refuses_it(command, tmp_path, monkeypatch):
    monkeypatch.setenv("AIP_DATABASE_URL", "")
    arguments = [
        "--home",
        str(tmp_path),
        "--database",
        "postgresql://ada:hunter2@127.0.0.1/shop",
        *command.split(),
    ]
    done = CliRunner().invoke(aip, arguments)
    assert (done.exit_code, f"`aip {command.partition(' -')[0]}`" in done.output) == (2, True), done.output
    assert "hunter2" not in done.output


def test_a_kill_order_that_does_not_reach_the_database_says_so(machines):
    done = machines.aip("c", "kill", "--all", AIP_DATABASE_URL="postgresql:///shop?host=/nowhere")
    assert (done.returncode, "the order is NOT confirmed" in done.stderr) == (7, True), done.stderr
