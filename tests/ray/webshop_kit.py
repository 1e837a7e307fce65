"""`examples/webshop` as it is deployed: two workers of uvicorn, behind them a PgBouncer with 20 connections, and a model."""

from __future__ import annotations

import json
import os
import runpy
import subprocess
import tempfile
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import httpx2
import psycopg
import pytest
from application_kit import program
from postgres_server import address, postgres
from ray_kit import until
from soak.machines.postgres import NO_POOLER, find_pgbouncer, pooling
from tutorial_model import EXAMPLES, copy_example
from warm_python import WARM_PYTHON

from aip.actors.launch.ray_head import free_port
from aip.storage.settings import Home

POOL_SIZE = 20
CHAT = "/aip/v1/chat"
reply = runpy.run_path(str(EXAMPLES / "tutorial" / "model.py"))["reply"]


class Model(ThreadingHTTPServer):
    """Answers as the tutorial's stand-in does, but word by word. After the first word it waits for `may_finish`."""

    request_queue_size = 256

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Words)
        self.may_finish = threading.Event()
        self.may_finish.set()

    @contextmanager
    def pausing(self) -> Iterator[None]:
        self.may_finish.clear()
        try:
            yield
        finally:
            self.may_finish.set()


class Words(BaseHTTPRequestHandler):
    def do_POST(self) -> None:
        message = reply(json.loads(self.rfile.read(int(self.headers["content-length"]))))
        self.send_response(200)
        self.send_header("content-type", "text/event-stream")
        self.end_headers()
        if "content" in message:
            first, *others = message["content"].split(" ")
            self.write({"content": first})
            self.server.may_finish.wait()
            for word in others:
                self.write({"content": f" {word}"})
            self.write({}, "stop")
        else:
            self.write(message, "tool_calls")
        self.wfile.write(b"data: [DONE]\n\n")

    def write(self, delta: dict, reason: str | None = None) -> None:
        chunk = {"model": "stand-in", "choices": [{"index": 0, "delta": delta, "finish_reason": reason}]}
        if reason:  # Without a count, each answer costs its whole reservation.
            chunk["usage"] = {"prompt_tokens": 100, "completion_tokens": 10}
        self.wfile.write(f"data: {json.dumps(chunk)}\n\n".encode())

    def log_message(self, *_: object) -> None:
        pass


class Shop:
    """The shop with its samples, on a new database. `start` serves it."""

    def __init__(self, stack: ExitStack, parent: Path) -> None:
        pgbouncer, server = find_pgbouncer() or pytest.skip(NO_POOLER), stack.enter_context(postgres())
        with psycopg.connect(address(server.port), autocommit=True) as administrator:
            administrator.execute("CREATE ROLE tenant LOGIN")
            for name in "shop", "shop_test":
                administrator.execute(f"CREATE DATABASE {name} OWNER tenant")
        self._database = f"postgresql://tenant@127.0.0.1:{server.port}/shop"
        pooler = stack.enter_context(pooling(pgbouncer, server, POOL_SIZE))
        self.model = stack.enter_context(Model())
        threading.Thread(target=self.model.serve_forever, daemon=True).start()
        stack.callback(self.model.shutdown)
        self.folder = copy_example("webshop", parent, f"http://127.0.0.1:{self.model.server_port}/v1")
        self.settings = {
            "DATABASE_URL": f"postgresql+psycopg://tenant@127.0.0.1:{pooler}/shop",
            "TEST_DATABASE_URL": f"postgresql+psycopg://tenant@127.0.0.1:{server.port}/shop_test",
            **{name: os.urandom(32).hex() for name in ("SECRET_KEY", "AGENTS_KEY", "METRICS_TOKEN")},
        }
        with (self.folder / ".env").open("a") as settings:
            settings.writelines(f"{name}={value}\n" for name, value in self.settings.items())
        self.run("alembic", "upgrade", "head")
        self.run("shop.samples")
        self.home = Home(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="aip-test-"))))
        self._port = free_port()
        self.url = f"http://127.0.0.1:{self._port}"
        self.http = stack.enter_context(
            httpx2.Client(base_url=self.url, timeout=120, headers={"Connection": "close"})
        )
        self._server = stack.enter_context(ExitStack())

    def run(self, *words: str) -> None:
        done = subprocess.run(
            [WARM_PYTHON, "-m", *words], cwd=self.folder, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr

    def start(self) -> None:
        """Run the Procfile's command, without the name of its environment and on this machine only."""
        command = "uvicorn" + (self.folder / "Procfile").read_text().partition("uvicorn")[2]
        words = command.replace("0.0.0.0", "127.0.0.1").replace("$PORT", str(self._port)).split()
        self._server.enter_context(
            program(self.folder, self.home, *words, "--no-access-log", port=self._port)
        )

    def wait_for_agents(self) -> None:
        headers = self.login("manager")
        until(lambda: self.http.get(f"{CHAT}/conversations", headers=headers).is_success)

    def kill(self) -> None:
        self._server.close()

    def login(self, username: str) -> dict[str, str]:
        answer = self.http.post("/login", data={"username": username, "password": "demo"})
        return {"Authorization": f"Bearer {answer.json()['access_token']}"}

    def sql(self, statement: str) -> list[tuple]:
        """Run a statement at the server itself, which answers even if the pooler is full."""
        with psycopg.connect(self._database, autocommit=True) as connection:
            return connection.execute(statement).fetchall()
