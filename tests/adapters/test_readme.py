"""An agent of pydantic-ai works under the README's rule."""

from __future__ import annotations

from pathlib import Path

import pytest
from pydantic_ai import Agent

import aip.testing
from aip.adapters.pydantic_ai import agent_of
from aip.testing import ScriptedModel, tool_call

ROOT = Path(__file__).parents[2]
RULES = ROOT / "examples" / "refund" / "rules.yaml"


async def test_the_readme_rule_applies_to_a_frameworks_agent(monkeypatch: pytest.MonkeyPatch) -> None:
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    assert f"```yaml\n{RULES.read_text(encoding='utf-8')}```" in readme
    paid = []

    def order(order_id: str) -> str:
        return "a lamp and a chair"

    def refund(customer: str, usd: int) -> str:
        paid.append(usd)
        return "refunded"

    monkeypatch.delenv("OPENAI_API_KEY", raising=False)
    agent = agent_of(Agent("openai:gpt-4o", tools=[order, refund]))
    model = ScriptedModel(
        "writer", *(tool_call("refund", customer="ada", usd=usd) for usd in (300, 400)), "Done."
    )
    support = aip.testing.configured(agent, "support")
    async with aip.testing.platform(support, model, policy=RULES, approver=lambda _: False) as p:
        assert await p.call("support/ada", "ask", prompt="Refund both") == "Done."
    assert paid == [300]
    assert [asked.arguments["usd"] for asked in p.approvals] == [400]
