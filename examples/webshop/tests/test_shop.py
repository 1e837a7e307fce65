"""Tests that need no server and no model:  python -m pytest"""

import asyncio
from pathlib import Path

import pytest
from fastapi.testclient import TestClient
from shop.app import app
from shop.database import Order, Session

from aip.testing import ScriptedModel, application, platform, tool_call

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


def signed_in(name: str) -> TestClient:
    browser = TestClient(app)
    browser.post("/login", json={"name": name, "password": "demo"})
    return browser


def test_a_manager_approves_a_refund() -> None:
    model = ScriptedModel("writer", tool_call("refund", order_id="A17"), "Your money is on its way.")
    customer, manager = signed_in("customer"), signed_in("manager")
    with application(model, plan=PLAN) as agents:
        turn = customer.post("/chat", json={"text": "Refund A17", "conversation": ""}).json()["turn"]
        agents.wait_for(turn, "held")
        assert customer.get("/approvals").status_code == 403
        (approval,) = manager.get("/approvals").json()
        manager.post("/approvals", json={"id": approval["id"], "approve": True})
        agents.wait_for(turn)
    assert customer.get("/account").json()["orders"] == ["A17: lamp, 80 of 80 USD refunded"]
