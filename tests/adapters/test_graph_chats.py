"""A chat is a thread of its graph: state, interrupts, breakpoints, and the text of the answer."""

from __future__ import annotations

import asyncio
import base64
import operator
from collections import Counter, OrderedDict, deque
from dataclasses import dataclass
from datetime import datetime
from pathlib import Path
from typing import Annotated, Any, NamedTuple
from zoneinfo import ZoneInfo

import msgspec
import pytest
from adapter_kit import react
from chat_kit import AGENT, Chat, chat
from langchain.agents import create_agent
from langchain_core.messages import RemoveMessage, ToolMessage
from langchain_core.tools import InjectedToolCallId, tool
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.checkpoint.serde.jsonplus import JsonPlusSerializer
from langgraph.config import get_config
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Command, interrupt
from model_kit import model
from pydantic import BaseModel
from scripted_server import Say, scripted

from aip.adapters import current_context
from aip.adapters.langgraph import agent_of, plan_model
from aip.errors import AgentFailed, ApprovalDenied, InputNeeded, UsageError
from aip.testing import configured, platform

MODEL = plan_model()


@dataclass
class Item:
    name: str


class State(MessagesState):
    basket: Annotated[list[Any], operator.add]


class OwnSaver(InMemorySaver):
    pass


def line(*nodes: Any, state: Any = State, **options: Any) -> Any:
    named = [(f"node{place}", node) for place, node in enumerate(nodes)]
    return (
        StateGraph(state, input_schema=MessagesState)
        .add_sequence(named)
        .add_edge(START, "node0")
        .compile(**options)
    )


def says(text: Any) -> dict[str, Any]:
    return {"messages": [("assistant", str(text))]}


def add(state: Any) -> Any:
    item = Item(state["messages"][-1].content)
    return Command(update={"basket": [item], **says([one.name for one in (*state["basket"], item)])})


def summarise(state: Any) -> Any:
    return {
        "basket": [len(state["messages"])],
        "messages": [RemoveMessage(one.id) for one in state["messages"][:-2]],
    }


GRAPHS = {
    "a reducer": lambda: line(add),
    "a checkpointer in memory": lambda: line(add, checkpointer=InMemorySaver()),
    "another checkpointer": lambda: line(add, checkpointer=OwnSaver()),
    "a subgraph that remembers": lambda: line(line(add, checkpointer=True), state=MessagesState),
    "a subgraph that does not": lambda: line(line(add), state=MessagesState),
    "removed messages": lambda: line(summarise, lambda state: says(state["basket"])),
    "the id of the thread": lambda: line(
        lambda _: {"basket": [get_config()["configurable"]["thread_id"]]},
        lambda state: says(len(set(state["basket"]))),
    ),
}


@pytest.mark.parametrize("name", GRAPHS)
async def test_graph_state_persists_across_turns_as_in_a_thread(name: str) -> None:
    alone = GRAPHS[name]().copy({"checkpointer": InMemorySaver()})
    async with chat(agent_of(GRAPHS[name]())) as talk:
        for prompt in ("lamp", "mug", "mug", "pen"):
            expected = await alone.ainvoke({"messages": [("user", prompt)]}, {"thread_id": "t"})
            assert await talk.say(prompt) == expected["messages"][-1].content


class Slot(NamedTuple):
    due: datetime


class Booking(BaseModel):
    due: datetime


async def test_the_values_of_the_state_keep_their_types_in_the_next_turn() -> None:
    due = datetime(2027, 3, 13, 9, tzinfo=ZoneInfo("America/New_York"))
    values = [(1, 2), Counter("aab"), OrderedDict(a=1), deque([1], 2), due, {(12, "A")}, {(1, 2): 3}]
    values += [Item(due), Booking(due=due), Slot(due)]
    graph = line(lambda state: {"basket": [] if state["basket"] else values}, lambda s: says(s["basket"]))
    async with chat(agent_of(graph)) as talk:
        assert [await talk.say("Hello."), await talk.say("Again.")] == [str(values)] * 2
    # An earlier release reads the state with LangGraph's serializer.
    earlier = JsonPlusSerializer(allowed_msgpack_modules=None)
    state = earlier.loads_typed(("msgpack", base64.b64decode(talk.state["values"])))
    assert state[""]["basket"][:5] == [[1, 2], {"a": 2, "b": 1}, {"a": 1}, deque([1]), due]


async def test_a_caller_with_its_own_history_passes_the_state_back_in_extra() -> None:
    async with chat(agent_of(line(add))) as talk:
        *_, first = await talk.platform.call("support/a", "ask_stream", prompt="lamp", history=[])
        history = [
            {"role": "user", "content": "lamp"},
            {"role": "assistant", "content": "x", "extra": first["extra"]},
        ]
        *_, second = await talk.platform.call("support/a", "ask_stream", prompt="mug", history=history)
    assert second["answer"] == "['lamp', 'mug']"


async def test_a_state_that_names_a_function_does_not_call_it(tmp_path: Path) -> None:
    call = msgspec.msgpack.Ext(0, msgspec.msgpack.encode(("os", "mkdir", str(tmp_path / "made"))))
    async with chat(agent_of(line(lambda state: says(len(state["basket"]))))) as talk:
        await talk.say("Hello.")
        talk.state["values"] = base64.b64encode(msgspec.msgpack.encode({"": {"basket": [call]}})).decode()
        assert await talk.say("Again.") == "1"
    assert not (tmp_path / "made").exists()


async def test_a_turn_that_fails_keeps_the_state_of_its_finished_nodes() -> None:
    async with chat(agent_of(line(add, lambda _: 1 / 0))) as talk:
        parts = []
        try:
            async for part in talk.platform.stream(AGENT, "ask_stream", prompt="lamp", history=[]):
                parts.append(part)
        except AgentFailed:
            pass
    assert b"lamp" in base64.b64decode(parts[-1]["state"]["values"])


async def test_checkpoints_do_not_grow_with_the_history() -> None:
    async with chat(agent_of(react)) as talk:
        store: Any = talk.platform.checkpoints
        save, sizes = store.save, list[int]()

        async def counted(*arguments: Any) -> None:
            sizes[-1] += len(arguments[-1])
            await save(*arguments)

        store.save = counted
        for _ in range(20):
            sizes.append(0)
            await talk.say("word " * 100)
    assert sizes[19] <= 1.05 * sizes[1]


@pytest.mark.parametrize(
    "wrapped", [lambda graph: graph, line, lambda graph: graph.copy({"checkpointer": OwnSaver()})]
)
async def test_each_interrupt_gets_its_own_answer_and_nothing_is_done_twice(wrapped: Any) -> None:
    done = []

    async def ask(state: Any) -> Any:
        draft = await MODEL.ainvoke("Draft it.")
        await current_context().effect("note", done.append, draft.content)
        first, own = interrupt("Go on?"), await current_context().question("Why?")
        return says([first, own, interrupt("Go on?"), interrupt({"how": "many"}, response_schema=int)])

    async with chat(agent_of(wrapped(line(ask))), "A first draft.") as talk:
        assert await talk.say("Go.", ["yes", "so", '{"a": 1}', 3]) == "['yes', 'so', {'a': 1}, 3]"
    assert (talk.questions, done) == (["Go on?", "Why?", "Go on?", '{"how": "many"}'], ["A first draft."])


@pytest.mark.parametrize("wrapped", [lambda graph: graph, line], ids=["graph", "subgraph"])
async def test_parallel_nodes_ask_once_for_each_interrupt(wrapped: Any) -> None:
    graph: Any = StateGraph(State)
    graph.add_node("a", lambda _: interrupt("a") and None)
    graph.add_node("b", lambda _: says(interrupt("b") + interrupt("c") + interrupt("d")))
    async with chat(agent_of(wrapped(graph.add_edge(START, "a").add_edge(START, "b").compile()))) as talk:
        assert await talk.say("Go.", "xxyz") == "xyz"
    assert sorted(talk.questions) == list("abcd")


@pytest.mark.parametrize("wrapped", [lambda graph: graph, line], ids=["graph", "subgraph"])
async def test_calls_of_one_tool_node_get_their_own_answers_and_run_once(wrapped: Any) -> None:
    done = []

    @tool
    async def refund(order: str, id: Annotated[str, InjectedToolCallId]) -> Any:
        """Pay an order back."""
        await asyncio.sleep(0.05 if order == "slow" else 0)
        done.append((order, "" if order == "slow" else interrupt(order)))
        return Command(update={"messages": [ToolMessage("refunded", tool_call_id=id)]})

    async with chat(agent_of(wrapped(react(MODEL, [refund])))) as talk:
        await talk.say("do: refund=A+refund=slow+refund=B+refund=C", "xyz")
    assert sorted(done) == sorted([("slow", ""), *zip(talk.questions, "xyz", strict=True)])


async def test_an_interrupt_in_a_durable_message_becomes_a_question() -> None:
    async with chat(agent_of(line(lambda _: says(interrupt("Really?"))))) as talk:
        with pytest.raises(InputNeeded, match="Really"):
            await talk.platform.call(
                "support/a", "ask", prompt="Go.", fields={"labels": (("message", "m-1"),)}
            )


@pytest.mark.matrix
@pytest.mark.parametrize("wrapped", [lambda graph: graph, line], ids=["graph", "subgraph"])
@pytest.mark.parametrize("stop", [{"interrupt_before": ["tools"]}, {"interrupt_after": ["think"]}], ids=str)
async def test_a_breakpoint_is_an_approval(stop: Any, wrapped: Any) -> None:
    done = []

    @tool
    def refund(order: str) -> None:
        """Pay an order back."""
        done.append(order)

    async with chat(agent_of(wrapped(react(MODEL, [refund]).builder.compile(**stop)))) as talk:
        await talk.say("do: refund=A refund=B")
        with pytest.raises(ApprovalDenied):
            await talk.say("do: refund=bad")
    assert (done, len(talk.platform.approvals)) == (["A", "B"], 3)


async def reply(state: Any) -> Any:
    return {"messages": [await MODEL.ainvoke(state["messages"])]}


async def classify_and_reply(state: Any) -> Any:
    await reply(state)
    return await reply(state)


async def rewrite_and_reply(state: Any) -> Any:
    await MODEL.ainvoke("Write a query.")
    return await reply(state)


@pytest.mark.parametrize(
    ("nodes", "first"),
    [
        ((reply, reply), "A first draft."),
        ((line(reply), line(reply)), "A first draft."),
        ((classify_and_reply,), "BILLING"),
        ((rewrite_and_reply,), "late invoices"),
    ],
)
async def test_only_the_answer_is_streamed(nodes: Any, first: str) -> None:
    async with chat(agent_of(line(*nodes)), first, "On its way.") as talk:
        await talk.say("My invoice?")
    assert talk.deltas == ["On ", "its ", "way."]


async def test_cut_arguments_run_no_tool_and_the_chat_goes_on() -> None:
    paid = []

    def pay(usd: int) -> str:
        """Pay."""
        paid.append(usd)
        return "paid"

    clerk = configured(agent_of(create_agent(MODEL, [pay])), "support")
    calls = [Say(calls=(("pay", given),)) for given in ('{"usd":15', {"usd": 1500})]
    with scripted(*calls, Say("It is done.")) as server:
        async with platform(clerk, model(server)) as p:
            talk = Chat(p, server)
            await talk.say("Pay 1500.")
            assert paid == []
            assert await talk.say("Try again.") == "It is done."
    messages = talk.requests[-1]["messages"]
    ids = [call["id"] for message in messages for call in message.get("tool_calls") or ()]
    assert (paid, ids) == (
        [1500],
        [message["tool_call_id"] for message in messages if message["role"] == "tool"],
    )


async def test_a_kept_subgraph_that_interrupts_on_its_second_visit_is_refused(caplog: Any) -> None:
    inner: Any = StateGraph(State).add_node("asks", lambda _: says(interrupt("Go on?")))
    outer: Any = StateGraph(State).add_node("visit", inner.add_edge(START, "asks").compile(checkpointer=True))
    outer.add_edge(START, "visit").add_conditional_edges("visit", lambda state: "visit")
    async with chat(agent_of(outer.compile())) as talk:
        with pytest.raises(UsageError, match="on its second visit"):
            await talk.say("Go.", ["yes", "yes"])
    assert "loses its state at each wait" in caplog.text
