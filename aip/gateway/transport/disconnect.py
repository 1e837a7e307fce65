"""Cancels the work for a request when its client disconnects (ASGI's `http.disconnect`)."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable
from typing import TypeVar

from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

T = TypeVar("T")

WATCH_AFTER_S = 0.05  # Most agent calls finish sooner, and so avoid the cost of a watcher task.


async def while_connected(request: Request, work: Awaitable[T]) -> T:
    """Await `work`. If the client disconnects first, cancel the work and raise `ClientDisconnect`.

    The request's body must have been read.
    """
    loop, task = asyncio.get_running_loop(), asyncio.current_task()
    assert task is not None
    watcher: asyncio.Task[None] | None = None
    is_gone = False

    async def watch() -> None:
        nonlocal is_gone
        while (await request.receive())["type"] != "http.disconnect":
            pass
        is_gone = True
        task.cancel()

    def begin() -> None:
        nonlocal watcher
        watcher = loop.create_task(watch())

    timer = loop.call_later(WATCH_AFTER_S, begin)
    try:
        return await work
    except asyncio.CancelledError:
        if is_gone and not task.uncancel():
            raise ClientDisconnect from None
        raise  # The request was cancelled from elsewhere.
    finally:
        timer.cancel()
        if watcher is not None:
            watcher.cancel()


async def disconnected(request: Request, error: Exception) -> Response:
    """Return nginx's status 499 for a request whose client has disconnected. The client never receives it."""
    return Response(status_code=499)
