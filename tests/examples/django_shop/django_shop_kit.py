"""Runs `examples/django-shop` under gunicorn, with PostgreSQL, a model, a bank and a Sentry of the test's own."""

from __future__ import annotations

import gzip
import json
import os
import runpy
import shutil
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import httpx2
import psutil
import psycopg
from postgres_server import Postgres, address
from warm_python import WARM_PYTHON

EXAMPLES = Path(__file__).parents[3] / "examples"
PATIENCE_S = 150.0
ORDERS = 3000
CUSTOMERS = ("ada", "bob")
# The shop's payment provider, as one release of the shop calls it.
BANK = """
import json, os, urllib.request

def pay(order_id, usd):
    payment = {{"order": order_id, "release": {release!r}, "pid": os.getpid()}}
    with urllib.request.urlopen({url!r}, json.dumps(payment).encode(), timeout=300) as answer:
        return answer.read().decode()
"""
ACCOUNTS = f"""
import json
from django.contrib.auth.models import User
from django.core.management import call_command
from django.test import Client
from store.models import Order

call_command("migrate", verbosity=0)
call_command("demo")
for name in {CUSTOMERS}:
    user = User.objects.create_user(name)
    Order.objects.bulk_create(Order(id=f"{{name.upper()}}{{n}}", user=user) for n in range({ORDERS}))
sessions = {{}}
for user in User.objects.all():
    client = Client()
    client.force_login(user)
    sessions[user.username] = client.cookies["sessionid"].value
print(json.dumps(sessions))
"""


def until(condition: Callable[[], Any], what: str) -> Any:
    until_s = time.monotonic() + PATIENCE_S
    while not (value := condition()):
        assert time.monotonic() < until_s, f"waited in vain until {what}"
        time.sleep(0.1)
    return value


@contextmanager
def serving(server: ThreadingHTTPServer) -> Iterator[str]:
    server.RequestHandlerClass.log_message = server.handle_error = lambda *_: None
    with server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()


def answering(answer: Callable[[bytes], str]) -> ThreadingHTTPServer:
    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["content-length"]))
            if (encoding := self.headers["content-encoding"]) == "br":
                import brotli

                body = brotli.decompress(body)
            data = answer(gzip.decompress(body) if encoding == "gzip" else body).encode()
            self.send_response(200)
            self.send_header("content-length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)

    return ThreadingHTTPServer(("127.0.0.1", 0), Handler)


class Bank:
    """An outside ledger, which pays as often as it is asked. A test can cause a fault within the next payment."""

    def __init__(self) -> None:
        self.ledger: list[dict[str, Any]] = []
        self.faults: list[tuple[bool, Callable[[dict[str, Any]], None]]] = []  # (is paid first, the fault)

    def pay(self, body: bytes) -> str:
        payment = json.loads(body)
        try:
            is_paid, fault = self.faults.pop()
        except IndexError:
            is_paid, fault = True, None
        if is_paid:
            self.ledger.append(payment)
        if fault:
            fault(payment)
        return f"R-{payment['order']}"

    def times_paid(self, order: str) -> int:
        return [payment["order"] for payment in self.ledger].count(order)


class Shop:
    """An installation of the shop, whose link `current` leads to one of its releases."""

    def __init__(self, root: Path, database: Postgres, ending: ExitStack) -> None:
        self.root, self.database, self._ending = root, database, ending
        self.home, self.current, self.log = root / "aip", root / "current", root / "gunicorn.log"
        self.bank, self.sentry = Bank(), list[bytes]()
        model = runpy.run_path(str(EXAMPLES / "tutorial" / "model.py"))
        self._model = ending.enter_context(serving(model["server"](0, model["reply"])))
        self._bank = ending.enter_context(serving(answering(self.bank.pay)))
        sentry = ending.enter_context(serving(answering(lambda body: self.sentry.append(body) or "{}")))
        self.environment = {
            **{name: value for name, value in os.environ.items() if not name.startswith(("PG", "PYTEST_"))},
            "AIP_HOME": str(self.home),
            "PGHOST": "127.0.0.1",
            "PGPORT": str(database.port),
            "PGUSER": "postgres",
            "PGDATABASE": "postgres",
            "SENTRY_DSN": f"http://public@{sentry}/1",
        }

    def install(self, release: str, *, has_own_bank: bool = False) -> None:
        """Point `current` at a release, and make that release if it is new."""
        if not (folder := self.root / release).exists():
            ignored = shutil.ignore_patterns(".aip", ".env", "db.sqlite3*", "ledger.txt", "uploads")
            shutil.copytree(EXAMPLES / "django-shop", folder, ignore=ignored)
            shutil.copy(folder / ".env.example", folder / ".env")
            (folder / ".aipignore").unlink()  # The uploads must do no harm even without it.
            plan = folder / "plan.yaml"
            text = plan.read_text().replace("127.0.0.1:8765", self._model)
            plan.write_text(text.replace("tokens: 100000}", "tokens: 2000000}"))
            if not has_own_bank:
                (folder / "store/bank.py").write_text(
                    BANK.format(release=release, url=f"http://{self._bank}")
                )
        (self.root / "next").symlink_to(folder)
        (self.root / "next").replace(self.current)

    def run(self, *words: str, code: int = 0, **variables: str) -> str:
        """Run `python WORDS` in the current release."""
        done = subprocess.run(
            [WARM_PYTHON, *words],
            cwd=self.current,
            env=self.environment | variables,
            capture_output=True,
            text=True,
            check=False,
        )
        assert done.returncode == code, done.stdout + done.stderr
        return done.stdout if code == 0 else done.stderr

    def start(self, *words: str, cwd: Path | None = None, **options: Any) -> subprocess.Popen:
        """Start `python -m WORDS` in a process group of its own, which is killed at the end."""
        log = self._ending.enter_context(self.log.open("ab"))
        options = {
            "env": self.environment,
            "stdout": log,
            "stderr": log,
            "start_new_session": True,
            **options,
        }
        process = subprocess.Popen([sys.executable, "-m", *words], cwd=cwd or self.current, **options)

        def kill() -> None:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            process.wait()

        self._ending.callback(kill)
        return process

    def fill(self) -> None:
        self._sessions = json.loads(self.run("manage.py", "shell", "-v0", "-c", ACCOUNTS))

    def serve(self, *flags: str) -> None:
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.url, fd = f"http://127.0.0.1:{listener.getsockname()[1]}", listener.fileno()
            words = [
                "-c",
                f"{self.current}/gunicorn.conf.py",
                "--chdir",
                str(self.current),
                "--bind",
                f"fd://{fd}",
            ]
            self.gunicorn = self.start(
                "gunicorn", *words, "--no-control-socket", *flags, cwd=self.root, pass_fds=[fd]
            )

    def workers(self) -> set[int]:
        return {child.pid for child in psutil.Process(self.gunicorn.pid).children()}

    def browser(self, name: str) -> httpx2.Client:
        """Return a signed-in client that opens a connection for each request, as a proxy does."""
        token = "x" * 32
        cookies = f"sessionid={self._sessions[name]}; csrftoken={token}"
        headers = {"Cookie": cookies, "X-CSRFToken": token, "Connection": "close"}
        client = httpx2.Client(base_url=self.url, headers=headers, timeout=PATIENCE_S, trust_env=False)
        return self._ending.enter_context(client)

    def column(self, query: str) -> list[Any]:
        with psycopg.connect(address(self.database.port)) as connection:
            return [value for (value,) in connection.execute(query)]
