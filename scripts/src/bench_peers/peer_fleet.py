# mypy: ignore-errors
# Runs in an environment of its own, where what it imports is; ours does not have it.
"""`peer_fleet.py PACKAGE URL`: 100 agents of `fleet_endpoint.py` at once, in pydantic-ai or in bare aiohttp."""

from __future__ import annotations

import asyncio
import json
import sys
import time

from fleet_endpoint import INSTRUCTIONS, QUESTION, RECORD, STEPS
from measurement import say

AGENTS, ROUNDS = 100, 3


async def look(n: int) -> str:
    """Look a record up."""
    return f"{n} {RECORD}"


async def measure(package: str, ask) -> None:
    await ask(QUESTION)
    rounds = []
    for _ in range(ROUNDS):
        began = time.process_time()
        await asyncio.gather(*(ask(f"Case {n}: {QUESTION}") for n in range(AGENTS)))
        rounds.append(1e3 * (time.process_time() - began) / (AGENTS * STEPS))
    say("alone", rounds, "ms", package, "one process; no records, no checks")


async def bare(url: str) -> None:
    import aiohttp

    async def ask(prompt: str) -> None:
        messages = [{"role": "system", "content": INSTRUCTIONS}, {"role": "user", "content": prompt}]
        while messages[-1]["role"] != "assistant":
            async with http.post(
                f"{url}/chat/completions", json={"model": "m", "messages": messages}
            ) as reply:
                messages.append((await reply.json())["choices"][0]["message"])
            for call in messages[-1].get("tool_calls", ()):
                found = await look(**json.loads(call["function"]["arguments"]))
                messages.append({"role": "tool", "tool_call_id": call["id"], "content": found})

    async with aiohttp.ClientSession() as http:
        await measure("aiohttp", ask)


async def framework(url: str) -> None:
    from pydantic_ai import Agent
    from pydantic_ai.models.openai import OpenAIChatModel
    from pydantic_ai.providers.openai import OpenAIProvider

    model = OpenAIChatModel("m", provider=OpenAIProvider(base_url=url, api_key="none"))
    await measure("pydantic-ai-slim", Agent(model, instructions=INSTRUCTIONS, tools=[look]).run)


asyncio.run({"aiohttp": bare, "pydantic-ai": framework}[sys.argv[1]](sys.argv[2]))
