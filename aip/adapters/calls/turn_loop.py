"""Runs a framework's calls on their turn's event loop, when they come from threads or from the loops of `run_sync`."""

from __future__ import annotations

import asyncio
import concurrent.futures
import contextvars
import functools
import queue
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Coroutine
from typing import Any, TypeVar

from ...errors import UsageError
from ...runtime.current_turn import TURNS

LOOK_S = 0.25
# If a task of the turn blocks the event loop for this long, it is assumed to be waiting for the calling thread.
BLOCKED_S = 2.0

T = TypeVar("T")
Later = Callable[[], Awaitable[Any]]


class LoopBlocked(UsageError):
    """Synchronous code made a call that needs the event loop, while itself blocking that loop."""

    code = "adapter.loop_blocked"
    default_hint = (
        "await the asynchronous form, such as `ainvoke`, or call it in a plain `def`, which runs in a thread"
    )

    def __init__(self, message: str = "a synchronous call would block its cell", **details: Any) -> None:
        super().__init__(message, **details)


class CutOff(asyncio.CancelledError):
    """Raised in a thread when the coroutine that it waits for is cancelled, as when the turn pauses for an approval."""


class TurnLoop:
    """Submits work to a turn's event loop from any thread or loop."""

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._waiting: set[concurrent.futures.Future[Any]] = set()
        self._tasks: set[asyncio.Task[Any]] = set()
        self._blocker: asyncio.Task[Any] | None = None

    @property
    def is_here(self) -> bool:
        return asyncio._get_running_loop() is self._loop

    def close(self) -> None:
        """Cancel the work that threads are still waiting for. The threads themselves cannot be cancelled."""
        for waiting in list(self._waiting):
            waiting.cancel()

    def soon(self, work: Coroutine[Any, Any, Any]) -> None:
        """Start `work` on the loop, from any thread."""

        def start() -> None:
            self._tasks.add(task := asyncio.Task(work))
            task.add_done_callback(self._tasks.discard)

        self._loop.call_soon_threadsafe(start)

    async def run(self, work: Coroutine[Any, Any, T]) -> T:
        """Await `work` on the turn's loop, from any loop."""
        if self.is_here:
            return await work
        return await asyncio.wrap_future(self._submit(work))

    def back_here(self, function: Later) -> Later:
        """Return a wrapper that always runs `function` on the event loop that is running now.

        Code on the turn's event loop, which may be a different loop, can call and await the wrapper.
        """
        if self.is_here:
            return function
        here = asyncio.get_running_loop()

        async def awaited() -> Any:
            return await function()

        return lambda: asyncio.wrap_future(asyncio.run_coroutine_threadsafe(awaited(), here))

    async def parts(self, parts: AsyncGenerator[T]) -> AsyncGenerator[T]:
        """Iterate, from another event loop, over a stream that runs on the turn's loop."""

        async def following() -> list[T]:
            async for part in parts:
                return [part]
            return []

        try:
            while batch := await self.run(following()):
                yield batch[0]
        finally:
            self.soon(_closed(parts))

    def from_thread(self, work: Coroutine[Any, Any, T]) -> T:
        """Run `work` on the turn's loop and block until it ends. Raise `LoopBlocked` if that would deadlock."""
        return _result(self._submit(work))

    def around(self, function: Callable[[], Any], work: Callable[[Later], Coroutine[Any, Any, T]]) -> T:
        """Run `work(callback)` on the turn's event loop, and block the calling thread until that coroutine ends.

        `callback` is an async wrapper of `function`. When `work` awaits `callback()`, `function` runs in the blocked thread. So
        `function` runs in the same thread as it would without AIP.
        """
        calls: queue.SimpleQueue[Callable[[], None] | None] = queue.SimpleQueue()

        def perform(outcome: concurrent.futures.Future[Any]) -> None:
            if outcome.set_running_or_notify_cancel():
                try:
                    outcome.set_result(function())
                except BaseException as error:  # noqa: BLE001 - `work` gets it
                    outcome.set_exception(error)

        def later() -> Awaitable[Any]:
            outcome: concurrent.futures.Future[Any] = concurrent.futures.Future()
            calls.put(functools.partial(contextvars.copy_context().run, perform, outcome))
            return asyncio.wrap_future(outcome)

        waiting = self._submit(work(later))
        waiting.add_done_callback(lambda _: calls.put(None))
        while (call := calls.get()) is not None:
            call()
        return _result(waiting)

    def _submit(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        if self.is_blocked():
            work.close()
            raise LoopBlocked
        waiting = asyncio.run_coroutine_threadsafe(work, self._loop)
        self._waiting.add(waiting)
        waiting.add_done_callback(self._waiting.discard)
        return waiting

    def is_blocked(self) -> bool:
        """Return whether the calling thread could deadlock if it waited for the turn's event loop.

        This can happen in two cases. The calling thread may itself be running the loop. Or an asyncio task of this turn may be
        blocking the loop, perhaps while waiting for the calling thread.
        """
        if self.is_here:
            return True
        task = asyncio.current_task(self._loop)
        if task is None or not _is_of_this_turn(task):
            return False
        ticked: concurrent.futures.Future[None] = concurrent.futures.Future()
        self._loop.call_soon_threadsafe(ticked.set_result, None)
        until_s = time.monotonic() + (LOOK_S if task is self._blocker else BLOCKED_S)
        while concurrent.futures.wait([ticked], LOOK_S).not_done and asyncio.current_task(self._loop) is task:
            if time.monotonic() >= until_s:
                self._blocker = task
                return True
        return False


def _result(waiting: concurrent.futures.Future[T]) -> T:
    try:
        return waiting.result()
    except concurrent.futures.CancelledError:
        # A user's `except Exception` would catch this error. So raise `CutOff`, which is an `asyncio.CancelledError`.
        raise CutOff from None


def _is_of_this_turn(task: asyncio.Task[Any]) -> bool:
    from ...runtime.durable.branches import owner_of

    for variable in TURNS:
        if (turn := variable.get()) is not None:
            return task is turn.keys.task or (turn.keys.branches or ...) is owner_of(task)
    return False


async def _closed(parts: AsyncGenerator[Any]) -> None:
    if not parts.ag_running:  # type: ignore[attr-defined]  # A running stream ends when its reader is cancelled.
        await parts.aclose()
