"""`ctx.first`, the race of durable work. The recorder orders the outcomes (`runtime/durable/sequencer.py`, semantics W33)."""

from __future__ import annotations

import asyncio
import inspect
from collections.abc import Awaitable, Mapping
from typing import Any

from ..errors import UsageError


async def first(waits: Mapping[str, Awaitable[Any]]) -> tuple[str, Any]:
    """Return the name and the result of the wait that ends first, once the others have been cancelled."""
    wrong = [name for name, wait in waits.items() if not inspect.isawaitable(wait)]
    if wrong or not waits:
        for wait in waits.values():
            if inspect.iscoroutine(wait):
                wait.close()
        raise UsageError(
            f"first: `{wrong[0]}` is not awaitable" if wrong else "first: there is nothing to wait for",
            hint='name each wait, and do not await it: `await ctx.first(paid=ctx.wait_for_event("paid"), late=ctx.sleep("2d"))`',
        )
    tasks = {name: asyncio.ensure_future(wait) for name, wait in waits.items()}
    try:
        await asyncio.wait(tasks.values(), return_when=asyncio.FIRST_COMPLETED)
    finally:
        winner = next((name for name, task in tasks.items() if task.done()), "")
        if losers := [task for task in tasks.values() if task.cancel()]:
            await asyncio.wait(losers)
    # A loser whose clean-up has failed fails the race, since nothing else would report its error.
    errors = [task.exception() for task in (tasks[winner], *tasks.values()) if not task.cancelled()]
    if (error := next(filter(None, errors), None)) is not None:
        raise error
    return winner, tasks[winner].result()
