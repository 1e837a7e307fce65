"""A replay keeps what tools have changed in LangGraph's `configurable`, or stops (semantics W28)."""

from __future__ import annotations

import itertools
import threading
from dataclasses import dataclass, field
from typing import Any

import msgspec
import pytest
from langchain.agents import create_agent
from langchain_core.runnables import RunnableConfig
from vendor_kit import vendors

import aip
from aip.adapters.calls.configurable import FIELDS_MAX, ConfigurableChanges, _warn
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
    elif "inner" in cart:
        cart["inner"][0]["usd"] -= 15
        cart["inner"][0]["coupons"] = cart["inner"][0].get("coupons", 0) + 1
    elif "voucher" in cart:
        cart["usd"] -= cart.pop("voucher")
    else:
        cart["usd"] -= 15
    return "applied"


def charge(config: RunnableConfig) -> str:
    """Charge the cart."""
    cart = config["configurable"]["cart"]
    if isinstance(cart, dict) and "inner" in cart:
        cart = cart["inner"][0]
        ledger.append(cart["coupons"])
    ledger.append(cart.usd if isinstance(cart, Cart) else cart["usd"])
    return "charged"


@pytest.fixture
def buy(monkeypatch, tmp_path):
    async def buy(new_cart):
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
        options = {"policy": rules, "approver": lambda asked: True}
        async with platform(configured(Shop, "shop"), model, **options) as p:
            await p.call("shop/a", "buy")

    ledger.clear()
    _warn.cache_clear()
    with vendors(monkeypatch):
        yield buy


@pytest.mark.parametrize("new_cart", [lambda: {"usd": 100}, Cart])
async def test_a_replay_changes_the_turns_own_objects_again_and_leaves_shared_ones(buy, new_cart, caplog):
    await buy(new_cart)
    assert ledger == ["coupon", "coupon", 70]
    assert "`ledger` in `configurable` is or holds an object that turns share" in caplog.text
    assert "`cart`" not in caplog.text


@pytest.mark.parametrize("other", [threading.Lock(), "x" * 300_000], ids=["client", "large"])
async def test_data_beside_a_value_that_cannot_be_recorded_is_restored(buy, other):
    await buy(lambda: {"inner": [{"usd": 100, "other": other}]})
    assert ledger == ["coupon", "coupon", 2, 70]


async def test_a_replay_stops_after_a_key_beside_a_client_was_removed(buy):
    with pytest.raises(StepsDiverged, match="changed `cart` in `configurable`"):
        await buy(lambda: {"usd": 100, "voucher": 15, "db": threading.Lock()})
    assert set(ledger) == {"coupon"}


def test_a_changed_entry_whose_attributes_cannot_be_set_again_stops_a_replay():
    kind = msgspec.defstruct("Total", [("usd", int)], module=__name__)
    (changes := ConfigurableChanges({"total": (total := kind(100))}, Cart(), "tool coupon")).begin()
    total.usd = 85
    with pytest.raises(StepsDiverged, match="changed `total` in `configurable`"):
        ConfigurableChanges({"total": kind(100)}, Cart(), "tool coupon").restore(changes.end())


def test_a_value_with_too_many_parts_gets_a_warning_and_its_neighbours_are_restored(caplog):
    def new_shop():
        shop = {"stock": dict.fromkeys(range(FIELDS_MAX), "x" * 2_000), "cart": Cart()}
        return shop | {"loop": shop}

    first, again = new_shop(), new_shop()
    (changes := ConfigurableChanges({"shop": first}, Cart(), "tool coupon")).begin()
    first["cart"].usd = 85
    ConfigurableChanges({"shop": again}, Cart(), "tool coupon").restore(changes.end())
    assert again["cart"].usd == 85
    assert "`shop` in `configurable` holds data that is too large" in caplog.text


async def test_a_replay_that_builds_another_object_stops(buy):
    prices = itertools.count(100)
    with pytest.raises(StepsDiverged, match="changed `cart` in `configurable`"):
        await buy(lambda: {"usd": next(prices)})
    assert set(ledger) == {"coupon"}
