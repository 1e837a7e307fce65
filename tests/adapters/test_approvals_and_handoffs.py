"""Deferred tools and validators of pydantic-ai; handoffs, guardrails and approvals of the Agents SDK; what is refused."""

from __future__ import annotations

import asyncio
from typing import Any

import agents
import pydantic_ai
import pytest
from adapter_kit import results
from chat_kit import AGENT, chat
from pydantic_ai.capabilities import HandleDeferredToolCalls, NativeTool

import aip
from aip.adapters import GuardrailTripped, OwnModel, openai_agents
from aip.adapters.pydantic_ai import agent_of
from aip.errors import UsageError
from aip.testing import tool_call

done: list[str] = []


@pytest.fixture(autouse=True)
def fresh() -> None:
    done.clear()


async def refund(order: str) -> str:
    done.append(order)
    return "refunded"


async def pay(ctx: pydantic_ai.RunContext[Any], order: str) -> str:
    if order == "outside":
        raise pydantic_ai.CallDeferred
    if order != "cheap" and not ctx.tool_call_approved:
        raise pydantic_ai.ApprovalRequired
    return await refund(order)


async def is_dear(context: Any, arguments: Any, id: str) -> bool:
    return bool(arguments["order"] != "cheap")


ADA = aip.Approval("user:ada")
PAYER = agents.Agent(
    "payer", tools=[agents.function_tool(refund, name_override="pay", needs_approval=is_dear)]
)
APPROVED = pydantic_ai.Tool(refund, requires_approval=True)


@pytest.mark.parametrize(
    "kind",
    [agent_of(pydantic_ai.Agent(tools=[pay]), approval=ADA), openai_agents.agent_of(PAYER, approval=ADA)],
)
async def test_the_framework_decides_which_calls_need_an_approval(kind: Any) -> None:
    async with chat(kind) as talk:
        await talk.say("do: pay=cheap+pay=dear pay=bad")
    assert done == ["cheap", "dear"]
    assert [(one.capability, one.arguments, one.approvers) for one in talk.platform.approvals] == [
        ("pay", {"order": order}, ("user:ada",)) for order in ("dear", "bad")
    ]


async def test_the_caller_gives_the_result_of_a_deferred_call() -> None:
    async with chat(agent_of(pydantic_ai.Agent(tools=[pay]))) as talk:
        await talk.say("do: pay=outside", ["paid in cash"])
    assert results(talk.requests[-1]) == ["paid in cash"]


async def test_a_custom_deferred_call_handler_decides_first() -> None:
    own: Any = HandleDeferredToolCalls(lambda _, asked: asked.build_results(approve_all=True))
    async with chat(agent_of(pydantic_ai.Agent(tools=[APPROVED], capabilities=[own]))) as talk:
        await talk.say("do: refund=A")
    assert (done, talk.platform.approvals) == (["A"], [])


async def test_a_text_that_a_validator_rejects_is_not_shown() -> None:
    agent = pydantic_ai.Agent()

    @agent.output_validator
    def polite(text: str) -> str:
        if "please" not in text:
            raise pydantic_ai.ModelRetry("say please")
        return text.upper()

    async with chat(agent_of(agent), "go away", "please wait") as talk:
        assert await talk.say("Hello.") == "PLEASE WAIT"


async def test_an_approval_within_an_agent_as_a_tool_is_asked_for() -> None:
    kind = openai_agents.agent_of(agents.Agent("front", tools=[PAYER.as_tool("payer", "Pays.")]))
    async with chat(
        kind,
        tool_call("payer", input="Pay."),
        tool_call("pay", order="A"),
        "Paid.",
        "Done.",
        repeats=["payer"],
    ) as talk:
        assert await talk.say("Pay A.") == "Done."
    assert (done, len(talk.platform.approvals)) == (["A"], 1)


async def no_secrets(context: Any, agent: Any, said: Any) -> Any:
    await asyncio.sleep(0.02)
    return agents.GuardrailFunctionOutput(None, "secret" in str(said))


async def test_a_handoff_lasts_until_it_is_handed_back_and_the_first_guardrails_stay() -> None:
    billing = PAYER.clone(name="billing", instructions="Billing", handoffs=[])
    front = agents.Agent(
        "front",
        instructions="Front",
        handoffs=[agents.handoff(billing)],
        input_guardrails=[agents.input_guardrail(no_secrets)],
    )
    billing.handoffs.append(front)
    async with chat(openai_agents.agent_of(front)) as talk:
        for prompt in (
            "do: transfer_to_billing",
            "do: pay=A",
            "do: transfer_to_front",
            "do: transfer_to_billing",
        ):
            await talk.say(prompt)
        with pytest.raises(GuardrailTripped):
            await talk.say("A secret.")
    assert "".join(one["messages"][0]["content"][0] for one in talk.requests) == "FBBBBFFB"
    assert done == ["A"]


@pytest.mark.parametrize("side", ["input", "output"])
async def test_no_text_gets_past_a_guardrail(side: str) -> None:
    guardrails: Any = {f"{side}_guardrails": [getattr(agents, f"{side}_guardrail")(no_secrets)]}
    async with chat(openai_agents.agent_of(agents.Agent("front", **guardrails)), "The secret is 7.") as talk:
        with pytest.raises(GuardrailTripped):
            await anext(talk.platform.stream(AGENT, "ask_stream", prompt="The secret?", history=[]))


OWN: Any = {"model": None, "own_model": OwnModel(tokens=10)}
SEARCHER = agents.Agent("searcher", tools=[agents.FileSearchTool(["store"])])


@pytest.mark.parametrize(
    ("kind", "why"),
    [
        (openai_agents.agent_of(agents.Agent("front", handoffs=[SEARCHER])), "FileSearchTool cannot work"),
        (
            agent_of(pydantic_ai.Agent(capabilities=[NativeTool(pydantic_ai.CodeExecutionTool())])),
            "CodeExecutionTool cannot work",
        ),
        (openai_agents.agent_of(PAYER, **OWN), "pay needs a person"),
        (agent_of(pydantic_ai.Agent(tools=[APPROVED]), **OWN), "refund needs a person"),
    ],
)
def test_unsupported_framework_agents_fail_the_plan_check(kind: Any, why: str) -> None:
    with pytest.raises(UsageError, match=why):
        kind.check_framework_agent()
