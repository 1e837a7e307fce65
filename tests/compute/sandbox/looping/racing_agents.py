"""Durable work for a sandbox that races waits for events."""

import asyncio

import aip

NAMES = ("bid", "offer")


class Market(aip.Agent):
    @aip.capability(durable=True)
    async def trade(self, rounds: int, then: str, ctx: aip.Context) -> list[str]:
        events = []
        for _ in range(rounds):
            waits = [asyncio.create_task(ctx.wait_for_event(name)) for name in NAMES]
            done, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            for task in pending:
                task.cancel()
            events += [wait.result() for wait in done]
        if then == "sleep":
            await ctx.sleep("1d")
        elif then == "fail":
            raise ValueError(events)
        return events

    @aip.capability(durable=True)
    async def drain(self, ctx: aip.Context) -> list[str]:
        events = []
        for name in NAMES:
            try:
                while True:
                    events.append(await ctx.wait_for_event(name, timeout=0))
            except aip.errors.EventTimeout:
                continue
        return events

    @aip.capability(durable=True)
    async def close(self, ctx: aip.Context) -> list[object]:
        is_new = await ctx.patched("deadline")
        return [is_new, *await ctx.first(late=ctx.sleep("2d"), closed=ctx.wait_for_event("close"))]
