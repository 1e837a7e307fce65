"""A transaction is written once and is never in doubt, whenever its process or its connection dies (E14)."""

import os
import shutil
import signal
import socket
import subprocess
import tempfile
import threading
import uuid
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psycopg
import pytest
from database_machines import WORKER, Worker, until
from postgres_server import address

from aip.actors.launch.ray_head import free_port
from aip.agent.transactions import receipts_sql
from aip.governance.audit.entry_fields import unended_effects
from aip.governance.audit.lookup import about_effects
from aip.governance.audit.segments import log_path
from aip.storage.settings import Home

PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
agents:
  books: {use: "books:Books"}
rules: rules.yaml
"""
# A second count of the first order would exceed the sum, and a second approval would never come.
RULES = """
runtime_tools: [book]
rules:
  - {capability: book, when: effect.args.usd > 50, then: approval}
  - {capability: book, total: {of: effect.args.usd, per: day, by: project}, when: total > 100, then: deny}
"""
PROGRAM = """
import time
platform = aip.embed("plan.yaml").open()

def send(order, usd):
    return platform.send("shop.books/a", {"order": order, "usd": usd}, "enter", idempotency_key=order)

def approve():
    while not (waits := platform.approvals()):
        time.sleep(0.05)
    platform.decide_approval(waits[0]["id"], True)

def outcome(id):
    while (row := platform.message(id))["state"] not in ("done", "failed", "refused") and not platform.approvals():
        time.sleep(0.05)
    return row.get("answer") or row["state"]
"""
# The commit waits in this trigger for a lock that the test holds.
TABLES = """
CREATE TABLE bookings (id serial PRIMARY KEY, name text, usd int);
CREATE FUNCTION wait() RETURNS trigger LANGUAGE plpgsql AS 'BEGIN PERFORM pg_advisory_xact_lock(7); RETURN NULL; END';
CREATE CONSTRAINT TRIGGER slow AFTER INSERT ON bookings INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION wait();
"""
WAITING = "SELECT pid FROM pg_stat_activity WHERE datname = current_database() AND wait_event = %s"
POOLER = """
[databases]
* = host=127.0.0.1 port={server} user=tenant
[pgbouncer]
listen_addr = 127.0.0.1
listen_port = {port}
unix_socket_dir =
auth_type = any
pool_mode = transaction
"""


@contextmanager
def pgbouncer(server_port):
    if (program := shutil.which("pgbouncer", path=f"{os.environ['PATH']}:/usr/sbin")) is None:
        pytest.skip("needs PgBouncer")
    with tempfile.TemporaryDirectory(dir="/tmp") as folder:
        Path(folder, "settings.ini").write_text(POOLER.format(server=server_port, port=(port := free_port())))
        if user := "daemon" if os.geteuid() == 0 else None:
            shutil.chown(folder, user)
        with subprocess.Popen([program, "-q", "settings.ini"], cwd=folder, user=user) as pooler:
            try:
                with socket.socket() as probe:
                    until(lambda: probe.connect_ex(("127.0.0.1", port)) == 0 or pooler.poll())
                yield port
            finally:
                pooler.kill()


class Wire:
    """Forwards connections to a port. While it is down, it ends each new one at once."""

    def __init__(self, target_port):
        self._target, self._ends, self.is_down = ("127.0.0.1", target_port), [], False
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.port = self._listener.getsockname()[1]
        threading.Thread(target=self._accept, daemon=True).start()

    def _accept(self):
        with suppress(OSError):
            while client := self._listener.accept()[0]:
                if self.is_down:
                    client.close()
                    continue
                self._ends += (ends := (client, socket.create_connection(self._target)))
                for pair in ends, ends[::-1]:
                    threading.Thread(target=self._forward, args=pair, daemon=True).start()

    def _forward(self, source, sink):
        with suppress(OSError):
            while data := source.recv(65_536):
                sink.sendall(data)
        with suppress(OSError):
            sink.shutdown(socket.SHUT_RDWR)

    def cut(self):
        for end in list(self._ends):
            with suppress(OSError):
                end.shutdown(socket.SHUT_RDWR)

    def close(self):
        self._ends.append(self._listener)
        self.cut()
        for end in self._ends:
            end.close()


class Shop:
    """A process that embeds the platform, and its database."""

    def __init__(self, stack, folder, server, library, route):
        self._stack, self._folder, self._library = stack, folder, library
        self.code, name = folder / "code", f"books_{uuid.uuid4().hex}"
        with psycopg.connect(address(server.port), autocommit=True) as administrator:
            administrator.execute(f"CREATE DATABASE {name} OWNER tenant")
        url = f"postgresql://tenant@127.0.0.1:{{}}/{name}?sslmode=disable"
        self.db = stack.enter_context(psycopg.connect(url.format(server.port), autocommit=True))
        self.db.execute(f"{TABLES}{receipts_sql()}")
        self.wire = Wire(stack.enter_context(pgbouncer(server.port)) if route == "pgbouncer" else server.port)
        stack.callback(self.wire.close)
        self._url = url.format(self.wire.port)
        self.code.mkdir()
        shutil.copy(Path(__file__).with_name("books.py"), self.code)
        for file, text in {"plan.yaml": PLAN, "rules.yaml": RULES, "worker.py": WORKER}.items():
            (self.code / file).write_text(text)
        self.start()

    def start(self):
        variables = {
            "AIP_HOME": str(self._folder / "home"),
            "BOOKS_LIBRARY": self._library,
            "BOOKS_URL": self._url,
        }
        log = self._folder / f"{uuid.uuid4().hex}.log"
        self.worker = worker = Worker(self.code, {**os.environ, **variables}, PROGRAM, log)
        self._stack.callback(worker.kill)
        self._stack.callback(lambda: print(worker.log))
        worker.ready()

    def order(self):
        self.message = self.worker.ask("send('A17', 60)")
        print("approve() or ''", file=self.worker.process.stdin, flush=True)
        self.worker.process.stdout.readline()  # The process may die before it answers.

    def waiting(self, event):
        return until(lambda: self.db.execute(WAITING, [event]).fetchone())[0]

    def order_until_commit(self):
        self.db.execute("SELECT pg_advisory_lock(7)")
        self.order()
        return self.waiting("advisory")

    def let_commit(self):
        self.db.execute("SELECT pg_advisory_unlock(7)")

    def audited(self):
        return list(about_effects(log_path(Home(self._folder / "home").audit)))

    def check_booked_once(self, id):
        """`id` tells which run of the function has committed, since a sequence is not rolled back."""
        ask = self.worker.ask
        assert ask(f"outcome({self.message!r})").strip('"') == f"Booking(id={id}, usd=Decimal('60'))"
        assert self.db.execute("SELECT id, name FROM bookings").fetchall() == [(id, "A17")]
        assert "Booking" in ask("outcome(send('B4', 40))")
        assert ask("outcome(send('C1', 1))") == "refused"
        assert ask("platform.approvals()") == "[]"
        until(lambda: not unended_effects(self.audited()))
        self.worker.stop()
        assert (
            len({entry["detail"]["key"] for entry in self.audited() if entry["kind"] == "effect.done"}) == 2
        )
        assert not {"effect.unknown", "effect.failed"} & {entry["kind"] for entry in self.audited()}
        assert not any("in doubt" in log.read_text() for log in self._folder.glob("*.log"))


def killed_before_the_commit(shop):
    (shop.code / "die-before").touch()
    shop.order()
    assert shop.worker.process.wait() == -signal.SIGKILL
    shop.start()
    shop.check_booked_once(2)


def killed_during_the_commit(shop):
    shop.order_until_commit()
    shop.worker.kill()
    shop.start()
    shop.waiting("transactionid")  # The next attempt waits for the receipt of the dead one.
    shop.let_commit()
    shop.check_booked_once(1)


def killed_after_the_commit(shop):
    (shop.code / "die-after").touch()
    shop.order()
    assert shop.worker.process.wait() == -signal.SIGKILL
    # The next release has another digest in its agents' addresses.
    with (shop.code / "books.py").open("a") as source:
        source.write("RELEASE = 2\n")
    shop.start()
    shop.check_booked_once(1)


def cut_off_from_a_commit_that_succeeds(shop):
    shop.order_until_commit()
    shop.wire.cut()
    shop.waiting("transactionid")
    shop.let_commit()
    shop.check_booked_once(1)


def cut_off_from_a_commit_that_fails(shop):
    shop.db.execute("SELECT pg_terminate_backend(%s, 60000)", [shop.order_until_commit()])
    shop.let_commit()
    shop.check_booked_once(2)


def cut_off_for_longer_than_an_attempt(shop):
    shop.order_until_commit()
    shop.wire.is_down = True
    shop.wire.cut()
    shop.let_commit()
    until(lambda: "has not said whether" in shop.worker.ask(f"platform.message({shop.message!r})"))
    shop.wire.is_down = False
    shop.check_booked_once(1)


FAULTS = (
    killed_before_the_commit,
    killed_during_the_commit,
    killed_after_the_commit,
    cut_off_from_a_commit_that_succeeds,
    cut_off_from_a_commit_that_fails,
    cut_off_for_longer_than_an_attempt,
)
IN_CI = {
    (killed_before_the_commit, "sqlalchemy", "direct"),
    (killed_during_the_commit, "psycopg", "pgbouncer"),
    (killed_after_the_commit, "django", "pgbouncer"),
    (cut_off_from_a_commit_that_succeeds, "django", "direct"),
    (cut_off_from_a_commit_that_fails, "sqlalchemy-async", "pgbouncer"),
    (cut_off_for_longer_than_an_attempt, "psycopg", "direct"),
}


@pytest.mark.parametrize(
    ("fault", "library", "route"),
    [
        pytest.param(
            fault, library, route, marks=[] if (fault, library, route) in IN_CI else pytest.mark.nightly
        )
        for fault in FAULTS
        for library in ("psycopg", "sqlalchemy", "sqlalchemy-async", "django")
        for route in ("direct", "pgbouncer")
    ],
)
def test_an_order_is_booked_counted_and_approved_once_without_a_doubt(
    fault, library, route, server, tmp_path
):
    with ExitStack() as stack:
        fault(Shop(stack, tmp_path, server, library, route))


def test_the_review_of_a_dead_process_lists_the_effect_around_a_transaction_alone(server, tmp_path):
    """No attempt follows a direct call, so only the shard's review sees these effects, and both at once."""
    with ExitStack() as stack:
        shop = Shop(stack, tmp_path, server, "psycopg", "direct")
        (shop.code / "die-after").touch()
        print(
            "platform.call('shop.books/a', 'ship', {'order': 'A17'})",
            file=shop.worker.process.stdin,
            flush=True,
        )
        assert shop.worker.process.wait() == -signal.SIGKILL
        shop.start()
        until(lambda: shop.worker.ask("len(platform.approvals())") != "0")
        assert shop.worker.ask("len(platform.approvals())") == "1"
        assert "the effect 'ship'" in shop.worker.log
