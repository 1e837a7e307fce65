"""The application of `in_process.py` on `aip.embed`. It has a folder of its own, since the platform stores a copy of that."""

import asyncio
import sys

import aip


class Looker(aip.LLMAgent):
    model = "quick"
    steps_max = 10

    @aip.capability
    async def look(self, n: int) -> int:
        """Look a number up."""
        return n


async def main(url: str, folder: str) -> None:
    plan = {
        "metadata": {"name": "loop"},
        "limits": {"budget": {"tokens": 100_000_000}},
        "models": {"quick": {"base_url": url, "model": "quick", "max_output_tokens": 100}},
        "agents": {"looker": Looker},
    }
    async with aip.embed(plan, home=folder) as platform:
        print("ready", flush=True)
        while prompt := await asyncio.to_thread(sys.stdin.readline):
            print(await platform.call("loop.looker/any", "ask", {"prompt": prompt}), flush=True)


asyncio.run(main(*sys.argv[1:]))
