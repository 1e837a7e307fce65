"""Lets a deadline pass without waiting for it, in tests whose work is real: a process, a socket or a disk.

A short deadline races with that work, and a busy machine loses the race. So a test sets `DEADLINE_S`, waits for the event
that must come before the deadline, and then moves the clock:

    with pytest.raises(DeadlineExceeded):
        await expired(client.get(url, timeout_s=DEADLINE_S), once=lambda: server.requests)
"""

from __future__ import annotations

import asyncio

import pytest

DEADLINE_S = 25.0  # The product's default deadlines are longer, so the clock passes only this one.


def skip(by_s, platform=None):
    """Move the clock of the running event loop for good, and that of a test platform's cells."""
    loop = asyncio.get_running_loop()
    time_before = loop.time
    loop.time = lambda: time_before() + by_s
    if platform is not None:
        platform.clock._skip(by_s)


async def expired(work, *, once, platform=None):
    """Await the work, and let `DEADLINE_S` pass as soon as `once()` is true."""
    task = asyncio.ensure_future(work)
    while not once():
        if task.done():
            pytest.fail(f"the work has ended before the awaited event: {task}")
        await asyncio.sleep(0.005)
    skip(DEADLINE_S, platform)
    return await task
