"""The agent of the benchmark of a backlog. This file is copied beside its plan."""

from collections.abc import AsyncIterator

import aip


class Clerk(aip.Agent):
    @aip.capability
    async def file(self, number: int) -> int:
        return number

    @aip.capability(approval=aip.Approval("role:approver"))
    async def refund(self) -> None:
        """Wait for a person's approval."""

    @aip.capability
    async def ask_stream(self, prompt: str) -> AsyncIterator[str]:
        yield prompt
