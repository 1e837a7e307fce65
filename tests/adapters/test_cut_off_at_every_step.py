"""W1, W2, W7: a loop with an approval, whose cell dies before each of its writes in turn, in all four kinds of agents."""

import asyncio
import itertools
from collections import Counter
from typing import Any

import pytest
from adapter_kit import FRAMEWORKS
from crash_kit import CELL, Crash
from model_kit import model
from rewording_model import MODEL_CALLS, rewording
from scripted_server import scripted

import aip
from aip.errors import ApprovalNeeded, EffectInDoubt, to_record
from aip.runtime.guard.approval import APPROVED, Grant, label
from aip.runtime.waits import approval_in
from aip.testing import TestPlatform, configured, platform
from aip.testing.local_platform import RUN

SAMPLE = 7  # Of the writes, every seventh; all with `scripts/test --random`.

made: list[tuple[str, str, str]] = []  # Tool, wording and idempotency key.


class Shop(aip.Agent):
    @aip.capability
    async def order(self, why: str, ctx: aip.Context) -> str:
        made.append(("order", why, ctx.idempotency_key))
        return f"a lamp, look {len(made)}"

    @aip.capability
    async def ticket(self, why: str, ctx: aip.Context) -> str:
        made.append(("ticket", why, ctx.idempotency_key))
        return f"ticket {len(made)}"

    @aip.capability(effect=True, approval=aip.Approval("role:editor"))
    async def refund(self, why: str, ctx: aip.Context) -> str:
        made.append(("refund", why, ctx.idempotency_key))
        return "refunded"


class Native:
    def __str__(self) -> str:
        return "LLMAgent"

    def kind(self, **said: Any) -> Any:
        return configured(aip.LLMAgent, "reader", model="writer", **said)


async def settle(p: TestPlatform, crash: Crash, approved: list[str]) -> Any:
    """The answer of the work, or its `EffectInDoubt`. Approves what it asks for, and replaces its cell."""
    fields: dict[str, Any] = {"idempotency_key": "work"}
    while True:
        call = asyncio.ensure_future(p.call("reader/a", "ask", prompt="My lamp is broken.", fields=fields))
        if p.cells[CELL] is crash.cell:
            ended = asyncio.ensure_future(crash.happened.wait())
            await asyncio.wait([call, ended], return_when=asyncio.FIRST_COMPLETED)
            ended.cancel()
            if crash.before:
                call.cancel()
                await asyncio.gather(call, return_exceptions=True)
                p.add_cell(CELL, generation=2).start()
                continue
        try:
            return await call
        except EffectInDoubt as doubt:
            return doubt
        except ApprovalNeeded as needed:
            question = approval_in(to_record(needed), RUN)
        assert question is not None
        assert not approved, "the person is asked once"
        approved.append(question.arguments["why"])
        fields["labels"] = ((APPROVED, label([Grant(question.digest, "role:editor")])),)


@pytest.mark.parametrize("framework", [Native(), *FRAMEWORKS], ids=str)
async def test_the_approved_refund_is_paid_once_and_one_step_at_most_is_repeated(
    framework: Any, thorough: bool
) -> None:
    kind = framework.kind(tools=["shop"])
    for writes in itertools.count() if thorough else itertools.count(2, SAMPLE):
        made.clear()
        approved: list[str] = []
        with scripted(rewording) as server:
            async with platform(kind, Shop, model(server)) as p:
                crash = Crash(p.cells[CELL], writes)
                answer = await settle(p, crash, approved)
                lost = await crash.end(p)
        seen = f"after {writes} writes, before {lost}: {made}"
        assert [why for tool, why, _ in made if tool == "refund"] == approved != [], seen
        if lost == "end_effect":
            assert isinstance(answer, EffectInDoubt), seen
        else:
            assert str(answer).endswith(": refunded"), seen
        assert Counter(tool for tool, _, _ in set(made)) == {"order": 1, "ticket": 1, "refund": 1}, seen
        assert len(server.requests) + len(made) <= MODEL_CALLS + 3 + bool(lost), seen
        if not lost:
            assert writes > 20, "each step has written"
            return
