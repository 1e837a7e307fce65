"""The agent of the soak test."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

import aip
from aip.errors import EffectInDoubt

# Makes the shard's journal take a snapshot every few minutes, so that its size has a level within an hour.
STATE_BYTES = 64 * 2**10
REMEMBERED_MAX = 20


def append(ledger: str, key: str) -> None:
    with Path(ledger).open("a", encoding="utf-8") as file:
        file.write(f"{key}\n")


class Clerk(aip.Agent):
    """Counts, writes lines into a ledger outside the platform, and remembers."""

    async def on_start(self, ctx: aip.Context) -> None:
        state = ctx.restored or {"count": 0, "last": ""}
        self._count: int = state["count"]
        self._last: str = state["last"]

    @aip.capability
    async def count(self, key: str, ctx: aip.Context) -> int:
        """Count a key, unless it repeats the last one."""
        if key != self._last:
            await ctx.checkpoint({"count": self._count + 1, "last": key, "data": os.urandom(STATE_BYTES)})
            self._count, self._last = self._count + 1, key
        return self._count

    @aip.capability
    async def write(self, ledger: str, key: str, ctx: aip.Context) -> str:
        """Append a key to the ledger, as an effect. Only the platform keeps a repeated attempt from appending it again."""
        try:
            await ctx.effect("ledger", append, ledger, key)
        except EffectInDoubt:
            return "in doubt"
        return "written"

    @aip.capability
    async def note(self, text: str, ctx: aip.Context) -> dict[str, Any]:
        """Remember a text and forget the oldest. Returns the texts that are kept, and the best hit for this one."""
        memory = ctx.memory("notes")
        await memory.remember(text=text)
        items = await memory.history()
        if old := [item["id"] for item in items[:-REMEMBERED_MAX]]:
            await memory.forget(ids=old)
        hits = await memory.recall(query=text, limit=REMEMBERED_MAX)
        return {
            "kept": [item["text"] for item in items[-REMEMBERED_MAX:]],
            "hits": [hit["text"] for hit in hits],
        }

    @aip.capability
    async def pid(self) -> int:
        return os.getpid()
