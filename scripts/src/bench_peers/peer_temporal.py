# mypy: ignore-errors
# Runs in an environment of its own, where what it imports is; ours does not have it.
"""Temporal: its development server on SQLite, one worker, a workflow of a thousand activities that do nothing."""

from __future__ import annotations

import asyncio
import shutil
import socket
import sys
import tempfile
import uuid
from asyncio.subprocess import DEVNULL
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import timedelta
from functools import partial
from pathlib import Path

from measurement import SMALL_STEPS, STEPS, rate_async, say, timed_async, wants_small_runs
from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.service import RPCError
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

PACKAGE = "temporalio"
NOTE = "development server on SQLite"
QUEUE = "steps"
TIMEOUT = timedelta(seconds=120)
SERVER_STARTS_WITHIN_S = 60
CHAIN_OF_ACTIVITIES = 200  # Measured on fewer and scaled: a thousand take over a minute.


@activity.defn
async def step(n: int) -> int:
    return n


@workflow.defn
class Chain:
    @workflow.run
    async def run(self, steps: int) -> int:
        for n in range(steps):
            await workflow.execute_activity(step, n, start_to_close_timeout=TIMEOUT)
        return steps


@workflow.defn
class LocalChain:
    @workflow.run
    async def run(self, steps: int) -> int:
        for n in range(steps):
            await workflow.execute_local_activity(step, n, start_to_close_timeout=TIMEOUT)
        return steps


@workflow.defn
class Fan:
    @workflow.run
    async def run(self, steps: int) -> int:
        await workflow.execute_activity(step, 0, start_to_close_timeout=TIMEOUT)
        middle = [
            workflow.execute_activity(step, n, start_to_close_timeout=TIMEOUT) for n in range(steps - 2)
        ]
        await asyncio.gather(*middle)
        return await workflow.execute_activity(step, steps, start_to_close_timeout=TIMEOUT)


@workflow.defn
class LocalFan:
    @workflow.run
    async def run(self, steps: int) -> int:
        await workflow.execute_local_activity(step, 0, start_to_close_timeout=TIMEOUT)
        middle = [
            workflow.execute_local_activity(step, n, start_to_close_timeout=TIMEOUT) for n in range(steps - 2)
        ]
        await asyncio.gather(*middle)
        return await workflow.execute_local_activity(step, steps, start_to_close_timeout=TIMEOUT)


@asynccontextmanager
async def server(folder: str) -> AsyncIterator[Client]:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        port = free.getsockname()[1]
    binary = shutil.which("temporal") or str(Path(sys.executable).with_name("temporal"))
    program = [binary, "server", "start-dev", "--ip", "127.0.0.1"]
    options = ["--port", str(port), "--headless", "--log-level", "error", "--db-filename", f"{folder}/t.db"]
    process = await asyncio.create_subprocess_exec(*program, *options, stdout=DEVNULL, stderr=DEVNULL)
    try:
        yield await connect(f"127.0.0.1:{port}")
    finally:
        process.terminate()
        await process.wait()


async def connect(address: str) -> Client:
    for _ in range(SERVER_STARTS_WITHIN_S * 2):
        try:
            return await Client.connect(address)
        except RuntimeError, RPCError:
            await asyncio.sleep(0.5)
    raise RuntimeError("the server does not answer")


async def small_run(client: Client, kind: type) -> None:
    await client.execute_workflow(kind.run, SMALL_STEPS, id=uuid.uuid4().hex, task_queue=QUEUE)


async def main() -> None:
    measures = (
        ("local activities chain", LocalChain, STEPS),
        ("local activities fan", LocalFan, STEPS),
        ("activities fan", Fan, STEPS),
        ("activities chain", Chain, CHAIN_OF_ACTIVITIES),
    )
    with tempfile.TemporaryDirectory(prefix="aip-bench-") as folder:
        async with (
            server(folder) as client,
            Worker(
                client,
                task_queue=QUEUE,
                workflows=[kind for _, kind, _ in measures],
                activities=[step],
                workflow_runner=UnsandboxedWorkflowRunner(),
                max_concurrent_activities=200,
            ),
        ):
            await client.execute_workflow(Chain.run, 2, id="warm", task_queue=QUEUE)
            if wants_small_runs():
                for name, kind in (("local activities", LocalChain), ("activities", Chain)):
                    say(name, [await rate_async(partial(small_run, client, kind))], "runs/s", PACKAGE, NOTE)
                return
            for name, kind, steps in measures:
                run = partial(client.execute_workflow, kind.run, steps, id=kind.__name__, task_queue=QUEUE)
                values = [await timed_async(run) * STEPS / steps]
                note = NOTE + (f"; {steps} steps, scaled" if steps != STEPS else "")
                say(name, values, "s", PACKAGE, note)


asyncio.run(main())
