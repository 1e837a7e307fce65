"""Tests that need no platform and no model:  python -m pytest"""

import asyncio
from pathlib import Path

import pytest
from fastapi.testclient import TestClient
from shop.app import app
from shop.database import Order, Session

from aip.testing import ScriptedModel, platform, tool_call

PLAN = Path(__file__).parents[1] / "plan.yaml"


async def ask_for_a_refund(user_id: int) -> None:
    model = ScriptedModel("writer", tool_call("refund", order_id="A17"), "Done.")
    async with platform(model, plan=PLAN, approver=lambda asked: True) as p:
        await p.as_user(user_id, app="shop").call("support/a", "ask", prompt="Refund A17")


@pytest.mark.parametrize(("user_id", "refunded_usd"), [(1, 80), (2, 0)])
def test_only_the_buyer_gets_a_refund(user_id: int, refunded_usd: int) -> None:
    asyncio.run(ask_for_a_refund(user_id))
    with Session() as session:
        assert session.get_one(Order, "A17").refunded_usd == refunded_usd


def test_approvals_are_for_staff() -> None:
    browser = TestClient(app)
    assert browser.get("/approvals").status_code == 401
    browser.post("/login", json={"name": "customer", "password": "demo"})
    assert browser.get("/approvals").status_code == 403
