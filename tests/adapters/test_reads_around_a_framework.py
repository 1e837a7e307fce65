"""A framework's records mark the places of the reads around them, also after an update (semantics W32)."""

import pytest
from langchain.agents import create_agent
from pydantic_ai import Agent

import aip
from aip.errors import InputNeeded
from aip.testing import ScriptedModel, configured, platform

RUNS = {
    "langgraph": lambda: create_agent("openai:gpt-4o", []).ainvoke({"messages": [("user", "Hello")]}),
    "pydantic-ai": lambda: Agent("openai:gpt-4o").run("Hello"),
}
drawn = []


class Desk(aip.Agent):
    @aip.capability(durable=True)
    async def work(self, framework: str, ctx: aip.Context) -> str:
        if self.config["logs"]:
            drawn.append(await ctx.uuid())
        await RUNS[framework]()
        drawn.append(kept := await ctx.uuid())
        await ctx.question("Go?", bool, name="go")
        return str(kept)


@pytest.mark.parametrize("framework", RUNS)
async def test_the_record_of_a_deleted_read_does_not_answer_a_read_behind_a_framework(framework):
    old, new = (configured(Desk, f"desk@00000000000{n}", {"logs": n == 1}) for n in (1, 2))
    fields = {"idempotency_key": "work"}
    async with platform(old, new, ScriptedModel("writer", "Hi.", serves=["gpt-4o"])) as p:
        with pytest.raises(InputNeeded):
            await p.call(f"{old.name}/a", "work", framework=framework, fields=fields)
        p.answers["go"] = True
        recorded = str(drawn[-1])
        assert await p.call(f"{new.name}/a", "work", framework=framework, fields=fields) == recorded
