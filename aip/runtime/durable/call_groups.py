"""Lets the tools, nodes and callbacks that share a recorded context run in turn, so that each record has one call's changes."""

from __future__ import annotations

import asyncio
from collections import defaultdict

from .sequencer import Slot


class CallGroups:
    """The groups of one attempt, by `Origin.group`."""

    def __init__(self) -> None:
        self._locks: defaultdict[int, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._held: dict[Slot, asyncio.Lock] = {}

    async def enter(self, slot: Slot) -> None:
        lock = self._locks[slot.asked.origin.group]
        await lock.acquire()
        self._held[slot] = lock

    def leave(self, slot: Slot) -> None:
        """Let the next call begin, since this one has ended, or waits without having begun."""
        if (lock := self._held.pop(slot, None)) is not None:
            lock.release()
