"""Corrected arguments reach the tools of other frameworks, and their models read of it."""

from __future__ import annotations

import agents
import pydantic
import pydantic_ai
import pytest
from adapter_kit import react, results
from langchain_core.tools import tool

from aip.adapters import langgraph, openai_agents
from aip.adapters.pydantic_ai import agent_of
from aip.errors import InvalidPayload
from aip.testing import ScriptedModel, configured, platform, tool_call

RULES = """
rules:
  - {name: huge, capability: pay, when: args.usd > 5000, then: deny}
  - {name: large, capability: pay, when: args.usd > 50, then: approval}
"""
paid: list[int] = []


def pay(usd: int) -> str:
    """Pay."""
    paid.append(usd)
    return "paid"


KINDS = {
    "pydantic-ai": lambda: agent_of(pydantic_ai.Agent(tools=[pay])),
    "agents": lambda: openai_agents.agent_of(agents.Agent("payer", tools=[agents.function_tool(pay)])),
    "langgraph": lambda: langgraph.agent_of(react(langgraph.plan_model(), [tool(pay)])),
}


@pytest.mark.parametrize("kind", KINDS)
async def test_a_tool_runs_with_the_correction_that_has_passed_the_rules(kind, tmp_path):
    paid.clear()
    (tmp_path / "rules.yaml").write_text(RULES)
    model = ScriptedModel("writer", [tool_call("pay", usd=90)], [tool_call("pay", usd=80)], "done")
    left = [{"usd": 6000}, {"usd": 60}, {"usd": 6000}, True]
    async with platform(
        configured(KINDS[kind](), "payer"),
        model,
        policy=tmp_path,
        approver=lambda _: left.pop(0),
        untrusted="allow",
    ) as p:
        await p.call("payer/a", "ask", prompt="pay")
    assert (paid, left) == ([60, 80], [])
    first, second = results(model.requests[-1])
    assert "usd = 60" in first
    assert second == "paid"


@pytest.mark.parametrize("kind", KINDS)
async def test_a_correction_with_a_misspelt_argument_is_refused(kind, tmp_path):
    (tmp_path / "rules.yaml").write_text(RULES)
    model = ScriptedModel("writer", [tool_call("pay", usd=80)], "done")
    async with platform(
        configured(KINDS[kind](), "payer"), model, policy=tmp_path, approver=lambda _: {"usd": 80, "usb": 8}
    ) as p:
        with pytest.raises(InvalidPayload, match="usb"):
            await p.call("payer/a", "ask", prompt="pay")


class Bill(pydantic.BaseModel):
    usd: pydantic.PositiveInt = 1


async def test_pydantic_ai_validates_a_model_that_is_the_only_parameter():
    def settle(bill: Bill) -> str:
        return pay(bill.usd)

    paid.clear()
    kind = agent_of(pydantic_ai.Agent(tools=[pydantic_ai.Tool(settle, requires_approval=True)]))
    model = ScriptedModel("writer", [tool_call("settle", usd=80)], "done")
    left = [{"bill": {"usd": -1}}, {"bill": {"usd": 8}}]
    async with platform(configured(kind, "payer"), model, approver=lambda _: left.pop(0)) as p:
        await p.call("payer/a", "ask", prompt="pay")
    assert paid == [8]
