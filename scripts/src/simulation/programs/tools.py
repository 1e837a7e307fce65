"""Generated tool calls through `LLMAgent` and the three adapters: `scripts/simulate tools`.

The model never says the same twice: each answer has new sites, for some tools at once. Its last request must have the result of
each act in the ledger, so an answer that was acted on and then replaced shows. Frameworks use threads, so this runs on the real
clock, and a seed repeats its calls but not each race.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import logging
import random
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import patch

import aip
from aip.adapters import current_context
from aip.models.scripted import ScriptedModel, tool_call
from simulation.simulate import Result

from . import payments, result_of
from .driver import Driver
from .loading import loaded
from .spelling import Spelling
from .world import Declined, World

PACE = 0.02  # Of the world's delays.
REQUESTS_MAX = 200
BANK = ["bank.pay", "bank.refund"]
TOOLS = ("pay", "refund", "refund", "stamp", "trade")
TILL_CALLS = (("approved", 1), ("counted", 2), ("approved_work", 3), ("counted_work", 4))
RAISING_EVERY = 4  # One in so many seeds of a framework has effects that act and then raise.

Tool = Callable[[int], Awaitable[str]]


def simulate(seed: int, *, verbose: bool = False) -> Result:
    build = FRAMEWORKS[seed % len(FRAMEWORKS)]
    if seed // len(FRAMEWORKS) % RAISING_EVERY == RAISING_EVERY - 1:
        return _simulate_raising(seed, build)
    world = World(seed, PACE)
    rounds, sites = random.Random(seed).randint(1, 3), itertools.count(2, 2)
    read: dict[int, str] = {}
    together: list[set[int]] = []

    def think(request: dict[str, Any]) -> Any:
        rng, messages = world.rng("model"), request["messages"]
        world.interrupt()
        answers = [one["tool_calls"] for one in messages if one.get("tool_calls")]
        asked = {
            call["id"]: json.loads(call["function"]["arguments"])["site"] for some in answers for call in some
        }
        read.clear()
        read.update({asked[one["tool_call_id"]]: one["content"] for one in messages if one["role"] == "tool"})
        if len(answers) >= rounds:
            return f"Done, {rng.random()}."
        calls = [(rng.choice(TOOLS), next(sites)) for _ in range(rng.randint(1, 4))]
        world.note(f"the model calls {calls}")
        together.append({site for name, site in calls if name == "refund"})
        return [tool_call(name, site=site) for name, site in calls]

    driver = Driver(
        seed,
        world,
        [build(_own_tools(world), BANK)],
        ScriptedModel("writer", *[think] * REQUESTS_MAX),
    )
    world.says_failed = True

    async def judged() -> str:
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)  # Of the tasks of crashed cells.
        code, outcome = await driver.settle(
            random.Random(seed).choice(("ask", "ask_stream")), prompt="Go on."
        )
        world.check("live", code == "done", f"ends in {code}: {outcome}")
        for site, token in world.acted.items():
            told = read.get(site - site % 2)
            world.check(
                "W1", token in (told or ""), f"{site} has acted as {token}, and the model reads {told}"
            )
        world.check(
            "W15", bool(driver.injected) or not world.cut_off, f"the acts {world.cut_off} were cut off"
        )
        for some in together:
            first = next((shown for shown in driver.shown if shown & some), some)
            world.check("W15", some <= first, f"of the approvals {some}, people see {first}")
        return code

    with (
        patch.object(logging.getLogger("aip.agent"), "disabled", True),
        patch.object(logging.getLogger("aip.failure"), "disabled", True),
    ):
        return result_of(seed, build.__name__, driver, asyncio.run(judged()))


def _simulate_raising(seed: int, build: Callable[[list[Tool], list[str]], Any]) -> Result:
    """Let a model insist on calls whose effects may act and then raise, under an approval and under a sum."""
    world, rounds = payments.Ledger(seed, PACE), random.Random(seed).randint(2, 4)

    def think(request: dict[str, Any]) -> Any:
        rng = world.rng("model")
        world.interrupt()
        if sum(bool(message.get("tool_calls")) for message in request["messages"]) >= rounds:
            return "Done."
        calls = rng.sample(TILL_CALLS, rng.randint(1, 3))
        world.note(f"the model calls {calls}")
        return [tool_call(name, site=site) for name, site in calls]

    async def judged() -> str:
        asyncio.get_running_loop().set_exception_handler(lambda *_: None)
        code, outcome = await driver.settle("ask", prompt="Go on.")
        world.check("live", code == "done", f"ends in {code}: {outcome}")
        return code

    with (
        loaded(payments.source((), Spelling(seed)), True, w=lambda: world, **payments.NAMES) as module,
        patch.object(logging.getLogger("aip.agent"), "disabled", True),
        patch.object(logging.getLogger("aip.failure"), "disabled", True),
    ):
        desk, model = (
            build(_own_tools(world), ["till"]),
            ScriptedModel("writer", *[think] * REQUESTS_MAX),
        )
        driver = payments.Approving(seed, world, [desk], module.Till, model, has_rules=True)
        return result_of(seed, build.__name__, driver, asyncio.run(judged()))


def _own_tools(world: World) -> list[Tool]:
    async def stamp(site: int) -> str:
        """Do an effect."""
        try:
            return str(await current_context().effect("stamp", world.act, site))
        except (Declined, aip.EffectFailed) as error:
            return str(error)

    async def trade(site: int) -> str:
        """Do an effect, then a call that needs an approval."""
        first = await stamp(site)
        try:
            return f"{first} {await current_context().call('bank', 'refund', {'site': site + 1})}"
        except Exception as error:  # noqa: BLE001 - as careless as tools are
            return f"{first} {error}"

    return [stamp, trade]


def llm_agent(own: list[Tool], outside: list[str]) -> Any:
    class Desk(aip.LLMAgent):
        model, tools = "writer", outside

        @aip.capability
        async def stamp(self, site: int) -> str:
            return await own[0](site)

        @aip.capability(durable=True)
        async def trade(self, site: int) -> str:
            return await own[1](site)

    return Desk


def pydantic_ai(own: list[Tool], outside: list[str]) -> Any:
    from pydantic_ai import Agent

    from aip.adapters.pydantic_ai import agent_of

    return agent_of(Agent(tools=own), tools=outside)


def openai_agents(own: list[Tool], outside: list[str]) -> Any:
    from aip.adapters.openai_agents import agent_of, sdk

    return agent_of(sdk().Agent(name="desk", tools=[sdk().function_tool(one) for one in own]), tools=outside)


def langgraph(own: list[Tool], outside: list[str]) -> Any:
    from langgraph.graph import START, MessagesState, StateGraph
    from langgraph.prebuilt import ToolNode, tools_condition

    from aip.adapters.langgraph import agent_of

    def build(model: Any, tools: list[Any]) -> Any:
        thinks = model.bind_tools([*tools, *own])

        async def think(state: Any) -> dict[str, Any]:
            return {"messages": [await thinks.ainvoke(state["messages"])]}

        graph = (
            StateGraph(MessagesState)
            .add_node(think)
            .add_node(ToolNode([*tools, *own], handle_tool_errors=True))
        )
        return (
            graph.add_edge(START, "think")
            .add_conditional_edges("think", tools_condition)
            .add_edge("tools", "think")
            .compile()
        )

    return agent_of(build, tools=outside)


FRAMEWORKS = (llm_agent, pydantic_ai, openai_agents, langgraph)
