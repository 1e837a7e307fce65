"""Runs the example applications with real servers, and gives them a model, a gateway and keys."""

from __future__ import annotations

import asyncio
import inspect
import os
import signal
import socket
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from anyio.from_thread import start_blocking_portal
from ray_kit import CommandLine, until
from tutorial_model import EXAMPLES, MODEL_URL, copy_example, stand_in  # noqa: F401
from warm_python import WARM_PYTHON

from aip.actors.launch.ray_head import free_port
from aip.client import Platform
from aip.client.async_platform import AsyncChat, AsyncUserClient
from aip.gateway.app import application
from aip.gateway.transport.listen import Endpoint
from aip.storage.settings import Home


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
    command = [WARM_PYTHON, "-m", *words]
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
