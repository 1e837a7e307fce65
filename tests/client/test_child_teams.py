"""The rules of a plan bind the subagents of a child plan's team, also in `aip.testing.application` (G3)."""

import sys

import pytest
from children_kit import CLERK, Shop, runs

from aip.testing import ScriptedModel, application, tool_call

MODEL = {"base_url": "http://127.0.0.1:9/v1", "model": "never-called"}


@pytest.fixture
def shop(tmp_path, monkeypatch):
    shop = Shop(tmp_path)
    monkeypatch.setenv("SHOP_DATA", str(shop.data))
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr("aip.client.embedded.application.EARLIER_TOOLS", [])
    yield shop
    sys.modules.pop("shop_of_children", None)


def test_a_subagent_of_a_child_is_bound_by_the_parents_rule(shop):
    agents = {
        "boss": {"use": "aip.models:LLMAgent", "config": {"model": "leading", "team": ["buyer"]}},
        "buyer": {"use": "aip.models:LLMAgent", "config": {"model": "buying", "tools": ["clerk.charge"]}},
    }
    child = shop.plan(
        {"buy": {"agent": "boss", "capability": "ask", "with": {"prompt": "Buy."}}},
        agents=agents | CLERK,
        models={"leading": MODEL, "buying": MODEL},
    )
    plan = shop.plan(
        {"sub": runs(child)}, rules=[{"capability": "charge", "when": "args.usd > 1000", "then": "deny"}]
    )
    leading = ScriptedModel("leading", tool_call("buyer", prompt="Buy both."), "Done.")
    charges = (tool_call("charge", order=order, usd=usd) for order, usd in (("large", 5000), ("small", 5)))
    buying = ScriptedModel("buying", *charges, "One is bought.")
    with application(leading, buying, plan=plan) as test:
        test.platform.result(test.platform.submit(plan, {"order": ""}))
    assert "plan.rules.rule_1" in buying.requests[1]["messages"][-1]["content"]
    assert (shop.ledger("large"), shop.ledger("small")) == ([], ["charge"])
