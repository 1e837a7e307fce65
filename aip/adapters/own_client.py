"""Records the answers of a model that is not the plan's, so that a replay asks for the tools that have run."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Any

from .turn_limits import TurnLimits, timeless_digest

WHAT = "a model of the code's own client"


async def own_answer(turn: TurnLimits, asked: Any, ask: Callable[[], Awaitable[Any]]) -> Any:
    """`asked` has the messages, without the instructions."""
    return await turn.once(f"model.{timeless_digest(asked)}", WHAT, ask)


async def own_stream(
    turn: TurnLimits, asked: Any, ask: Callable[[], AsyncGenerator[Any, None]]
) -> AsyncGenerator[Any, None]:
    """The same for a stream. Its last event, on which the framework acts, comes once all are on record."""
    arrived: asyncio.Queue[list[Any]] = asyncio.Queue()

    async def read() -> list[Any]:
        events: list[Any] = []
        async with aclosing(ask()) as live:
            async for event in live:
                if events:
                    arrived.put_nowait(events[-1:])
                events.append(event)
        return events

    reading = asyncio.ensure_future(own_answer(turn, asked, read))
    reading.add_done_callback(lambda _: arrived.put_nowait([]))
    given = 0
    try:
        while found := await arrived.get():
            given += 1
            yield found[0]
        for event in reading.result()[given:]:
            yield event
    finally:
        reading.cancel()
