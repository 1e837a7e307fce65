"""Records the answers of a model that the author's code calls with its own client.

A replay gets the recorded answers, and so makes the same tool calls as the first attempt.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from typing import Any

from .turn_limits import TurnLimits, timeless_digest

WHAT = "a model of the code's own client"


async def own_answer(turn: TurnLimits, asked: Any, ask: Callable[[], Awaitable[Any]]) -> Any:
    """Call the model once and record its answer. `asked` holds the request's messages, without the instructions."""
    return await turn.once(f"model.{timeless_digest(asked)}", WHAT, ask)


async def own_stream(
    turn: TurnLimits, asked: Any, ask: Callable[[], AsyncGenerator[Any]]
) -> AsyncGenerator[Any]:
    """Yield the events of the model stream `ask()`, and record them. `asked` holds the request's messages.

    The last event makes the framework take its next step. So that event is held back until the whole answer is recorded.
    """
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
    yielded = 0
    try:
        while batch := await arrived.get():
            yielded += 1
            yield batch[0]
        for event in reading.result()[yielded:]:
            yield event
    finally:
        reading.cancel()
