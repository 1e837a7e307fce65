"""A tool's call counts once against `tool_calls`, and costs no request where nothing limits it (semantics R4⁗)."""

from collections import Counter
from contextlib import suppress

import pytest

import aip
from aip.errors import InputNeeded
from aip.runtime.state.memory_checkpoints import MemoryCheckpoints
from aip.testing import ScriptedModel, platform, tool_call
from aip.testing.ports import LocalBudgets


class Clerk(aip.LLMAgent):
    model = "writer"

    @aip.capability
    async def look(self) -> None: ...

    @aip.capability(cost={"tool_calls": 3})
    async def look_thrice(self) -> None: ...

    @aip.capability
    async def count_itself(self, ctx: aip.Context) -> None:
        await ctx.spend(tool_calls=1)

    @aip.capability
    async def mail_twice(self, ctx: aip.Context) -> None:
        for number in range(2):
            await ctx.effect("mail", {"number": number})

    @aip.capability
    async def ask_back(self, ctx: aip.Context) -> None:
        await ctx.question("Sure?", bool, name="sure")

    @aip.capability(approval=aip.Approval("role:operator"))
    async def be_denied(self) -> None: ...


def clerks(tool, budget):
    model = ScriptedModel("writer", tool_call(tool), "Done.")
    effects = {"mail": lambda request: "sent"}
    return platform(Clerk, model, budget=budget, effects=effects, approver=lambda _: False, untrusted="allow")


@pytest.mark.parametrize(
    ("tool", "count"),
    [
        ("look", 1),
        ("look_thrice", 3),
        ("count_itself", 1),
        ("mail_twice", 2),
        ("ask_back", 1),
        ("be_denied", 0),
    ],
)
async def test_a_tool_counts_once_unless_it_spends_more_or_never_begins(tool, count):
    async with clerks(tool, {"tool_calls": 10}) as p:
        for _ in range(2):
            with suppress(InputNeeded):
                await p.call("clerk/a", "ask", prompt="Go", fields={"idempotency_key": "k"})
            p.answers["sure"] = True
        assert p.spent.get("tool_calls", 0) == count


@pytest.mark.parametrize("is_limited", [False, True])
async def test_only_a_limited_call_asks_the_ledger_and_the_shard(is_limited, monkeypatch):
    requests = Counter()

    def counting(owner, name):
        method = getattr(owner, name)
        monkeypatch.setattr(owner, name, lambda *given: requests.update([name]) or method(*given))

    (
        counting(LocalBudgets, "spend"),
        counting(MemoryCheckpoints, "read_acts"),
        counting(MemoryCheckpoints, "add_acts"),
    )
    async with clerks("look", {"tool_calls" if is_limited else "credits": 10}) as p:
        await p.call("clerk/a", "ask", prompt="Go")
    assert requests == ({"spend": 1, "read_acts": 1, "add_acts": 1} if is_limited else {})
