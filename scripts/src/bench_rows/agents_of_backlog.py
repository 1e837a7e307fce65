"""The agent of the benchmarks of messages. This file is copied beside its plan."""

from collections.abc import AsyncIterator
from pathlib import Path

import aip


def note(ledger: str, number: int) -> None:
    with Path(ledger).open("a") as file:
        file.write(f"{number}\n")


class Clerk(aip.Agent):
    @aip.capability
    async def file(self, number: int) -> int:
        return number

    @aip.capability(durable=True)
    async def remind(self, number: int, sleep_s: float, ledger: str, ctx: aip.Context) -> None:
        await ctx.sleep(sleep_s)
        await ctx.effect("note", note, ledger, number)

    @aip.capability(approval=aip.Approval("role:approver"))
    async def refund(self) -> None:
        """Wait for a person's approval."""

    @aip.capability
    async def ask_stream(self, prompt: str) -> AsyncIterator[str]:
        yield prompt
