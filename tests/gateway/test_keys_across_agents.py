"""A repeat of an MCP call's key reaches the agent that has begun it, also after the person's unnamed agent has changed."""

import json
import re
import sys

import pytest
from address_kit import until
from click.testing import CliRunner
from fastapi.testclient import TestClient

from aip.cli.framework.session import Session
from aip.cli.main import aip as command_line
from aip.gateway import service
from aip.gateway.app import application as gateway
from aip.testing import application

AGENTS = """
import aip

PAID = []


def pay(order, is_declined=False):
    if is_declined:
        raise aip.EffectFailed("declined")
    PAID.append(order)
    return "paid"


class Till(aip.Agent):
    @aip.capability(effect=True)
    async def whole(self, order: str) -> str:
        PAID.append(order)
        return "paid"

    @aip.capability
    async def plain(self, order: str, ctx: aip.Context) -> str:
        await ctx.effect("pay", PAID.append, order)
        return "paid"

    @aip.capability(durable=True)
    async def durable(self, order: str, ctx: aip.Context) -> str:
        await ctx.step("pay", PAID.append, order)
        return "paid"

    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    async def approved(self, order: str) -> str:
        PAID.append(order)
        return "paid"

    @aip.capability
    async def cut_off(self, order: str, ctx: aip.Context) -> str:
        await ctx.effect("pay", PAID.append, order)
        return ctx.idempotency_key

    @aip.capability
    async def keyed(self, order: str, ctx: aip.Context) -> str:
        await ctx.effect("pay", PAID.append, order, key=f"order {order}")
        return "paid"

    @aip.capability(durable=True)
    async def keyed_step(self, order: str, ctx: aip.Context) -> str:
        return await ctx.effect("pay_now", pay, order, key=f"order {order}")

    @aip.capability
    async def declined(self, order: str, ctx: aip.Context) -> str:
        return await ctx.effect("charge", pay, order, ctx.principal.id == "user:ada", key=f"order {order}")

    @aip.capability
    async def address(self, order: str, ctx: aip.Context) -> str:
        return ctx.agent
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: shop}
agents:
  till: {use: "till_agents:Till"}
"""


class Shop:
    def __init__(self, platform, web):
        self.platform, self.web, self.keys = platform, web, {}

    def call(self, tool, order, key="", person="ada"):
        if person not in self.keys:
            words = "project", "key", "default", "--role", "operator", "--for", f"user:{person}", "-o", "json"
            done = CliRunner().invoke(command_line, words, obj=Session(home=self.platform.home))
            self.keys[person] = json.loads(done.stdout)["key"]
        meta = {
            "io.modelcontextprotocol/protocolVersion": "2026-07-28",
            "io.modelcontextprotocol/clientCapabilities": {},
        }
        headers = {
            "Authorization": f"Bearer {self.keys[person]}",
            "Accept": "application/json, text/event-stream",
            "MCP-Protocol-Version": "2026-07-28",
            "Mcp-Method": "tools/call",
            "Mcp-Name": tool,
        }
        params = {"name": tool, "arguments": {"order": order, "wait_for_call": key}, "_meta": meta}
        body = {"jsonrpc": "2.0", "id": 1, "method": "tools/call", "params": params}
        answer = self.web.post("/mcp/shop.till", json=body, headers=headers).text
        return json.loads(re.search(r"\{.*", answer)[0])["result"]["content"][0]["text"]

    def paid(self, order):
        return sys.modules["till_agents"].PAID.count(order)


@pytest.fixture(scope="module")
def shop(tmp_path_factory):
    folder = tmp_path_factory.mktemp("shop")
    (folder / "till_agents.py").write_text(AGENTS)
    (folder / "plan.yaml").write_text(PLAN)
    with (
        application(plan=folder / "plan.yaml") as app,
        TestClient(gateway(app.platform.home), "http://localhost") as web,
    ):
        yield Shop(app.platform, web)


@pytest.fixture(params=["from_shared", "to_shared"])
def change_agent(request, monkeypatch):
    """Return the function that changes the unnamed agent, as the upgrade or a new `shared_by_all` does."""

    def share():
        monkeypatch.setattr(service, "unnamed_agent", lambda _, found: f"{found.name}/any")

    if request.param == "to_shared":
        return share
    share()
    return monkeypatch.undo


@pytest.mark.parametrize("tool", ["whole", "plain", "durable"])
def test_a_clients_key_acts_once(shop, change_agent, tool, request):
    order = request.node.name
    assert shop.call(tool, order, order) == "paid"
    change_agent()
    assert (shop.call(tool, order, order), shop.paid(order)) == ("paid", 1)


@pytest.mark.parametrize("tool", ["keyed", "keyed_step"])
def test_an_effects_own_key_acts_once_when_the_agent_changes(shop, change_agent, tool, request):
    order = request.node.name
    assert shop.call(tool, order) == "paid"
    change_agent()
    assert (shop.call(tool, order), shop.paid(order)) == ("paid", 1)
    shop.call(tool, order, person="bob")
    assert shop.paid(order) == 1


@pytest.mark.parametrize("tool", ["keyed", "keyed_step"])
@pytest.mark.parametrize("first", ["ada", "ada.l@example.org", "did:key:z6Mk" + "h" * 90])
def test_an_effects_own_key_is_refused_to_a_second_person(shop, tool, first):
    order = f"{tool} of {first}"
    assert [shop.call(tool, order, person=first) for _ in range(2)] == ["paid", "paid"]
    assert "another person's request has had it" in shop.call(tool, order, person="bob")
    assert shop.paid(order) == 1


def test_a_failed_effect_leaves_its_own_key_to_the_next_person(shop):
    assert "declined" in shop.call("declined", "A17")
    assert (shop.call("declined", "A17", person="bob"), shop.paid("A17")) == ("paid", 1)


def test_the_key_of_a_call_without_one_acts_once(shop, change_agent, request):
    key = shop.call("cut_off", order := request.node.name)
    change_agent()
    assert (shop.call("cut_off", order, key), shop.paid(order)) == (key, 1)


def test_a_waiting_call_needs_one_approval(shop, change_agent, request):
    (key,) = re.findall(r'"wait_for_call": "([^"]+)"', shop.call("approved", order := request.node.name))
    change_agent()
    shop.call("approved", order, key)
    (approval,) = shop.platform.approvals()
    shop.platform.decide_approval(approval["id"])
    until(lambda: shop.paid(order))
    assert (shop.call("approved", order, key), shop.paid(order)) == ("paid", 1)


@pytest.mark.parametrize("tool", ["whole", "plain"])
def test_another_persons_key_leads_nobody_to_the_shared_agent(shop, monkeypatch, tool):
    monkeypatch.setattr(service, "unnamed_agent", lambda _, found: f"{found.name}/any")
    shop.call(tool, "hers", tool)
    monkeypatch.undo()
    assert "user:bob+" in shop.call("address", "", tool, "bob")
    assert (shop.call(tool, f"his {tool}", tool, "bob"), shop.paid(f"his {tool}")) == ("paid", 1)


@pytest.mark.parametrize("person", ["did:key:z6Mk" + "h" * 90, "did:web:" + "a." * 24 + "org"])
def test_a_person_with_a_long_id_has_an_agent(shop, person):
    assert [shop.call("plain", person, "1", person) for _ in range(2)] == ["paid", "paid"]
    assert shop.paid(person) == 1
