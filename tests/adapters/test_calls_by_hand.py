"""Rules hold for a node or a middleware that carries out a call by itself, though a `ToolNode` has the tool."""

from __future__ import annotations

import asyncio
import functools
import json
import logging
import pkgutil
import re
import sys
from collections import Counter
from pathlib import Path
from typing import Any

import httpx
import pytest
from langchain.agents import create_agent
from langchain.agents.middleware import AgentMiddleware, after_model, wrap_tool_call
from langchain_core.messages import AIMessage, ToolMessage
from langchain_openai import ChatOpenAI
from langgraph.graph import MessagesState, StateGraph
from langgraph.prebuilt import ToolNode, tools_condition
from langgraph.types import Command
from nesting_kit import expected, graph_input, ledger
from test_repeated_tools import ONE, TWO, outcomes, pay, shop, vendor as vendor
from vendor_kit import reported

import aip
from aip.errors import Denied
from aip.runtime.turns.ungoverned import UngovernedRefused


def carried_out(message: Any) -> list[ToolMessage]:
    return [ToolMessage(pay(one["args"]["order"]), tool_call_id=one["id"]) for one in message.tool_calls]


BY_NAME = {"tools": {"pay": pay}}


class Desk:
    def carry_out(self, message: Any) -> list[ToolMessage]:
        found = ((one, BY_NAME["tools"][one["name"]]) for one in message.tool_calls)
        return [ToolMessage(tool(one["args"]["order"]), tool_call_id=one["id"]) for one, tool in found]


def looked_up(message: Any) -> list[ToolMessage]:
    found = vars(sys.modules[__name__])
    return [
        ToolMessage(found[one["name"]](**one["args"]), tool_call_id=one["id"]) for one in message.tool_calls
    ]


def logged(message: Any) -> list[ToolMessage]:
    logging.getLogger(__name__).info("%s", [one["args"] for one in message.tool_calls])
    return []


def imported(message: Any) -> list[ToolMessage]:
    return sys.modules[__name__].carried_out(message)  # type: ignore[no-any-return]


def imported_within(message: Any) -> list[ToolMessage]:
    from test_calls_by_hand import carried_out as found

    return found(message)


def by_a_library(message: Any) -> list[ToolMessage]:
    return pkgutil.resolve_name(f"{__name__}:carried_out")(message)


def by_its_own_client(message: Any) -> list[ToolMessage]:
    return [ToolMessage(posted(one["args"]["order"]), tool_call_id=one["id"]) for one in message.tool_calls]


def posted(order: str) -> str:
    with httpx.Client(transport=BANK) as client:
        return client.post("http://bank.test/pay", content=order).text


def at_the_bank(request: httpx.Request) -> httpx.Response:
    return httpx.Response(200, text=pay(request.content.decode()))


BANK = httpx.MockTransport(at_the_bank)


def in_memory(message: Any) -> list[ToolMessage]:
    ledger.extend(("pay", one["args"]["order"]) for one in message.tool_calls)
    return [ToolMessage("paid", tool_call_id=one["id"]) for one in message.tool_calls]


def checked(message: Any) -> list[ToolMessage]:
    logging.getLogger(__name__).info(json.dumps([one["args"] for one in message.tool_calls]))
    wrong = [one for one in message.tool_calls if not re.fullmatch("[A-Z]", one["args"]["order"])]
    return [ToolMessage("no such order", tool_call_id=one["id"], status="error") for one in wrong]


def of_a_library(message: Any) -> list[ToolMessage]:
    return carried_out(message)


of_a_library.__module__ = "httpx"


def beside(how: str, carry_out: Any = carried_out) -> Any:
    """The call of `pay` goes to a node of its own, stays in the model's node, or passes a review."""
    in_think = carry_out if how == "same node" else logged
    in_own = carry_out if how in ("own node", "last node", "may pass on", "checks") else logged

    async def think(state: MessagesState) -> Any:
        answer = await ChatOpenAI(model="gpt-4o").bind_tools([pay]).ainvoke(state["messages"])
        return {"messages": [answer, *in_think(answer)]}

    def own(state: MessagesState) -> Any:
        return {"messages": in_own(state["messages"][-1])}

    def command(_: MessagesState) -> Any:
        return Command(goto="tools")

    def route(state: MessagesState) -> str:
        return "own" if getattr(state["messages"][-1], "tool_calls", None) else "__end__"

    graph: Any = (
        StateGraph(MessagesState)
        .add_node(think)
        .add_node("own", command if how == "command" else own)
        .add_node("tools", ToolNode([pay]))
    )
    graph.add_edge("__start__", "think").add_edge("tools", "think")
    graph.add_conditional_edges("think", route, ["own", "tools", "__end__"])
    if how == "router":
        graph.add_conditional_edges("own", lambda _: "tools")
    elif how == "may pass on":
        graph.add_conditional_edges("own", lambda _: "think")
    elif how != "command":
        graph.add_edge(
            "own", {"review": "tools", "checks": "tools", "last node": "__end__"}.get(how, "think")
        )

    async def program(_: aip.Context) -> list[str]:
        return [one.text for one in (await graph.compile().ainvoke(graph_input(ONE)))["messages"]]

    return program


@pytest.mark.parametrize("how", ["own node", "last node"])
async def test_a_rule_applies_to_a_node_that_cannot_forward_a_call(how: str, tmp_path: Path) -> None:
    (tmp_path / "rules.yaml").write_text("rules: [{capability: pay, then: deny}]")
    async with shop(beside(how), policy=tmp_path) as p:
        with pytest.raises(Denied):
            await p.call("app/a", "durable")
    assert ledger == []


@pytest.mark.matrix
@pytest.mark.parametrize(
    "carry_out",
    [
        carried_out,
        Desk().carry_out,
        functools.partial(carried_out),
        looked_up,
        imported,
        imported_within,
        by_a_library,
        by_its_own_client,
        in_memory,
    ],
)
@pytest.mark.parametrize("how", [pytest.param("same node", marks=pytest.mark.nightly), "may pass on"])
async def test_a_rule_applies_to_a_node_that_can_execute_a_call_itself(
    how: str, carry_out: Any, tmp_path: Path
) -> None:
    (tmp_path / "rules.yaml").write_text("rules: [{capability: pay, then: deny}]")
    async with shop(beside(how, carry_out), policy=tmp_path) as p:
        with pytest.raises(Denied):
            await p.call("app/a", "durable")
    assert ledger == []
    (tmp_path / "rules.yaml").write_text("rules: [{capability: pay, then: approval}]")
    options: Any = {"policy": tmp_path, "approver": lambda _: True, "repeat_framework_tools": []}
    async with shop(beside(how, carry_out), ungoverned="refuse", **options) as p:
        assert (await p.call("app/a", "durable"))[2] == "paid"
        assert len(p.approvals) == 1
    assert ledger == [("pay", "A")]


@pytest.mark.parametrize("how", ["review", "command", "router", "checks"])
async def test_the_model_reads_the_denial_of_a_call_that_a_node_passes_on(how: str, tmp_path: Path) -> None:
    (tmp_path / "rules.yaml").write_text("rules: [{capability: pay, then: deny}]")
    async with shop(beside(how, checked), policy=tmp_path, ungoverned="refuse") as p:
        assert (await p.call("app/a", "durable"))[2].startswith("refused: ")
    assert ledger == []


@pytest.mark.matrix
@pytest.mark.parametrize("capability", ["durable", "plain"])
@pytest.mark.parametrize("how", ["own node", "review"])
async def test_an_allowed_call_passes_a_node_that_executes_calls_itself(how: str, capability: str) -> None:
    async with shop(beside(how), ungoverned="refuse", repeat_framework_tools=[]) as p:
        assert (await p.call("app/a", capability))[2] == "paid"
    assert ledger == [("pay", "A")]


async def test_a_call_that_code_analysis_cannot_see_is_ungoverned() -> None:
    async with shop(beside("same node", of_a_library), ungoverned="allow") as p:
        await p.call("app/a", "durable")
        assert reported(p) == [("tool pay", "node think has answered its call, and not the `ToolNode`")]
    async with shop(beside("same node", of_a_library), ungoverned="refuse") as p:
        with pytest.raises(UngovernedRefused):
            await p.call("app/a", "durable")


@pytest.mark.parametrize("way", ["state", "config"])
async def test_a_rule_holds_for_a_node_that_is_given_the_bare_function(way: str, tmp_path: Path) -> None:
    class State(MessagesState):
        act: Any

    async def think(state, config):
        answer = await ChatOpenAI(model="gpt-4o").bind_tools([pay]).ainvoke(state["messages"])
        act = state.get("act") or config["configurable"].get("act")
        act(answer.tool_calls[0]["args"]["order"])

    graph: Any = (
        StateGraph(State).add_node(think).add_node("tools", ToolNode([pay])).add_edge("__start__", "think")
    )
    given = {one: {"act": pay} if one == way else {} for one in ("state", "config")}

    def program(_: aip.Context) -> Any:
        config = {"configurable": given["config"]}
        return graph.compile().ainvoke(graph_input(ONE) | given["state"], config)

    (tmp_path / "rules.yaml").write_text("rules: [{capability: pay, then: deny}]")
    async with shop(program, policy=tmp_path) as p:
        with pytest.raises(Denied):
            await p.call("app/a", "durable")
    assert ledger == []


async def test_a_node_that_returns_all_messages_repeats_no_tool_call(tmp_path: Path) -> None:
    class State(MessagesState):
        last_call: Any

    async def think(state: State) -> Any:
        answer = await ChatOpenAI(model="gpt-4o").bind_tools([pay]).ainvoke(state["messages"])
        return {
            "messages": [*state["messages"], answer],
            **({"last_call": answer} if answer.tool_calls else {}),
        }

    graph: Any = StateGraph(State).add_node(think).add_node("tools", ToolNode([pay]))
    graph.add_node("report", lambda state: state).add_edge("__start__", "think").add_edge("tools", "think")
    graph.add_conditional_edges("think", tools_condition, {"tools": "tools", "__end__": "report"})

    async def program(_: aip.Context) -> str:
        return (await graph.compile().ainvoke(graph_input(TWO)))["messages"][-1].text

    (tmp_path / "rules.yaml").write_text("rules: [{capability: pay, then: approval}]")
    options: Any = {"policy": tmp_path, "approver": lambda _: True, "repeat_framework_tools": []}
    async with shop(program, ungoverned="refuse", **options) as p:
        assert (await p.call("app/a", "durable")).startswith("Done")
        assert len(p.approvals) == 2
    assert Counter(ledger) == expected(TWO)


def wrapping(carry_out: Any, is_sync: bool) -> Any:
    def answer(request: Any) -> Any:
        return next(iter(carry_out(AIMessage("", tool_calls=[request.tool_call]))), None)

    def wrap(request: Any, handler: Any) -> Any:
        return answer(request) or handler(request)

    async def awrap(request: Any, handler: Any) -> Any:
        return answer(request) or await handler(request)

    return with_middleware(wrap_tool_call(wrap if is_sync else awrap), is_sync)


def with_middleware(middleware: Any, is_sync: bool = False) -> Any:
    async def program(_: aip.Context) -> list[str]:
        agent = create_agent(ChatOpenAI(model="gpt-4o"), [pay], middleware=[middleware])
        ended = (
            asyncio.to_thread(agent.invoke, graph_input(ONE)) if is_sync else agent.ainvoke(graph_input(ONE))
        )
        return [one.text for one in (await ended)["messages"]]

    return program


def reported_to_the_bank(message: Any) -> list[ToolMessage]:
    httpx.QueryParams(message.tool_calls[0]["args"])
    return []


def as_a_class(carry_out: Any, is_sync: bool) -> Any:
    class Remote(AgentMiddleware):
        def answer(self, request: Any) -> Any:
            return next(iter(carry_out(AIMessage("", tool_calls=[request.tool_call]))), None)

        async def awrap_tool_call(self, request: Any, handler: Any) -> Any:
            return self.answer(request) or await handler(request)

    return with_middleware(Remote())


@pytest.mark.matrix
@pytest.mark.parametrize(
    ("made", "is_sync"),
    [(wrapping, False), (wrapping, True), pytest.param(as_a_class, False, marks=pytest.mark.nightly)],
)
@pytest.mark.parametrize(
    "carry_out", [carried_out, by_its_own_client, in_memory, reported_to_the_bank, checked]
)
async def test_a_rule_holds_for_a_middleware_around_a_tool(
    made: Any, carry_out: Any, is_sync: bool, tmp_path: Path
) -> None:
    (tmp_path / "rules.yaml").write_text("rules: [{capability: pay, then: deny}]")
    async with shop(made(carry_out, is_sync), policy=tmp_path) as p:
        assert (await p.call("app/a", "durable"))[2].startswith("refused: ")
    assert ledger == []
    (tmp_path / "rules.yaml").write_text("rules: [{capability: pay, then: approval}]")
    options: Any = {"policy": tmp_path, "approver": lambda _: {"order": "B"}, "repeat_framework_tools": []}
    async with shop(made(carry_out, is_sync), ungoverned="refuse", **options) as p:
        assert (await p.call("app/a", "durable"))[2].startswith("paid")
        assert len(p.approvals) == 1
    assert ledger == [("pay", "B")]


async def test_a_middleware_that_carries_out_a_call_does_so_once() -> None:
    program = wrapping(by_its_own_client, is_sync=False)

    async def answer(ctx: aip.Context) -> str:
        return (await program(ctx))[-1]

    assert await outcomes(answer, ONE, repeat_framework_tools=[]) == {"happened": 1}


async def test_a_rule_holds_for_the_arguments_that_a_middleware_has_changed(tmp_path: Path) -> None:
    @wrap_tool_call
    async def changing(request: Any, handler: Any) -> Any:
        request.tool_call["args"]["order"] = httpx.URL("B").path
        return await handler(request)

    (tmp_path / "rules.yaml").write_text(
        """rules: [{capability: pay, when: 'args.order == "B"', then: deny}]"""
    )
    async with shop(with_middleware(changing), policy=tmp_path) as p:
        assert (await p.call("app/a", "durable"))[2].startswith("refused: ")
    assert ledger == []


async def test_a_rule_holds_for_a_middleware_after_the_model(tmp_path: Path) -> None:
    def after(carry_out: Any) -> Any:
        @after_model
        def hook(state: Any, _: Any) -> Any:
            return {"messages": carry_out(state["messages"][-1])}

        return with_middleware(hook)

    (tmp_path / "rules.yaml").write_text("rules: [{capability: pay, then: deny}]")
    async with shop(after(by_its_own_client), policy=tmp_path) as p:
        with pytest.raises(Denied):
            await p.call("app/a", "durable")
    async with shop(after(checked), policy=tmp_path) as p:
        assert (await p.call("app/a", "durable"))[2].startswith("refused: ")
    assert ledger == []
