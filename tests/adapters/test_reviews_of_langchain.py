"""What LangChain's middleware wants reviewed reaches the approver from any depth, and never the person who chats."""

from typing import Any

import deepagents
import pytest
from adapter_kit import results
from chat_kit import chat, obedient
from langchain.agents import create_agent
from langchain.agents.middleware import HumanInTheLoopMiddleware
from langgraph.checkpoint.memory import InMemorySaver

import aip
from aip.adapters import langgraph
from aip.adapters.calls.turn_loop import LoopBlocked
from aip.testing import ScriptedModel, configured, platform, tool_call

paid: list[str] = []


def pay(order: str) -> str:
    """Pay."""
    paid.append(order)
    return "paid"


@pytest.fixture(autouse=True)
def fresh() -> None:
    paid.clear()


def reviewed(**more: Any) -> Any:
    review = HumanInTheLoopMiddleware({"pay": True})
    return create_agent(langgraph.plan_model(), [pay], middleware=[review], **more)


@pytest.mark.parametrize("saver", [None, InMemorySaver])
async def test_each_call_of_a_batch_is_decided_by_the_approver(saver: Any) -> None:
    async with chat(langgraph.agent_of(reviewed(checkpointer=saver and saver()))) as talk:
        await talk.say("do: pay=A+pay=bad pay=C")
    assert (paid, talk.questions) == (["A", "C"], [])
    assert [one.arguments["order"] for one in talk.platform.approvals] == ["A", "bad", "C"]
    assert sum("refused" in one for one in results(talk.requests[-1])) == 1


@pytest.mark.parametrize("saver", [None, InMemorySaver, type("Lasting", (InMemorySaver,), {})])
async def test_a_direct_ask_waits_for_the_approver_too(saver: Any) -> None:
    kind = configured(langgraph.agent_of(reviewed(checkpointer=saver and saver())), "clerk")
    model = ScriptedModel("writer", *[obedient] * 3)
    async with platform(kind, model, approver=lambda _: True) as p:
        assert await p.call("clerk/a", "ask", prompt="do: pay=A pay=B") == "It is done."
    assert (paid, len(p.approvals)) == (["A", "B"], 2)


async def test_a_sub_agents_review_reaches_the_approver() -> None:
    helper: Any = {"name": "clerk", "description": "Pays.", "system_prompt": "Pay.", "tools": [pay]}
    graph = deepagents.create_deep_agent(
        langgraph.plan_model(), subagents=[{**helper, "interrupt_on": {"pay": True}}]
    )
    delegated = tool_call("task", description="Pay.", subagent_type="clerk")
    async with chat(
        langgraph.agent_of(graph), delegated, tool_call("pay", order="A"), "Paid.", "Done.", repeats=["task"]
    ) as talk:
        assert await talk.say("Pay A.") == "Done."
    assert (paid, talk.questions, len(talk.platform.approvals)) == (["A"], [], 1)


class Shop(aip.Agent):
    @aip.capability(durable=True)
    async def run(self, prompt: str) -> list[str]:
        graph = reviewed(checkpointer=InMemorySaver())
        return list(await graph.ainvoke({"messages": [prompt]}, {"configurable": {"thread_id": "1"}}))

    @aip.capability(durable=True)
    async def block(self) -> None:
        langgraph.plan_model().invoke("Hello.")


async def test_the_authors_own_run_never_sees_a_review_and_gets_a_correction() -> None:
    left: list[Any] = [{"order": "B"}, True]
    async with platform(
        Shop, ScriptedModel("writer", *[obedient] * 9), approver=lambda _: left.pop(0), untrusted="allow"
    ) as p:
        assert await p.call("shop/a", "run", prompt="do: pay=A pay=C") == ["messages"]
    assert (paid, left) == (["B", "C"], [])


async def test_a_rule_and_a_review_of_one_call_ask_once(tmp_path: Any) -> None:
    (tmp_path / "rules.yaml").write_text("rules: [{capability: pay, then: approval}]")
    model = ScriptedModel("writer", *[obedient] * 9)
    async with platform(Shop, model, policy=tmp_path, approver=lambda _: True) as p:
        await p.call("shop/a", "run", prompt="do: pay=A")
    assert (paid, len(p.approvals)) == (["A"], 1)


async def test_a_synchronous_call_on_the_event_loop_is_refused() -> None:
    async with platform(Shop, ScriptedModel("writer")) as p:
        with pytest.raises(LoopBlocked, match="block"):
            await p.call("shop/a", "block")
