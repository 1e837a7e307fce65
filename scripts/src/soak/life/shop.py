"""The agent of the service `shop`. The operator appends other values of `VERSION` and `IS_FAULTY` to a copy of this file."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import aip

VERSION, IS_FAULTY = 0, False
WAIT_S = 0.3  # A payment's message waits this long afterwards, so that operations meet unfinished work.


@dataclass
class Tally:
    count: int = 0
    last: str = ""

    def add(self, key: str) -> int:
        """Count a key, unless it repeats the last one."""
        self.count, self.last = self.count + (key != self.last), key
        return self.count


def append(key: str) -> None:
    with Path(os.environ["SOAK_LEDGER"]).open("a", encoding="utf-8") as file:
        file.write(f"{key}\n")


class Till(aip.Agent):
    """Counts calls, and pays into a ledger that takes the same payment as often as it comes."""

    State = Tally

    @aip.capability
    async def count(self, key: str, ctx: aip.Context) -> dict[str, Any]:
        if IS_FAULTY:
            raise ValueError("this version is faulty")
        return {"version": VERSION, "run": ctx.run, "count": await ctx.update(Tally.add, key)}

    @aip.capability(durable=True)
    async def pay(self, key: str, ctx: aip.Context) -> int:
        await ctx.effect("pay", append, key)
        await ctx.sleep(WAIT_S)
        return VERSION

    @aip.capability(durable=True)
    async def invoice(self, event: dict[str, Any], ctx: aip.Context) -> int:
        return await self.pay(event["id"], ctx)

    @aip.capability
    async def ask_stream(self, prompt: str) -> AsyncIterator[str]:
        yield f"{prompt} {VERSION}"
