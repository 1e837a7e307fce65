"""Runs an agent framework's tools, nodes and callbacks one at a time if they share a context object.

The record of each call stores the changes to that object. Concurrent calls would mix their changes.
"""

from __future__ import annotations

import asyncio
from collections import defaultdict

from .sequencer import Slot


class CallGroups:
    """Makes an attempt's calls with the same group number (`Origin.group`) run one at a time, with one lock per group."""

    def __init__(self) -> None:
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._held: dict[Slot, asyncio.Lock] = {}

    async def enter(self, slot: Slot) -> None:
        lock = self._locks[slot.asked.origin.group]
        await lock.acquire()
        self._held[slot] = lock

    def leave(self, slot: Slot) -> None:
        """Release the group's lock, because this call has ended or must wait before it can start."""
        if (lock := self._held.pop(slot, None)) is not None:
            lock.release()
