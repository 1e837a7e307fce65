"""Generated programs: agents of all frameworks within each other's tools, written without any import of AIP.

A prompt is the JSON of the rounds of calls that its model is to make. Free text is never the same twice.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import random
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field
from datetime import datetime
from typing import Any

import agents
import deepagents
import pydantic_ai
from langchain.agents import create_agent
from langchain_openai import ChatOpenAI
from langgraph.func import entrypoint, task
from langgraph.graph import MessagesState, StateGraph
from langgraph.prebuilt import ToolRuntime, tools_condition
from langgraph.runtime import Runtime

from aip.testing import tool_call

LEAVES = ("note", "pay")  # The first is asynchronous, the second runs in a thread.
ledger: list[tuple[str, str]] = []
_wordings = itertools.count()


@dataclass
class Basket:
    orders: dict[str, int] = field(default_factory=dict)
    total: int = 0


def book(basket: Basket, tool: str, order: str) -> str:
    ledger.append((tool, order))
    basket.orders[order] = basket.orders.get(order, 0) + 1
    basket.total += 1
    return f"{tool} {order}"


def instructions() -> str:
    return f"It is {datetime.now():%H:%M:%S.%f}."


async def with_openai(prompt: str, basket: Basket, streams: bool = False) -> str:
    async def note(wrapper: agents.RunContextWrapper[Basket], order: str, why: str) -> str:
        await asyncio.sleep(0)
        return book(wrapper.context, "note", order)

    def pay(wrapper: agents.RunContextWrapper[Basket], order: str, why: str) -> str:
        return book(wrapper.context, "pay", order)

    async def ask(wrapper: agents.RunContextWrapper[Basket], kind: str, prompt: str) -> str:
        return await KINDS[kind](prompt, wrapper.context)

    tools: Any = [agents.function_tool(one) for one in (note, pay, ask)]
    agent = agents.Agent("clerk", instructions=instructions(), model="gpt-4o", tools=tools)
    if not streams:
        return (await agents.Runner.run(agent, prompt, context=basket)).final_output
    result = agents.Runner.run_streamed(agent, prompt, context=basket)
    async for _ in result.stream_events():
        pass
    return result.final_output


def pydantic_agent() -> Any:
    async def note(ctx: pydantic_ai.RunContext[Basket], order: str, why: str) -> str:
        await asyncio.sleep(0)
        return book(ctx.deps, "note", order)

    def pay(ctx: pydantic_ai.RunContext[Basket], order: str, why: str) -> str:
        return book(ctx.deps, "pay", order)

    async def ask(ctx: pydantic_ai.RunContext[Basket], kind: str, prompt: str) -> str:
        return await KINDS[kind](prompt, ctx.deps)

    return pydantic_ai.Agent(
        "openai:gpt-4o", instructions=instructions, deps_type=Basket, tools=[note, pay, ask]
    )


async def with_pydantic(prompt: str, basket: Basket) -> str:
    return (await pydantic_agent().run(prompt, deps=basket)).output


async def with_pydantic_in_a_thread(prompt: str, basket: Basket) -> str:
    def run() -> str:
        with asyncio.Runner() as runner:
            return runner.run(with_pydantic(prompt, basket))

    return await asyncio.to_thread(run)


def chain_tools(is_sync: bool = False) -> list[Any]:
    async def note(order: str, why: str, runtime: ToolRuntime[Basket]) -> str:
        """Note."""
        await asyncio.sleep(0)
        return book(runtime.context, "note", order)

    def pay(order: str, why: str, runtime: ToolRuntime[Basket]) -> str:
        """Pay."""
        return book(runtime.context, "pay", order)

    async def ask(kind: str, prompt: str, runtime: ToolRuntime[Basket]) -> str:
        """Ask."""
        return await KINDS[kind](prompt, runtime.context)

    return [pay] if is_sync else [note, pay, ask]


def graph_input(prompt: str) -> Any:
    return {"messages": [{"role": "user", "content": prompt}]}


async def with_langchain(prompt: str, basket: Basket, make: Any = create_agent) -> str:
    graph = make(
        ChatOpenAI(model="gpt-4o"), chain_tools(), system_prompt=instructions(), context_schema=Basket
    )
    return (await graph.ainvoke(graph_input(prompt), context=basket))["messages"][-1].text


async def with_sync_graph(prompt: str, basket: Basket) -> str:
    graph = create_agent(ChatOpenAI(model="gpt-4o"), chain_tools(is_sync=True), context_schema=Basket)
    return (await asyncio.to_thread(graph.invoke, graph_input(prompt), context=basket))["messages"][-1].text


def schemas() -> list[Any]:
    names = {"note": ("order", "why"), "pay": ("order", "why")}
    return [
        {
            "name": name,
            "parameters": {"type": "object", "properties": {one: {"type": "string"} for one in given}},
        }
        for name, given in names.items()
    ]


async def with_nodes_by_hand(prompt: str, basket: Basket) -> str:
    async def think(state: MessagesState) -> Any:
        model = ChatOpenAI(model="gpt-4o").bind_tools(schemas())
        return {"messages": [await model.ainvoke([("system", instructions()), *state["messages"]])]}

    async def tools(state: MessagesState, runtime: Runtime[Basket]) -> Any:
        calls = state["messages"][-1].tool_calls
        done = [(one["id"], book(runtime.context, one["name"], one["args"]["order"])) for one in calls]
        return {"messages": [{"role": "tool", "tool_call_id": id, "content": text} for id, text in done]}

    graph: Any = StateGraph(MessagesState, context_schema=Basket).add_node(think).add_node(tools)
    graph.add_edge("__start__", "think").add_edge("tools", "think").add_conditional_edges(
        "think", tools_condition
    )
    return (await graph.compile().ainvoke(graph_input(prompt), context=basket))["messages"][-1].text


async def with_tasks(prompt: str, basket: Basket) -> str:
    @task
    async def delegate(given: str) -> str:
        return await with_pydantic(given, basket)

    @entrypoint()
    async def flow(given: str) -> str:
        return await delegate(given)

    return await flow.ainvoke(prompt)


KINDS: dict[str, Any] = {
    "openai": with_openai,
    "openai-streamed": lambda prompt, basket: with_openai(prompt, basket, streams=True),
    "pydantic": with_pydantic,
    "pydantic-thread": with_pydantic_in_a_thread,
    "langchain": with_langchain,
    "deepagents": lambda prompt, basket: with_langchain(prompt, basket, deepagents.create_deep_agent),
    "sync-graph": with_sync_graph,
    "by-hand": with_nodes_by_hand,
    "tasks": with_tasks,
}


def generated(seed: int, width_max: int = 3) -> tuple[str, str]:
    """The framework at the top, and its prompt."""
    chance, orders = random.Random(seed), itertools.count()

    def rounds(kind: str, depth: int) -> str:
        return json.dumps(
            [
                [call(kind, depth) for _ in range(chance.choice([1, 1, width_max - 1 or 1, width_max]))]
                for _ in range(chance.randint(1, 2))
            ]
        )

    def call(kind: str, depth: int) -> list[Any]:
        if depth and kind not in ("sync-graph", "by-hand") and chance.random() < 0.5:
            inner = chance.choice(list(KINDS))
            return ["ask", {"kind": inner, "prompt": rounds(inner, depth - 1)}]
        return ["pay" if kind == "sync-graph" else chance.choice(LEAVES), {"order": f"o{next(orders)}"}]

    top = list(KINDS)[seed % len(KINDS)]
    return top, rounds(top, 2)


def leaves(prompt: str) -> Iterator[tuple[str, str]]:
    for name, given in itertools.chain.from_iterable(json.loads(prompt)):
        yield from leaves(given["prompt"]) if name == "ask" else [(name, given["order"])]


def delegations(prompt: str) -> int:
    calls = itertools.chain.from_iterable(json.loads(prompt))
    return sum(1 + delegations(given["prompt"]) for name, given in calls if name == "ask")


def expected(prompt: str) -> Counter[tuple[str, str]]:
    return Counter(leaves(prompt))


def obedient(request: dict[str, Any]) -> Any:
    messages = request["messages"]
    prompt = next(one["content"] for one in messages if one["role"] == "user")
    left = json.loads(prompt)[sum(bool(one.get("tool_calls")) for one in messages) :]
    wording = f"wording {next(_wordings)}"
    if not left:
        return f"Done, in {wording}."
    return [
        tool_call(name, **given, **({} if name == "ask" else {"why": wording})) for name, given in left[0]
    ]
