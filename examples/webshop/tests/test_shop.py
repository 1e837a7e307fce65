"""Tests that need no server and no model:  python -m pytest"""

from shop.settings import ROOT, settings

from aip.testing import ScriptedModel, application, tool_call

PLAN = ROOT / "plan.yaml"
REFUND = {"text": "Refund A17", "agent": "webshop.support"}


def test_only_a_signed_in_user_has_an_account_and_only_staff_a_console(client, login):
    assert client.get("/account").status_code == 401
    assert client.post("/aip/v1/chat/turns", json=REFUND).status_code == 401
    assert client.get("/account", headers=login("customer")).json()["name"] == "Ada Lovelace"
    assert client.post("/console-link", headers=login("customer")).status_code == 403
    assert client.get("/metrics", headers=login("manager")).status_code == 403


def test_signing_out_of_the_shop_ends_the_key_of_the_console(client, login):
    manager = login("manager")
    with application(ScriptedModel("writer"), plan=PLAN):
        code = client.post("/console-link", headers=manager).json().partition("#code=")[2]
        key = client.post("/aip/v1/console/keys", json={"code": code}).json()["key"]
        console = {"Authorization": f"Bearer {key}"}
        assert client.get("/aip/v1/inbox", headers=console).is_success
        assert client.post("/logout", headers=manager).is_success
        assert client.get("/aip/v1/inbox", headers=console).status_code == 401


def refund(client, headers):
    model = ScriptedModel("writer", tool_call("refund", order_id="A17"), "I have looked into it.")
    with application(model, plan=PLAN) as agents:
        turn = client.post("/aip/v1/chat/turns", json=REFUND, headers=headers).json()["turn"]
        agents.wait_for(turn, "held")
        staff = agents.platform.as_user("any", app="shop", role="approver")
        staff.decide_approval(staff.approvals()[0]["id"])
        agents.wait_for(turn)


def test_only_the_buyer_gets_a_refund(client, login):
    customer = login("customer")
    refund(client, login("clerk"))
    assert client.get("/account", headers=customer).json()["orders"] == ["A17: lamp, 0 of 80 USD refunded"]
    refund(client, customer)
    assert client.get("/account", headers=customer).json()["orders"] == ["A17: lamp, 80 of 80 USD refunded"]


def test_a_deleted_account_leaves_no_chat(client, login):
    clerk = login("clerk")
    with application(ScriptedModel("writer", "Hello."), plan=PLAN, database=settings.database_url) as agents:
        agents.wait_for(client.post("/aip/v1/chat/turns", json=REFUND, headers=clerk).json()["turn"])
        assert client.delete("/account", headers=clerk).is_success
        assert agents.platform.messages() == []
        assert client.get("/aip/v1/chat/conversations", headers=clerk).status_code == 401
