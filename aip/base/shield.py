"""Protects work from the cancellation of a task that waits for it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable


def shield[T](work: Awaitable[T]) -> asyncio.Future[T]:
    """Return a future with the outcome of `work`, which goes on if that future is cancelled.

    `asyncio.shield` logs each error that the work raises after such a cancellation, even one that another task handles. Here
    only an error that no task retrieves is logged. This is no coroutine, since `durable/introspection.py` reads a task's frames.
    """
    inner = asyncio.ensure_future(work)
    if inner.done():
        return inner
    outer: asyncio.Future[T] = inner.get_loop().create_future()

    def pass_on(_: object) -> None:
        if outer.cancelled():
            return
        if inner.cancelled():
            outer.cancel()
        elif (error := inner.exception()) is not None:
            outer.set_exception(error)
        else:
            outer.set_result(inner.result())

    def forget(_: object) -> None:
        inner.remove_done_callback(pass_on)

    inner.add_done_callback(pass_on)
    outer.add_done_callback(forget)
    return outer
