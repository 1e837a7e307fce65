"""Tools of pydantic-ai that run together, change one total, and sleep."""

import asyncio

import pydantic_ai

import aip

attempts = []


async def run(*tools):
    await pydantic_ai.Agent("openai:gpt-4o", tools=tools).run(" ".join(one.__name__ for one in tools))


class Till(aip.Agent):
    @aip.capability(durable=True)
    async def add(self, ctx: aip.Context, overtakes: bool) -> int:
        """One tool adds 1 after the inner agent of another has added 10. If it `overtakes`, it is the first in the replay."""
        is_early = overtakes and overtakes in attempts
        attempts.append(overtakes)
        till, added, changed = {"total": 0}, asyncio.Event(), asyncio.Event()

        async def add_ten() -> None:
            till["total"] += 10

        async def changes() -> None:
            await ctx.step("first", added.wait)
            if not is_early:
                await added.wait()
            till["total"] += 1
            changed.set()
            await ctx.sleep("1h")

        async def delegates() -> None:
            if is_early:
                await changed.wait()
            await run(add_ten)
            added.set()
            await ctx.sleep("1h")
            till["total"] += 100

        await run(changes, delegates)
        return till["total"]
