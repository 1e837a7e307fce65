"""Work that waits for an approval or for a time has not failed."""

import pytest

import aip
import aip.testing
from aip.errors import AgentFailed, ApprovalNeeded, Sleeping


class Patient(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.failures: list[str] = []

    async def on_failure(self, ctx: aip.Context, error: Exception) -> None:
        self.failures.append(type(error).__name__)

    @aip.capability(durable=True)
    async def nap(self, ctx: aip.Context) -> None:
        await ctx.sleep("1h")

    @aip.capability(approval=aip.Approval("role:editor"))
    async def pay(self) -> None: ...

    @aip.capability
    async def fail(self) -> None:
        raise ValueError("no")

    @aip.capability
    async def seen(self) -> list[str]:
        return self.failures


async def test_on_failure_does_not_run_for_work_that_waits() -> None:
    async with aip.testing.platform(Patient) as platform:
        for capability, error in (("nap", Sleeping), ("pay", ApprovalNeeded), ("fail", AgentFailed)):
            with pytest.raises(error):
                await platform.call("patient/one", capability)
        assert await platform.call("patient/one", "seen") == ["ValueError"]
