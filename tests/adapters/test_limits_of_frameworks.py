"""A replay counts towards a framework's own limits what the first attempt has counted (semantics W22)."""

import asyncio
from dataclasses import dataclass, field
from typing import Any

import agents
import pydantic_ai
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import ModelCallLimitMiddleware, ToolCallLimitMiddleware
from langgraph.errors import GraphRecursionError
from pydantic_ai.usage import RunUsage, UsageLimits
from vendor_kit import vendors

import aip
from aip.adapters.langgraph import agent_of
from aip.testing import ScriptedModel, configured, platform, tool_call

MODEL = "openai:gpt-4o"
paid: list[int] = []


def pay(number: int) -> str:
    """Pay."""
    paid.append(number)
    return "paid"


def spendthrift(request: dict[str, Any]) -> Any:
    """Call the first tool five times, or answer if there is none."""
    number = sum(message["role"] == "assistant" for message in request["messages"])
    if not request.get("tools") or number == 5:
        return "Done."
    name = request["tools"][0]["function"]["name"]
    return [tool_call(name, number=number)] if name == "pay" else [tool_call(name, input=str(number))]


@pytest.fixture
def work(monkeypatch, tmp_path):
    """Run a program or an agent in which each payment needs an approval, and so causes a replay."""

    async def work(program: Any, needs_approval: str = "pay") -> Any:
        class Desk(aip.Agent):
            @aip.capability(durable=True)
            async def ask(self, prompt: str) -> Any:
                return await program()

        (rules := tmp_path / "rules.yaml").write_text(
            f"rules: [{{capability: {needs_approval}, then: approval}}]"
        )
        desk = configured(program if isinstance(program, type) else Desk, "desk")
        model = ScriptedModel("writer", *[spendthrift] * 40)
        async with platform(desk, model, policy=rules, approver=lambda _: True) as p:
            return await p.call("desk/a", "ask", prompt="Pay.")

    paid.clear()
    with vendors(monkeypatch):
        yield work


@dataclass
class Meter:
    usage: RunUsage = field(default_factory=RunUsage)


@pytest.mark.parametrize("is_in_context", [False, True])
async def test_replayed_tools_count_towards_the_tool_calls_limit(work, is_in_context: bool) -> None:
    async def program() -> None:
        meter = Meter()
        options = {"usage": meter.usage, "deps": meter if is_in_context else None}
        with pytest.raises(pydantic_ai.UsageLimitExceeded):
            await pydantic_ai.Agent(MODEL, tools=[pay]).run(
                "Pay.", usage_limits=UsageLimits(tool_calls_limit=3), **options
            )

    await work(program)
    assert paid == [0, 1, 2]


async def test_tools_that_require_approval_count_towards_the_tool_calls_limit(work) -> None:
    async def program() -> None:
        agent = pydantic_ai.Agent(MODEL, tools=[pydantic_ai.Tool(pay, requires_approval=True)])
        with pytest.raises(pydantic_ai.UsageLimitExceeded):
            await agent.run("Pay.", usage_limits=UsageLimits(tool_calls_limit=2))

    await work(program, "other")
    assert paid == [0, 1]


async def test_replayed_tools_count_towards_their_retries(work) -> None:
    def declined(number: int) -> str:
        raise pydantic_ai.ModelRetry(pay(number))

    async def program() -> None:
        tool = pydantic_ai.Tool(declined, name="pay", max_retries=2)
        with pytest.raises(pydantic_ai.UnexpectedModelBehavior):
            await pydantic_ai.Agent(MODEL, tools=[tool]).run("Pay.")

    await work(program)
    assert paid == [0, 1, 2]


async def test_replayed_sub_agents_count_towards_the_request_limit(work) -> None:
    async def delegate(ctx: pydantic_ai.RunContext, number: int) -> str:
        await asyncio.gather(*(pydantic_ai.Agent(MODEL).run(text, usage=ctx.usage) for text in "ab"))
        return pay(number)

    async def program() -> None:
        agent = pydantic_ai.Agent(MODEL, tools=[pydantic_ai.Tool(delegate, name="pay")])
        with pytest.raises(pydantic_ai.UsageLimitExceeded):
            await agent.run("Pay.", usage_limits=UsageLimits(request_limit=6))

    await work(program)
    assert paid == [0, 1]


async def test_a_replay_keeps_the_usage_of_an_agent_that_is_a_tool(work) -> None:
    async def program() -> int:
        tool = agents.Agent(name="reader", model="gpt-4o").as_tool("read", "Read.")
        result = await agents.Runner.run(agents.Agent(name="desk", model="gpt-4o", tools=[tool]), "Read.")
        return result.context_wrapper.usage.requests

    assert await work(program, "read") == 11


async def test_replayed_turns_count_towards_max_turns(work) -> None:
    async def program() -> None:
        agent = agents.Agent(name="desk", model="gpt-4o", tools=[agents.function_tool(pay)])
        with pytest.raises(agents.MaxTurnsExceeded):
            await agents.Runner.run(agent, "Pay.", max_turns=2)

    await work(program)
    assert paid == [0, 1]


async def test_replayed_nodes_count_towards_the_recursion_limit(work) -> None:
    async def program() -> None:
        with pytest.raises(GraphRecursionError):
            await create_agent(MODEL, [pay]).ainvoke({"messages": [("user", "Pay.")]}, {"recursion_limit": 4})

    await work(program)
    assert paid == [0, 1]


@pytest.mark.parametrize("is_adapted", [False, True])
@pytest.mark.parametrize("middleware", [ToolCallLimitMiddleware, ModelCallLimitMiddleware])
async def test_the_run_limit_of_a_middleware_holds_across_approvals(work, middleware, is_adapted) -> None:
    graph = create_agent(MODEL, [pay], middleware=[middleware(run_limit=2, exit_behavior="end")])

    async def program() -> None:
        await graph.ainvoke({"messages": [("user", "Pay.")]})

    await work(agent_of(graph) if is_adapted else program)
    assert paid == [0, 1]
