"""W2, W14, W15 with models and frameworks."""

import asyncio

import pydantic_ai
import pytest
from adapter_kit import react

import aip
from aip.adapters import current_context, langgraph
from aip.adapters.pydantic_ai import agent_of
from aip.errors import ApprovalNeeded
from aip.runtime.durable import sequencer
from aip.runtime.durable.recorder import StepsDiverged
from aip.testing import ScriptedModel, configured, platform, tool_call

KEY = {"idempotency_key": "work"}


class Boss(aip.Agent):
    @aip.capability(approval=aip.Approval("role:editor"))
    async def sign(self, what: str = "") -> str:
        return "signed"


def support(name: str, paid: list[str]) -> type[aip.Agent]:
    class Support(aip.LLMAgent):
        model, tools = "writer", ("boss",)

        @aip.capability(name, effect=True)
        async def pay(self) -> None:
            paid.append(name)

    return Support


async def test_a_model_is_not_told_that_its_call_of_a_renamed_tool_was_refused() -> None:
    paid: list[str] = []
    old, new = (
        configured(support(name, paid), f"desk@{n:012}") for n, name in enumerate(("refund", "repay"))
    )
    model = ScriptedModel("writer", tool_call("refund"), tool_call("sign"), tool_call("repay"), "Done.")
    async with platform(old, new, Boss, model) as p:
        with pytest.raises(ApprovalNeeded):
            await p.call(f"{old.name}/a", "ask", prompt="Refund.", fields=KEY)
        p.approver = lambda _: True
        with pytest.raises(StepsDiverged, match="refund"):
            await p.call(f"{new.name}/a", "ask", prompt="Refund.", fields=KEY)
    assert paid == ["refund"]


async def test_the_exception_of_a_tool_is_replayed_to_its_framework() -> None:
    tries = []

    def charge() -> str:
        tries.append("charge")
        raise pydantic_ai.ModelRetry("declined")

    model = ScriptedModel("writer", tool_call("charge"), tool_call("sign"), "Done.")
    desk = configured(agent_of(pydantic_ai.Agent(tools=[charge]), tools=["boss"]), "desk")
    async with platform(desk, Boss, model, approver=lambda _: True) as p:
        assert await p.call("desk/a", "ask", prompt="Charge.") == "Done."
    assert tries == ["charge"]
    assert model.requests[2]["messages"][:3] == model.requests[1]["messages"]


async def test_tools_that_wait_for_each_other_do_not_delay_an_approval(monkeypatch) -> None:
    monkeypatch.setattr(sequencer, "PATIENCE_S", 0.1)
    lock = asyncio.Lock()

    async def locked(what: str) -> str:
        async with lock:
            return await current_context().call("boss", "sign", {"what": what})

    model = ScriptedModel("writer", [tool_call("locked", what=one) for one in "AB"], "Done.")
    desk = configured(agent_of(pydantic_ai.Agent(tools=[locked])), "desk")
    async with platform(
        desk, Boss, model, approver=lambda _: True, repeat_framework_tools=["locked"], untrusted="allow"
    ) as p:
        assert await p.call("desk/a", "ask", prompt="Sign.") == "Done."
        assert len(p.approvals) == 2


async def test_a_graph_tool_is_not_interrupted_by_a_concurrent_tools_approval() -> None:
    ends = []

    async def label() -> str:
        """Print a label."""
        await asyncio.sleep(0.2)
        ends.append("label")
        return "printed"

    model = ScriptedModel("writer", [tool_call("label"), tool_call("sign")], "Done.")
    desk = langgraph.agent_of(lambda model, tools: react(model, [*tools, label]), tools=["boss"], name="desk")
    async with platform(desk, Boss, model) as p:
        with pytest.raises(ApprovalNeeded):
            await p.call("desk/a", "ask", prompt="Sign.")
    assert ends == ["label"]
