"""A state moves into a database and out of it, and is held when the database goes back in time (C15, C16)."""

import json
import shutil
import subprocess
from pathlib import Path

import psycopg
import pytest
from database_machines import TILL, until
from warm_python import WARM_PYTHON

from aip.consensus.postgres.mirror import stored_paths
from aip.runtime.guard.restore_record import last_restore
from aip.storage.settings import GROUP_RECORD, SHARED_KEYS, Home

STAFF = "platform.as_user(8, app='shop', role='approver')"
ALONE = {"AIP_DATABASE_URL": ""}
HELD = "len(platform.approvals(all=True, kinds=['restored']))"
LATER = """
    @aip.capability(durable=True)
    async def pay_when_open(self, ctx: aip.Context, invoice: int) -> str:
        while not os.path.exists(os.environ["LEDGER"] + ".open"):
            await asyncio.sleep(0.05)
        return await ctx.effect("pay", pay, invoice, key=f"invoice-{invoice}")
"""
# Runs a command, and kills it after the statement with the given number, unless that only reads.
KILLED = """
import os, sys
from aip.cli.main import main
from aip.consensus.postgres.database import Connection

execute, left = Connection.execute, int(sys.argv.pop(1))

async def counted(self, statement, *arguments):
    global left
    rows = await execute(self, statement, *arguments)
    if not statement.startswith("SELECT") and "SET expires = clock" not in statement and not (left := left - 1):
        os.kill(os.getpid(), 9)
    return rows

Connection.execute = counted
main()
"""


@pytest.fixture(autouse=True)
def _till(machines):
    machines.code(till=f"import asyncio{TILL}{LATER}")


def refusal(machines, machine: str, **variables: str) -> str:
    worker = machines.begin(machine, **variables)
    assert worker.process.stdout.readline() == ""
    assert worker.process.wait() != 0
    return worker.log


def succeeds(machines, machine: str, *arguments: str, **variables: str) -> str:
    done = machines.aip(machine, *arguments, **variables)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def was_killed(machines, number: int, machine: str, *arguments: str) -> bool:
    command = [WARM_PYTHON, "-c", KILLED, str(number), *arguments]
    done = subprocess.run(command, env=machines.environment(machine), check=False)
    assert done.returncode in (0, -9)
    return done.returncode == -9


def with_waiting_refund(worker):
    assert [worker.ask("call('add')"), worker.ask("call('pay', invoice=1)")] == ["1", "paid 1"]
    worker.ask("platform.send('shop.till/a', {'invoice': 2}, 'refund')")
    until(lambda: worker.ask(f"len({STAFF}.approvals())") == "1")
    return worker


def approve(worker) -> None:
    assert "Error" not in worker.ask(f"{STAFF}.decide_approval({STAFF}.approvals()[0]['id'])")


def contents(folder: Path) -> dict[str, bytes]:
    return {path: (folder / path).read_bytes() for path in stored_paths(f"{folder}/")}


def test_a_state_moves_in_and_out_with_its_waiting_work_and_runs_in_one_place_only(machines):
    old, new = machines.folder / "old", machines.folder / "new"
    plain = with_waiting_refund(machines.start("old", **ALONE))
    assert "a platform is running" in machines.aip("old", "database", "import").stderr
    plain.stop()
    (old / "secrets").mkdir(exist_ok=True)
    (old / "secrets/BANK").write_text("sk-1")

    assert was_killed(machines, 5, "old", "database", "import")
    assert "has not ended" in machines.aip("laptop", "database", "export", str(new)).stderr
    moved = json.loads(succeeds(machines, "laptop", "database", "import", str(old), "-o", "json"))
    assert moved["files"] == len(contents(old))
    assert "only the cache" in machines.aip("old", "up", **ALONE).stderr

    worker = machines.start("a")
    assert [worker.ask("call('add')"), worker.ask("call('pay', invoice=1)")] == ["2", "paid 1"]
    assert "which is running" in machines.aip("laptop", "database", "export", str(new)).stderr
    status = json.loads(succeeds(machines, "laptop", "database", "status", "-o", "json"))
    assert (status["lease"], status["machines"]) == ("held", 1)
    worker.stop()
    succeeds(machines, "laptop", "database", "export", str(new))
    assert f"was exported to {new}" in refusal(machines, "a")
    with pytest.raises(psycopg.errors.CheckViolation, match="exported"):
        machines.sql("INSERT INTO {schema}.inbox (kind, data) VALUES ('message', '')")

    plain = machines.start("new", **ALONE)
    approve(plain)
    until(lambda: machines.paid == [1, 2])
    assert (plain.ask("call('add')"), (new / "secrets/BANK").read_text()) == ("3", "sk-1")
    assert (new / "keys/audit.key").read_bytes() == (old / "keys/audit.key").read_bytes()
    succeeds(machines, "new", "audit", "verify", **ALONE)


@pytest.mark.nightly
@pytest.mark.parametrize("number", range(1, 9))
def test_a_move_that_is_killed_after_any_statement_is_finished_by_repeating_it(machines, number):
    old, new = machines.folder / "old", machines.folder / "new"
    with_waiting_refund(machines.start("old", **ALONE)).stop()
    before = contents(old)
    was_killed(machines, number, "old", "database", "import")
    assert Home(old).has_database or machines.sql("SELECT term FROM {schema}.lease") == [(0,)]
    if machines.sql("SELECT 1 FROM {schema}.inbox"):
        assert "has not ended" in refusal(machines, "a")
    succeeds(machines, "old", "database", "import")

    if was_killed(machines, number, "laptop", "database", "export", str(new)):
        assert Home(new).has_database
        succeeds(machines, "laptop", "database", "export", str(new))
    assert (contents(new), Home(new).has_database) == (before, False)
    assert "was exported" in machines.aip("laptop", "database", "export", f"{new}-2").stderr


@pytest.mark.parametrize(
    ("path", "fault"),
    [
        ("data/default/notes/a.txt", "data/default/notes has an agent's own files"),
        (GROUP_RECORD, "has replicas"),
        pytest.param(SHARED_KEYS["home"], "key shares", marks=pytest.mark.nightly),
        pytest.param(".restoring/moves.json", "restore of a backup", marks=pytest.mark.nightly),
    ],
)
def test_an_import_names_what_a_database_cannot_keep(machines, path, fault):
    for file in (machines.folder / "old" / path, machines.folder / "old/secrets/BANK"):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text("{}")
    assert fault in machines.aip("old", "database", "import").stderr
    assert not Home(machines.folder / "old").has_database


@pytest.mark.nightly
def test_a_move_replaces_nothing_and_drops_no_waiting_message(machines):
    machines.start("old", **ALONE).stop()
    machines.start("a").stop()
    assert "has a state already" in machines.aip("old", "database", "import").stderr
    assert not Home(machines.folder / "old").has_database
    assert "is not empty" in machines.aip("a", "database", "export", str(machines.folder / "old")).stderr
    machines.sql("INSERT INTO {schema}.inbox (kind, data) VALUES ('message', '')")
    assert "would lose them" in machines.aip("a", "database", "export", str(machines.folder / "a")).stderr
    machines.sql("DELETE FROM {schema}.inbox WHERE kind = 'message'")
    assert machines.start("b").ask("call('add')") == "1"


def program(name: str) -> str | Path:
    return shutil.which(name) or max(Path("/usr/lib/postgresql").glob(f"*/bin/{name}"))


def dump(machines) -> bytes:
    database = machines.database
    command = [program("pg_dump"), "--clean", "--schema", database.schema, database.url]
    return subprocess.run(command, check=True, capture_output=True).stdout


def restore(machines, copy: bytes) -> None:
    command = [program("psql"), "-q", "--single-transaction", "-v", "ON_ERROR_STOP=1", machines.database.url]
    until(lambda: subprocess.run(command, input=copy, check=False, capture_output=True).returncode == 0)


def lose_a_payment(machines, worker) -> bytes:
    """Return a copy of the database in which a refund is still to be paid, and then let it be paid."""
    worker.ask("platform.send('shop.till/b', {'invoice': 2}, 'pay_when_open')")
    copy = dump(machines)
    (machines.folder / "ledger.open").touch()
    until(lambda: machines.paid == [2])
    assert worker.ask("call('add')") == "1"
    return copy


def holds_of(machines, machine: str) -> int:
    return (machines.folder / machine / "audit/audit.jsonl").read_text().count('"home.restored"')


def test_a_database_that_goes_back_under_its_holder_holds_the_work_once(machines):
    holder, follower = machines.start("a"), machines.start("b")
    copy = lose_a_payment(machines, holder)
    assert follower.ask("call('add')") == "2"
    follower.stop()
    restore(machines, copy)
    until(lambda: "is not settled" in holder.log)
    holder.stop()
    [log] = holder.home.glob("set-aside/*/audit")
    assert "keys of effects" in succeeds(machines, "a", "database", "settle", str(log), "-o", "json")
    holder = machines.start("a")
    assert (holder.ask(HELD), holder.ask("call('add')"), machines.paid) == ("1", "1", [2])
    holder.ask("platform.decide_restored('resolve', all=True)")
    holder.ask("platform.send('shop.till/a', {'invoice': 3}, 'refund')")
    hold = last_restore(Home(holder.home))

    # This folder has seen the same loss.
    late = machines.start("b")
    until(lambda: machines.sql("SELECT 1 FROM {schema}.inbox") == [])
    assert (late.ask(HELD), late.ask(f"len({STAFF}.approvals())")) == ("0", "1")
    assert (last_restore(Home(holder.home)), holds_of(machines, "a"), machines.paid) == (hold, 1, [2])
    succeeds(machines, "a", "audit", "verify")


@pytest.mark.nightly
@pytest.mark.parametrize("witness", ["operator", "killed holder", "later term"])
def test_a_restore_while_no_worker_runs_holds_the_work(machines, witness):
    first = machines.start("a")
    copy = lose_a_payment(machines, first)
    if witness == "later term":
        first.stop()
        first = machines.start("a")
    [(visible,)] = machines.sql("SELECT visible FROM {schema}.lease")
    seen = first.home / "platform/seen.json"
    until(lambda: seen.exists() and json.loads(seen.read_text())[1] >= visible)
    first.kill()
    restore(machines, copy)
    if witness == "operator":
        newer = shutil.move(first.home / "audit", first.home.parent / "newer")
        shutil.rmtree(first.home)
        succeeds(machines, "laptop", "database", "restored")
        assert "aip database settle" in machines.aip("laptop", "up", "--foreground").stderr
    else:
        assert "is not settled" in refusal(machines, "a")
        [newer] = first.home.glob("set-aside/*/audit")
    assert "keys of effects" in succeeds(machines, "laptop", "database", "settle", str(newer), "-o", "json")
    second = machines.start("a")
    assert (second.ask(HELD), second.ask("call('add')"), machines.paid) == ("1", "1", [2])
    if witness != "operator":
        assert "resolved     1" in succeeds(machines, "a", "restored", "settle", str(newer))
    assert (holds_of(machines, "a"), machines.paid) == (1, [2])


@pytest.mark.nightly
def test_an_operators_word_stops_a_living_holder_and_ordinary_takeovers_hold_nothing(machines):
    workers = [with_waiting_refund(machines.start("a")), machines.start("b"), machines.start("c")]
    for turn in range(4):
        [holder] = until(lambda: [worker for worker in workers if worker.holds])
        holder.kill() if turn % 2 else holder.stop()
        workers[workers.index(holder)] = machines.start(holder.home.name)
        assert [worker.ask("call('pay', invoice=1)") for worker in workers] == ["paid 1"] * 3
    assert (workers[0].ask(HELD), holds_of(machines, "a")) == ("0", 0)
    succeeds(machines, "laptop", "database", "restored", "--without-log")
    until(lambda: workers[0].ask(HELD) == "1")
