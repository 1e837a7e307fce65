"""The function of a LangChain tool is guarded wherever a program takes it, and so are the threads that it starts."""

from __future__ import annotations

import inspect
import pickle
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from langchain_core.tools import StructuredTool, Tool, tool
from langgraph.graph import MessagesState, StateGraph
from vendor_kit import reported, running

from aip.errors import Denied
from aip.testing import platform

paid: list[Any] = []


def pay(order: str, usd: int = 1) -> str:
    """Pay for an order."""
    paid.append((order, usd))
    return "paid"


async def apay(order: str, usd: int = 1) -> str:
    return pay(order, usd)


@pytest.fixture(autouse=True)
def empty() -> None:
    paid.clear()


def of_node(node: Any) -> Any:
    graph = StateGraph(MessagesState).add_node("act", node).add_edge("__start__", "act").compile()

    async def program(_: Any) -> str:
        return (await graph.ainvoke({"messages": "Go"}))["messages"][-1].text

    return running(program)


def code_of_a_model() -> Any:
    names = {"pay": tool(pay).func}
    return of_node(lambda _: {"messages": [eval("pay('A') and pay('B', usd=70)", names)]})


def awaited() -> Any:
    made = StructuredTool.from_function(pay, apay)

    async def act(_: Any) -> Any:
        return {"messages": [await made.coroutine("A") and await made.coroutine("B", 70)]}

    return of_node(act)


def in_a_pool() -> Any:
    def act(_: Any) -> Any:
        with ThreadPoolExecutor(1) as pool:
            return {"messages": list(pool.map(tool(pay).func, "AB", (1, 70)))}

    return of_node(act)


def as_another_tool() -> Any:
    again = tool(tool(pay).func)
    return of_node(
        lambda _: {"messages": [again.invoke({"order": "A"}), again.invoke({"order": "B", "usd": 70})]}
    )


@pytest.mark.parametrize("app", [code_of_a_model, awaited, in_a_pool, as_another_tool])
async def test_rules_apply_to_a_tool_function_and_an_approval_repeats_nothing(
    app: Any, tmp_path: Path
) -> None:
    rule = 'rules: [{capability: pay, when: args.order == "B", then: %s}]'
    (tmp_path / "rules.yaml").write_text(rule % "deny")
    async with platform(app(), policy=tmp_path) as p:
        with pytest.raises(Denied):
            await p.call("app/a", "durable")
    assert paid == [("A", 1)]
    paid.clear()
    (tmp_path / "rules.yaml").write_text(rule % "approval")
    async with platform(app(), policy=tmp_path, approver=lambda _: True, repeat_framework_tools=[]) as p:
        assert (await p.call("app/a", "durable"), len(p.approvals)) == ("paid", 1)
    assert paid == [("A", 1), ("B", 70)]


async def test_a_call_that_blocks_the_loop_is_reported() -> None:
    async def act(_: Any) -> Any:
        return {"messages": [Tool("pay", pay, "Pay.").func("A")]}

    async with platform(of_node(act), ungoverned="allow") as p:
        assert await p.call("app/a", "durable") == "paid"
        assert reported(p) == [("tool pay", "it is called synchronously on the event loop")]


def test_outside_a_turn_a_tool_function_behaves_as_the_plain_function() -> None:
    class Own(StructuredTool):
        pass

    made = Own.from_function(pay)
    assert (made.func("A"), made.coroutine, made.invoke({"order": "B"})) == ("paid", None, "paid")
    assert (inspect.signature(made.func), made.func.__doc__) == (inspect.signature(pay), pay.__doc__)
    assert pickle.loads(pickle.dumps(Tool("pay", pay, "Pay."))).func("C") == "paid"
    made.func = str.upper
    assert made.func("a") == "A"
