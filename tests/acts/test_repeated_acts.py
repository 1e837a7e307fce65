"""An act that a model or a resumed node repeats under a new key waits for a person."""

import functools
from typing import TypedDict

import pytest
from langchain.agents import create_agent
from langchain_core.tools import tool
from langgraph.graph import START, StateGraph
from langgraph.types import interrupt
from pydantic_ai import Agent as PydanticAgent

import aip
import aip.testing
from aip.adapters import current_context, langgraph, pydantic_ai
from aip.errors import ApprovalNeeded
from aip.testing import ScriptedModel, tool_call

paid: list[str] = []
declines: list[str] = []


@pytest.fixture(autouse=True)
def _empty_ledger():
    paid.clear()
    declines.clear()


def pay(ref: str) -> str:
    """Pay an expense back."""
    if declines:
        raise aip.EffectFailed(declines.pop())
    paid.append(ref)
    return "paid"


class WithCapability(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True)
    def pay(self, ref: str) -> str:
        return pay(ref)


class WithFunction(aip.LLMAgent):
    model = "writer"
    tools = (aip.capability("pay", effect=True)(functools.partial(pay)),)


class WithInnerEffect(aip.LLMAgent):
    model = "writer"

    @aip.capability(durable=True)
    async def pay(self, ref: str, ctx: aip.Context) -> str:
        return await ctx.effect("transfer", pay, ref)


class WithCallee(aip.LLMAgent):
    model = "writer"

    @aip.capability
    async def pay(self, ref: str, ctx: aip.Context) -> str:
        return await ctx.call("till/1", "transfer", {"ref": ref})


class Till(aip.Agent):
    @aip.capability(effect=True)
    def transfer(self, ref: str) -> str:
        return pay(ref)


class Unlimited(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, may_repeat=True)
    def pay(self, ref: str) -> str:
        return pay(ref)


class Reader(aip.LLMAgent):
    model = "writer"

    @aip.capability
    def pay(self, ref: str) -> str:
        return pay(ref)


DESKS = {
    "capability": WithCapability,
    "function": WithFunction,
    "inner effect": WithInnerEffect,
    "callee": WithCallee,
    "pydantic-ai": pydantic_ai.agent_of(PydanticAgent(tools=[pay]), model="writer"),
    "langgraph": langgraph.agent_of(lambda model, tools: create_agent(model, [tool(pay)]), model="writer"),
}
each_desk = pytest.mark.parametrize("desk", DESKS.values(), ids=DESKS)
LAMP, MUG = tool_call("pay", ref="lamp"), tool_call("pay", ref="mug")


def platform(desk, *script):
    """Trust the results of tools, so that only a repeat needs an approval."""
    agents = aip.testing.configured(desk, "desk"), aip.testing.configured(Till)
    return aip.testing.platform(*agents, ScriptedModel("writer", *script), untrusted="allow")


@each_desk
@pytest.mark.parametrize("calls", [[LAMP, MUG, LAMP], [[LAMP, MUG, LAMP]]], ids=["in turn", "at once"])
@pytest.mark.parametrize("is_approved", [True, False])
async def test_a_models_second_equal_act_waits_for_a_person(desk, calls, is_approved):
    async with platform(desk, *calls, "Done.") as p:
        with pytest.raises(ApprovalNeeded, match="role:operator"):
            await p.call("desk/1", "ask", prompt="Pay me back.")
    assert paid.count("lamp") == 1
    paid.clear()
    async with platform(desk, *calls, "Done.") as p:
        p.approver = lambda _: is_approved
        assert await p.call("desk/1", "ask", prompt="Pay me back.") == "Done."
    assert sorted(paid) == ["lamp"] * (1 + is_approved) + ["mug"]


@pytest.mark.parametrize("desk", [WithCapability, WithInnerEffect, WithCallee])
async def test_a_call_after_a_certain_failure_or_in_the_next_turn_is_no_repeat(desk):
    declines.append("no funds")
    async with platform(desk, LAMP, LAMP, "Done.", LAMP, "Done.") as p:
        for _ in range(2):
            await p.call("desk/1", "ask", prompt="Pay me back.")
    assert paid == ["lamp", "lamp"]


@pytest.mark.parametrize("desk", [Unlimited, Reader])
async def test_a_declared_repeat_and_a_read_need_no_approval(desk):
    async with platform(desk, LAMP, LAMP, "Done.") as p:
        await p.call("desk/1", "ask", prompt="Pay me back.")
    assert paid == ["lamp", "lamp"]


# Resumed nodes


class Order(TypedDict):
    ref: str


async def by_tool(state: Order) -> None:
    await tool(pay).ainvoke({"ref": state["ref"]})


async def by_effect(state: Order) -> None:
    await current_context().effect("pay", pay, state["ref"])


async def by_call(state: Order) -> None:
    await current_context().call("till/1", "transfer", {"ref": state["ref"]})


def graph_of(*nodes):
    graph = StateGraph(Order).add_sequence([(f"node{number}", node) for number, node in enumerate(nodes)])
    return langgraph.agent_of(graph.add_edge(START, "node0").compile(), model="writer")


async def ask(state: Order) -> None:
    interrupt("Go on?")


async def resumed(p) -> None:
    await p.call("desk/1", "invoke", input={"ref": "lamp"}, thread="t")
    await p.call("desk/1", "resume", thread="t", answer="yes")


@pytest.mark.parametrize("act", [by_tool, by_effect, by_call])
async def test_a_resumed_node_repeats_its_act_only_with_an_approval(act):
    async def node(state: Order) -> None:
        await act(state)
        await ask(state)

    async with platform(graph_of(node)) as p:
        with pytest.raises(ApprovalNeeded):
            await resumed(p)
    assert paid == ["lamp"]
    async with platform(graph_of(node)) as p:
        p.approver = lambda _: True
        await resumed(p)
    assert paid == ["lamp"] * 3


@pytest.mark.parametrize("act", [by_tool, by_effect, by_call])
async def test_acts_in_other_nodes_or_after_the_interrupt_need_no_approval(act):
    async def node(state: Order) -> None:
        await ask(state)
        await act(state)

    async with platform(graph_of(act, node)) as p:
        await resumed(p)
    assert paid == ["lamp", "lamp"]


async def test_a_tool_that_interrupts_may_have_acted_before():
    @tool
    def confirm(ref: str) -> str:
        """Pay, and then ask."""
        pay(ref)
        return interrupt("Go on?")

    async def node(state: Order) -> None:
        await confirm.ainvoke({"ref": state["ref"]})

    async with platform(graph_of(node)) as p:
        with pytest.raises(ApprovalNeeded):
            await resumed(p)
    assert paid == ["lamp"]
