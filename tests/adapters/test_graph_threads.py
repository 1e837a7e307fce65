"""A replay of a graph with its author's checkpointer keeps what other work has added to the thread."""

import asyncio

import pytest
from langgraph.checkpoint.base import BaseCheckpointSaver
from langgraph.checkpoint.memory import InMemorySaver
from langgraph.graph import MessagesState, StateGraph

import aip
from aip.adapters import current_context
from aip.testing import platform

THREAD = {"configurable": {"thread_id": "t"}}
graphs = []


async def mail():
    await current_context().call_own("mail", {})


def echo(state):
    return {"messages": [("ai", state["messages"][-1].text.upper())]}


async def waits(state):
    if state["messages"][-1].text == "HELD":
        await mail()


def said(text):
    return {"messages": [("user", text)]}


def history():
    return " ".join(message.text for message in graphs[0].get_state(THREAD).values["messages"])


class Desk(aip.Agent):
    @aip.capability(durable=True)
    async def say(self, text: str, how: str = "") -> int:
        (graph,), config = graphs, THREAD
        if how in ("update", "named"):
            updated = await graph.aupdate_state(THREAD, said("note"), as_node="__start__")
            config = updated if how == "named" else THREAD
        if how == "twice":
            await graph.ainvoke(said("first"), THREAD)
        if how == "sync":
            state = await asyncio.to_thread(graph.invoke, said(text), config)
        else:
            state = await graph.ainvoke(said(text), config)
        if how:
            await mail()
        return len(state["messages"])

    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    async def mail(self) -> None: ...


def desk(*nodes, **options):
    graphs[:] = [
        StateGraph(MessagesState).add_sequence(nodes).add_edge("__start__", "echo").compile(InMemorySaver())
    ]
    return platform(Desk, **options)


def approver_that_says(text):
    def approve(_):
        if text:
            graphs[0].invoke(said(text), THREAD)
        return True

    return approve


@pytest.mark.parametrize("other", ["", "c"])
@pytest.mark.parametrize(
    ("how", "before"),
    [("once", ""), ("sync", ""), ("twice", "first FIRST "), ("update", "note "), ("named", "note ")],
)
async def test_a_replay_of_a_finished_graph_keeps_later_turns(how, before, other):
    async with desk(echo, approver=approver_that_says(other)) as p:
        await p.call("desk/a", "say", text="a")
        assert await p.call("desk/a", "say", text="b", how=how) == 4 + len(before.split())
    assert history() == f"a A {before}b B" + (" c C" if other else "")


async def test_a_graph_that_waits_while_its_thread_changes_ends_with_a_warning(caplog):
    def approve(_):
        graphs[0].update_state(THREAD, said("other"), as_node="waits")
        return True

    async with desk(echo, waits, approver=approve) as p:
        assert await p.call("desk/a", "say", text="held") == 2
    assert history() == "held HELD"
    assert "has changed while this graph waited" in caplog.text


async def test_a_checkpointer_without_a_list_gets_a_warning_when_a_replay_hides_a_turn(caplog, monkeypatch):
    monkeypatch.setattr(InMemorySaver, "alist", BaseCheckpointSaver.alist)
    async with desk(echo, approver=approver_that_says("c")) as p:
        await p.call("desk/a", "say", text="b", how="once")
    assert "has changed while this graph waited" in caplog.text


@pytest.mark.parametrize("is_emptied", [False, True])
async def test_a_replay_that_fills_an_emptied_thread_gets_a_warning(caplog, is_emptied):
    def approve(_):
        if is_emptied:
            graphs[0].checkpointer.delete_thread("t")
        return True

    async with desk(echo, approver=approve) as p:
        await p.call("desk/a", "say", text="b", how="once")
    assert ("the thread 't' is empty, so this replay" in caplog.text) == is_emptied
