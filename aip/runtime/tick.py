"""Pauses of periodic tasks that end together. At rest, waking a process costs more than the work that its tasks then do."""

from __future__ import annotations

import asyncio


async def next_tick(period_s: float) -> None:
    """Sleep until the loop's clock is at the next multiple of the period, which is at most one period away."""
    period_ms = max(1, round(period_s * 1_000))  # Whole milliseconds, as the timers of uvloop have them.
    now_ms = round(asyncio.get_running_loop().time() * 1_000)
    await asyncio.sleep((period_ms - now_ms % period_ms) / 1_000)
