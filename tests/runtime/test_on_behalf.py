"""For whom an agent works (`ctx.principal`), and how it narrows what is asked for on its behalf (`ctx.only`)."""

import pytest

import aip
import aip.testing
from aip.errors import Denied, UsageError
from aip.runtime.guard.credential import Claims, attributes_of
from aip.testing.local_platform import CREDENTIALS


class Desk(aip.Agent):
    @aip.capability
    async def whose(self, ctx: aip.Context) -> list[str]:
        return [ctx.principal.id, *ctx.principal.roles, *map(str, ctx.principal.attributes.values())]

    @aip.capability
    async def forward(self, ctx: aip.Context) -> list[str]:
        return await ctx.call("desk/other", "whose")

    @aip.capability
    async def try_all(self, only: list[list[str]], ctx: aip.Context) -> list[str]:
        """The calls that were answered, under these limits one in the other."""
        for capabilities in only:
            ctx = await ctx.only(*capabilities)
        answered = []
        for target, capability in (("desk/a", "whose"), ("desk/a", "forward"), ("clerk/a", "file")):
            try:
                await ctx.call(target, capability)
                answered.append(capability)
            except Denied:
                continue
        return answered

    @aip.capability
    async def split_then_narrow(self, ctx: aip.Context) -> list[str]:
        part = await ctx.split("part", messages=100)
        return await part.only("clerk.file").call("clerk/a", "ask_desk")

    @aip.capability
    async def narrow_then_split(self, ctx: aip.Context) -> list[str]:
        await ctx.split("part", messages=100)
        part = await ctx.only("clerk.file").split("part", messages=100)
        return await part.call("clerk/a", "ask_desk")


class Clerk(aip.Agent):
    @aip.capability
    async def file(self) -> str:
        return "filed"

    @aip.capability
    async def ask_desk(self, ctx: aip.Context) -> list[str]:
        return await ctx.call("desk/b", "whose")


def credential():
    ada = Claims("user:ada", ("viewer",), attributes_of({"team": "red"}), expires_at=2e10)
    return {"credential": CREDENTIALS.issue(ada)}


async def test_an_agent_knows_the_person_however_many_agents_are_in_between():
    async with aip.testing.platform(Desk) as p:
        assert await p.call("desk/ada", "whose") == ["user:test", "operator"]
        for capability in ("whose", "forward"):
            told = await p.call("desk/ada", capability, fields=credential())
            assert told == ["user:ada", "viewer", "red"]


@pytest.mark.parametrize(
    ("only", "answered"),
    [
        ([], ["whose", "forward", "file"]),
        ([["clerk.file"]], ["file"]),
        ([["desk.*"]], ["whose", "forward"]),
        ([["desk.forward"]], []),  # It asks for `whose` in its turn.
        ([["desk.*"], ["desk.whose", "clerk.*"]], ["whose"]),
    ],
)
async def test_narrowed_context_may_call_only_the_listed_capabilities(only, answered):
    """B9."""
    async with aip.testing.platform(Desk, Clerk, cells=2) as p:
        for fields in ({}, credential()):
            assert await p.call("desk/ada", "try_all", only=only, fields=fields) == answered


@pytest.mark.parametrize("order", ["split_then_narrow", "narrow_then_split"])
async def test_a_part_of_a_budget_keeps_its_limits(order):
    async with aip.testing.platform(Desk, Clerk, budget={"messages": 1_000}) as p:
        with pytest.raises(Denied, match="may not ask clerk/a for ask_desk"):
            await p.call("desk/ada", order)


async def test_invalid_capability_pattern_is_refused_by_ctx_only():
    async with aip.testing.platform(Desk) as p:
        with pytest.raises(UsageError, match="not a valid capability pattern"):
            await p.call("desk/ada", "try_all", only=[["git_log"]])
