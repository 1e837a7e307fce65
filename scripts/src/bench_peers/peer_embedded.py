# mypy: ignore-errors
# Runs in an environment of its own, where what it imports is; ours does not have it.
"""The application of `in_process.py` on pydantic-ai, with each step recorded by DBOS on SQLite."""

import asyncio
import os
import sys

from dbos import DBOS
from pydantic_ai import Agent
from pydantic_ai.durable_exec.dbos import DBOSDurability
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider


async def look(n: int) -> int:
    """Look a number up."""
    return n


async def main(url: str, folder: str) -> None:
    database = f"sqlite:///{folder}/system.sqlite"
    DBOS(
        config={
            "name": "bench",
            "system_database_url": database,
            "log_level": "ERROR",
            "run_admin_server": False,
        }
    )
    model = OpenAIChatModel("quick", provider=OpenAIProvider(base_url=url, api_key="none"))
    looker = Agent(model, name="looker", tools=[DBOS.step()(look)], capabilities=[DBOSDurability()])

    @DBOS.workflow()
    async def ask(prompt: str) -> str:
        return (await looker.run(prompt)).output

    DBOS.launch()
    print("ready", flush=True)
    while prompt := await asyncio.to_thread(sys.stdin.readline):
        print(await ask(prompt), flush=True)
    os._exit(0)  # The threads of DBOS would wait for a minute.


asyncio.run(main(*sys.argv[1:]))
