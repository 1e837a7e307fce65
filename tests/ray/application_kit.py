"""Runs the example applications with real servers, and gives them a model, a gateway and keys."""

from __future__ import annotations

import asyncio
import inspect
import os
import runpy
import shutil
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from anyio.from_thread import start_blocking_portal
from ray_kit import CommandLine, until

from aip.actors.launch.ray_head import free_port
from aip.client import Platform
from aip.client.async_platform import AsyncChat, AsyncUserClient
from aip.gateway.app import application
from aip.gateway.transport.listen import Endpoint
from aip.storage.settings import Home

EXAMPLES = Path(__file__).parents[2] / "examples"
MODEL_URL = "http://127.0.0.1:8765/v1"


@contextmanager
def stand_in() -> Iterator[str]:
    """Serve the tutorial's model, and yield its address."""
    model = runpy.run_path(str(EXAMPLES / "tutorial" / "model.py"))
    with model["server"](0, model["reply"]) as server:
        server.RequestHandlerClass.log_message = server.handle_error = lambda *_: None
        threading.Thread(target=server.serve_forever, daemon=True).start()
        try:
            yield f"http://127.0.0.1:{server.server_port}/v1"
        finally:
            server.shutdown()


def copy_example(name: str, parent: Path, model_url: str) -> Path:
    folder = shutil.copytree(
        EXAMPLES / name, parent / name, ignore=shutil.ignore_patterns("*.db", "*.sqlite3")
    )
    shutil.copy(folder / ".env.example", folder / ".env")
    plan = folder / "plan.yaml"
    plan.write_text(plan.read_text().replace(MODEL_URL, model_url))
    return folder


@contextmanager
def service(platform: Platform, plan: Path) -> Iterator[str]:
    run = platform.submit(plan, {})
    try:
        *_, view = platform.watch(run)
        assert view["state"] == "serving", view
        yield run
    finally:
        platform.cancel(run)
        until(lambda: platform.run(run)["state"] == "cancelled")


@contextmanager
def gateway(home: Home) -> Iterator[str]:
    app = application(home, [Endpoint("127.0.0.1", port := free_port())])
    with (
        start_blocking_portal() as portal,
        portal.wrap_async_context_manager(app.router.lifespan_context(app)),
    ):
        yield f"http://127.0.0.1:{port}"


def key_of_the_shop(home: Home, *flags: str) -> str:
    return CommandLine(home).json("project", "key", "default", "--for", "user:shop", *flags)["key"]


@contextmanager
def program(
    folder: Path, home: Home, *words: str, port: int = 0, **variables: str
) -> Iterator[subprocess.Popen]:
    """Run `python -m WORDS` with its workers, and wait until it listens on `port`."""

    def listens() -> bool:
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    environment = {**os.environ, "AIP_HOME": str(home.root), **variables}
    command = [sys.executable, "-m", *words]
    with subprocess.Popen(command, cwd=folder, env=environment, start_new_session=True) as process:
        try:
            if port:
                until(lambda: listens() or process.poll() is not None)
            yield process
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)
            if port:
                until(lambda: not listens())


class Blocking:
    """Uses an asynchronous client as a synchronous one. Each request has a new event loop, as in a Celery task."""

    def __init__(self, client: Any) -> None:
        self._client = client

    def __getattr__(self, name: str) -> Any:
        member = getattr(self._client, name)
        return (
            (lambda *args, **named: _settled(member(*args, **named)))
            if callable(member)
            else _settled(member)
        )


def _settled(result: Any) -> Any:
    async def collect() -> list[Any]:
        return [item async for item in result]

    if inspect.isasyncgen(result):
        return asyncio.run(collect())
    if inspect.iscoroutine(result):
        return asyncio.run(result)
    return Blocking(result) if isinstance(result, AsyncChat | AsyncUserClient) else result


def said(user: Any, text: str, **options: Any) -> dict[str, Any]:
    """Send a turn, and return its last event with its conversation."""
    turn = user.chat.send(text, **options)
    *_, end = user.chat.events(turn["conversation"], turn["turn"])
    return {**end, "conversation": turn["conversation"]}
