"""Aligns periodic tasks so that they wake together, because waking a process costs more than the work they do."""

from __future__ import annotations

import asyncio


def until_tick_s(period_s: float, count: int = 1) -> float:
    """Return the time until the loop's clock is at the `count`-th next multiple of the period."""
    period_ms = max(1, round(period_s * 1_000))  # The timers of uvloop count whole milliseconds.
    now_ms = round(asyncio.get_running_loop().time() * 1_000)
    return (count * period_ms - now_ms % period_ms) / 1_000


async def next_tick(period_s: float) -> None:
    """Sleep until the loop's clock is at the next multiple of the period, which is at most one period away."""
    await asyncio.sleep(until_tick_s(period_s))
