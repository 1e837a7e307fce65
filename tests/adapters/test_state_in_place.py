"""A replay keeps what a node has changed in its graph's state in place (semantics W22)."""

import asyncio
import threading
from collections import OrderedDict, deque
from dataclasses import dataclass
from types import SimpleNamespace
from typing import Any

import pytest
from langchain_core.messages import AIMessage, HumanMessage
from langgraph.graph import START, MessagesState, StateGraph

import aip
from aip.adapters import current_context
from aip.adapters.langchain.langgraph_in_place import InPlaceChanges
from aip.runtime.transcripts.transcript import StepsDiverged
from aip.testing import configured, platform


@dataclass
class Cart:
    usd: int


class State(MessagesState):
    data: dict[str, Any]


class Boss(aip.Agent):
    @aip.capability(approval=aip.Approval("role:editor"))
    async def sign(self) -> None:
        pass


def new_state() -> dict[str, Any]:
    data = {"items": [Cart(1), Cart(2), Cart(3)], "seats": {1}, "last": deque([1, 2], 2), "gone": 0}
    return {"messages": [HumanMessage("card 4111")], "data": data | {"recent": OrderedDict(a=1, b=2)}}


def redact(state: Any) -> None:
    state["messages"][0].content = "[card]"


def append_and_return(state: Any) -> Any:
    state["messages"].append(AIMessage("Hello."))
    return state


def rearrange(state: Any) -> None:
    data = state["data"]
    data["items"][1].usd += 10
    data["items"].pop(0)
    data["seats"].add((12, "A"))
    data["last"].append(3)
    data["recent"].move_to_end("a")
    data["new"] = data.pop("gone")


async def sign(state: Any) -> None:
    await current_context().call("boss", "sign")


def line(*nodes: Any) -> Any:
    return StateGraph(State).add_sequence(nodes).add_edge(START, nodes[0].__name__).compile()


def shown(state: Any) -> str:
    return repr([[message.content for message in state["messages"]], state["data"]])


async def after_a_replay(graph: Any) -> Any:
    class Desk(aip.Agent):
        @aip.capability(durable=True)
        async def run(self) -> str:
            return shown(await graph.ainvoke(new_state()))

    async with platform(configured(Desk, "desk"), Boss, approver=lambda _: True) as p:
        return await p.call("desk/a", "run")


@pytest.mark.parametrize("node", [redact, append_and_return, rearrange])
async def test_a_replay_ends_with_the_state_that_langgraph_alone_gives(node: Any) -> None:
    assert await after_a_replay(line(node, sign)) == shown(await line(node).ainvoke(new_state()))


def side_by_side(*nodes: Any) -> Any:
    graph = StateGraph(State)
    for node in nodes:
        graph.add_node(node).add_edge(START, node.__name__)
    return graph.compile()


async def test_a_replay_stops_if_a_finished_and_a_waiting_node_have_changed_the_same_list() -> None:
    async def add(state: Any) -> None:
        state["data"]["items"].append("first")

    async def sign_and_add(state: Any) -> None:
        await sign(state)
        state["data"]["items"].append("second")

    with pytest.raises(StepsDiverged, match="changed in place"):
        await after_a_replay(side_by_side(add, sign_and_add))


async def test_a_change_beside_a_waiting_node_is_restored() -> None:
    assert "[card]" in await after_a_replay(side_by_side(redact, sign))


async def test_a_change_that_a_parallel_node_has_seen_is_made_once() -> None:
    async def add_and_sign(state: Any) -> None:
        await asyncio.sleep(0.05)
        state["data"]["items"].append("added")
        await sign(state)

    async def bystander(state: Any) -> None:
        while "added" not in state["data"]["items"]:
            await asyncio.sleep(0.01)

    assert (await after_a_replay(side_by_side(bystander, add_and_sign))).count("added") == 1


async def test_a_change_that_cannot_be_recorded_stops_the_replay() -> None:
    def connect(state: Any) -> None:
        state["data"]["lock"] = threading.Lock()

    with pytest.raises(StepsDiverged, match="node connect"):
        await after_a_replay(line(connect, sign))


def test_a_change_holds_only_what_is_new() -> None:
    state = {"messages": [HumanMessage(str(number)) for number in range(100)]}
    graph: Any = SimpleNamespace(channels={}, changed_objects={})
    (changes := InPlaceChanges(graph, SimpleNamespace(name="node", input=state))).begin()
    state["messages"][7].content = "[card]"
    state["messages"].pop(0)
    assert [*changes.end()] == [[["messages", 7], [], {"content": "[card]"}], [["messages"], 0, 99, []]]
