"""Aligns periodic tasks so that they wake together, because waking a process costs more than the work they do.

A task that has something to do only at times waits on a `Ticker`, so that it does not wake an idle process.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress


def until_tick_s(period_s: float, count: int = 1) -> float:
    """Return the time until the loop's clock is at the `count`-th next multiple of the period."""
    period_ms = max(1, round(period_s * 1_000))  # The timers of uvloop count whole milliseconds.
    now_ms = round(asyncio.get_running_loop().time() * 1_000)
    return (count * period_ms - now_ms % period_ms) / 1_000


async def next_tick(period_s: float) -> None:
    """Sleep until the loop's clock is at the next multiple of the period, which is at most one period away."""
    await asyncio.sleep(until_tick_s(period_s))


class Ticker:
    """Paces periodic tasks that tick only while there is work. Code that adds work calls `wake` afterwards, from any thread."""

    def __init__(self) -> None:
        self._sleepers: set[asyncio.Future[bool]] = set()
        self.on_wake: Callable[[], None] = lambda: None  # `wake` calls this at once if a task was asleep.

    def wake(self) -> None:
        if self._sleepers:
            self.on_wake()
            for sleeper in tuple(self._sleepers):
                self._sleepers.discard(sleeper)
                with suppress(RuntimeError):  # The sleeper's loop has closed.
                    sleeper.get_loop().call_soon_threadsafe(_rouse, sleeper, True)

    async def next(self, has_work: Callable[[], object], period_s: float, idle_period_s: float = 0.0) -> None:
        """Wait for work, and then for the next tick of `period_s`. Return at a tick of `idle_period_s` too, unless that is 0."""
        loop, timer = asyncio.get_running_loop(), None
        # Register before looking for work. In the other order, another thread could add work in between and wake no sleeper.
        self._sleepers.add(sleeper := loop.create_future())
        try:
            if not has_work():
                if idle_period_s:
                    timer = loop.call_later(until_tick_s(idle_period_s), _rouse, sleeper, False)
                if not await sleeper:
                    return
        finally:
            self._sleepers.discard(sleeper)
            if timer is not None:
                timer.cancel()
        await next_tick(period_s)


def _rouse(sleeper: asyncio.Future[bool], has_work: bool) -> None:
    if not sleeper.done():
        sleeper.set_result(has_work)
