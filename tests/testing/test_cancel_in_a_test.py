"""`aip.testing` cancels work that waits."""

import pytest

import aip
from aip.errors import InputNeeded, NotFound, Sleeping
from aip.testing import platform


class Desk(aip.Agent):
    @aip.capability(durable=True, approval=aip.Approval("role:editor"))
    async def book(self, asks: bool, ctx: aip.Context) -> None:
        await ctx.effect("bank", {"do": "hold"})
        try:
            await (ctx.question("Sure?") if asks else ctx.sleep("30d"))
        finally:
            if asks:
                await ctx.sleep("1h")
            await ctx.effect("bank", {"do": "release"})


@pytest.mark.parametrize("asks", [False, True])
async def test_a_cancel_runs_the_finally_of_the_call_that_waits(asks: bool) -> None:
    done: list[str] = []
    bank = {"bank": lambda request: done.append(request["do"])}
    async with platform(Desk, effects=bank, approver=lambda _: True, skip_time=asks, untrusted="allow") as p:
        with pytest.raises(InputNeeded if asks else Sleeping):
            await p.call("desk/a", "book", asks=asks)
        assert done == ["hold"]
        assert await p.cancel("desk/a") is None
        with pytest.raises(NotFound):
            await p.cancel("desk/a")
    assert (done, len(p.approvals)) == (["hold", "release"], 1)
