"""G1: the tools that an author gives to a framework pass the guard too."""

from __future__ import annotations

import time
from typing import Any

import agents
import pydantic_ai
import pytest
from adapter_kit import react, results
from langchain_core.tools import tool
from model_kit import model
from scripted_server import Say, scripted

import aip
from aip.adapters import current_context, langgraph, openai_agents, pydantic_ai as adapted_pydantic_ai
from aip.errors import InputNeeded, Killed
from aip.testing import platform

done: list[str] = []


def wire(order: str) -> str:
    """Send money."""
    done.append(f"wire {order}")
    return f"sent {order}"


async def refund(order: str) -> str:
    """Refund an order."""
    ctx = current_context()
    if order == "dear":
        await ctx.question("Really?", bool, name="really")
    await ctx.effect("refund", done.append, f"refund {order}")
    return f"refunded {order}"


def now(context: Any = None, agent: Any = None) -> str:
    return f"It is {time.time_ns()}."


def instructions() -> str:
    return now()


def clerk(framework: str) -> type[aip.Agent]:
    if framework == "pydantic-ai":
        return adapted_pydantic_ai.agent_of(
            pydantic_ai.Agent(name="clerk", tools=[wire, refund], instructions=instructions)
        )
    if framework == "openai-agents":
        tools = [agents.function_tool(wire), agents.function_tool(refund)]
        return openai_agents.agent_of(agents.Agent(name="clerk", tools=tools, instructions=now))
    return langgraph.agent_of(lambda model, _: react(model, [tool(wire), tool(refund)]), name="clerk")


each_framework = pytest.mark.parametrize("framework", ["pydantic-ai", "openai-agents", "langgraph"])


@pytest.fixture(autouse=True)
def fresh() -> None:
    done.clear()


def in_turn(name: str, *orders: str) -> Any:
    """A model that calls the tool for one order after the other."""

    def answer(request: dict[str, Any]) -> Say:
        left = orders[len(results(request)) :]
        return Say(calls=((name, {"order": left[0]}),)) if left else Say("ok")

    return answer


@each_framework
async def test_a_call_is_a_message_and_its_result_reaches_the_model(framework: str) -> None:
    with scripted(in_turn("wire", "A")) as server:
        async with platform(clerk(framework), model(server)) as p:
            assert await p.call("clerk/a", "ask", prompt="Go.") == "ok"
            assert [code for _, _, code in p.audit.calls] == [""] * 4
    assert results(server.requests[-1]) == ["sent A"]


@each_framework
@pytest.mark.parametrize("name", ["wire", "refund"])
async def test_a_kill_order_on_a_tool_name_stops_the_tool(framework: str, name: str) -> None:
    with scripted(in_turn(name, "A")) as server:
        async with platform(clerk(framework), model(server)) as p:
            p.kill(f"capability:{name}")
            with pytest.raises(Killed):
                await p.call("clerk/a", "ask", prompt="Go.")
    assert done == []


@each_framework
async def test_each_refund_is_paid_once_also_across_a_question(framework: str) -> None:
    again = {"idempotency_key": "work"}
    with scripted(in_turn("refund", "A", "dear", "B")) as server:
        async with platform(
            clerk(framework), model(server), untrusted="allow", repeat_framework_tools=["refund"]
        ) as p:
            with pytest.raises(InputNeeded):
                await p.call("clerk/a", "ask", prompt="Go.", fields=again)
            p.answers["really"] = True
            assert await p.call("clerk/a", "ask", prompt="Go.", fields=again) == "ok"
    assert done == ["refund A", "refund dear", "refund B"]
    assert len(server.requests) == 4, "W1: no answer of the model is paid twice"


async def test_the_tools_behind_a_handoff_are_guarded() -> None:
    treasurer = agents.Agent(name="treasurer", tools=[agents.function_tool(wire)])
    front = openai_agents.agent_of(agents.Agent(name="clerk", handoffs=[treasurer]))
    with scripted(
        Say(calls=(("transfer_to_treasurer", {}),)), Say(calls=(("wire", {"order": "A"}),))
    ) as server:
        async with platform(front, model(server)) as p:
            p.kill("capability:wire")
            with pytest.raises(Killed):
                await p.call("clerk/a", "ask", prompt="Go.")
    assert done == []
