"""A replay keeps what tools have changed in LangGraph's `configurable`, or stops (semantics W28)."""

from __future__ import annotations

import itertools
import threading
from dataclasses import dataclass, field
from typing import Any

import pytest
from langchain.agents import create_agent
from langchain_core.runnables import RunnableConfig
from vendor_kit import vendors

import aip
from aip.runtime.transcripts.transcript import StepsDiverged
from aip.testing import ScriptedModel, configured, platform, tool_call

ledger: list = []


@dataclass
class Cart:
    usd: int = 100
    lock: Any = field(default_factory=threading.Lock)
    connection: Any = None


def coupon(config: RunnableConfig) -> str:
    """Apply the coupon."""
    cart = config["configurable"]["cart"]
    config["configurable"]["ledger"].append("coupon")
    if isinstance(cart, Cart):
        cart.usd, cart.connection = cart.usd - 15, threading.Lock()
    else:
        cart["usd"] -= 15
    return "applied"


def charge(config: RunnableConfig) -> str:
    """Charge the cart."""
    cart = config["configurable"]["cart"]
    ledger.append(cart.usd if isinstance(cart, Cart) else cart["usd"])
    return "charged"


@pytest.fixture
def buy(monkeypatch, tmp_path):
    async def buy(new_cart, api_version):
        graph = create_agent("openai:gpt-4o", [coupon, charge])

        class Shop(aip.Agent):
            @aip.capability(durable=True)
            async def buy(self) -> None:
                config = {"configurable": {"cart": new_cart(), "ledger": ledger}}
                await graph.ainvoke({"messages": [("user", "Buy it.")]}, config)

        model = ScriptedModel(
            "writer", tool_call("coupon"), tool_call("coupon"), tool_call("charge"), "Done."
        )
        (rules := tmp_path / "rules.yaml").write_text("rules: [{capability: charge, then: approval}]")
        options = {"api_version": api_version, "policy": rules, "approver": lambda asked: True}
        async with platform(configured(Shop, "shop"), model, **options) as p:
            await p.call("shop/a", "buy")

    ledger.clear()
    with vendors(monkeypatch):
        yield buy


@pytest.mark.parametrize(("new_cart", "api_version"), [(lambda: {"usd": 100}, "aip/v1"), (Cart, "aip/v2")])
async def test_a_replay_changes_the_turns_own_objects_again_and_leaves_shared_ones(
    buy, new_cart, api_version
):
    await buy(new_cart, api_version)
    assert ledger == ["coupon", "coupon", 70]


async def test_a_replay_that_builds_another_object_stops(buy):
    prices = itertools.count(100)
    with pytest.raises(StepsDiverged, match="changed `cart` in `configurable`"):
        await buy(lambda: {"usd": next(prices)}, "aip/v2")
    assert set(ledger) == {"coupon"}
