# mypy: ignore-errors
# Runs in an environment of its own, where what it imports is; ours does not have it.
"""pydantic-ai in a loop of ten steps against `loop_endpoint.py`: alone, and with each step recorded by DBOS on SQLite."""

from __future__ import annotations

import asyncio
import os
import statistics
import subprocess
import sys
import tempfile

import loop_endpoint
from dbos import DBOS
from measurement import ROUNDS, say, timed_async
from pydantic_ai import Agent
from pydantic_ai.durable_exec.dbos import DBOSDurability
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider

PACKAGE = "pydantic-ai-slim"
WARM_UP, LOOPS = 3, 10


async def look(n: int) -> int:
    """Look a number up."""
    return n


async def step_ms(ask) -> list[float]:
    async def loop() -> None:
        assert await ask() == f"done after {loop_endpoint.STEPS} steps"

    for _ in range(WARM_UP):
        await loop()
    rounds = [[await timed_async(loop) for _ in range(LOOPS)] for _ in range(ROUNDS)]
    return [1e3 * statistics.median(times_s) / loop_endpoint.STEPS for times_s in rounds]


async def measure(url: str, folder: str) -> None:
    model = OpenAIChatModel("quick", provider=OpenAIProvider(base_url=url, api_key="none"))
    alone = Agent(model, name="alone", tools=[look])

    async def ask_alone() -> str:
        return (await alone.run("Go.")).output

    say("alone", await step_ms(ask_alone), "ms", PACKAGE, "in the client's process; no records, no checks")

    database = f"sqlite:///{folder}/system.sqlite"
    DBOS(
        config={
            "name": "bench",
            "system_database_url": database,
            "log_level": "ERROR",
            "run_admin_server": False,
        }
    )
    durable = Agent(model, name="durable", tools=[DBOS.step()(look)], capabilities=[DBOSDurability()])

    @DBOS.workflow()
    async def ask_durable() -> str:
        return (await durable.run("Go.")).output

    DBOS.launch()
    say("with DBOS", await step_ms(ask_durable), "ms", PACKAGE, "in the client's process; SQLite, no checks")


def main() -> None:
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "text": True}
    with (
        subprocess.Popen([sys.executable, loop_endpoint.__file__], **pipes) as endpoint,
        tempfile.TemporaryDirectory(prefix="aip-bench-") as folder,
    ):
        asyncio.run(measure(endpoint.stdout.readline().strip(), folder))
    os._exit(0)  # The threads of DBOS would wait for a minute.


main()
