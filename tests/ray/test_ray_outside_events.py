"""W25 on the real platform: events reach messages and tasks, across crashes and rests."""

from __future__ import annotations

import json
import time
from pathlib import Path

import pytest
from ray_kit import CommandLine, kill9, pids, until
from starlette.testclient import TestClient

from aip import secret
from aip.actors.sandboxed import host_features
from aip.compute.sandbox import Demand
from aip.errors import AIPError, Sleeping, UsageError
from aip.gateway.app import application
from aip.governance.effects.webhook import signatures
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.orchestration.stored_runs.service_activity import health

pytestmark = pytest.mark.ray

SECRET = "whsec_YSBzZWNyZXQgb2YgdGhlc2UgdGVzdHMgb25seQ=="
AGENTS = """
import asyncio

import aip


class Shop(aip.Agent):
    @aip.capability(durable=True)
    async def order(self, id: str, ctx: aip.Context, timeout: str = "1h") -> object:
        try:
            return await ctx.wait_for_event(f"paid:{id}", timeout=timeout)
        except aip.errors.EventTimeout:
            return "cancelled"

    @aip.capability(approval=aip.Approval("role:operator"))
    async def ship(self) -> str:
        return "shipped"

    @aip.capability
    async def ask(self, event: dict, ctx: aip.Context) -> int:
        return await ctx.question("How many?", int)

    @aip.capability(effect=True)
    async def thank(self) -> None:
        pass

    @aip.capability(durable=True)
    async def both(self, ctx: aip.Context) -> list:
        async def paid():
            await ctx.wait_for_event("paid:both")
            await ctx.call_own("thank", {})

        return await asyncio.gather(ctx.call_own("ship", {}), paid())

    @aip.capability(durable=True)
    async def cart(self, id: str, count: int, ctx: aip.Context, then: str = "return") -> list:
        items = []
        while len(items) < count:
            waits = [asyncio.create_task(ctx.wait_for_event(f"{name}:{id}")) for name in ("paid", "returned")]
            done, pending = await asyncio.wait(waits, return_when=asyncio.FIRST_COMPLETED)
            for task in pending:
                task.cancel()
            items += [wait.result() for wait in waits if wait in done]
        if then == "sleep":
            await ctx.sleep("1h")
        return items
"""
SERVICE = """
apiVersion: aip/v3
kind: Plan
metadata: {name: orders}
untrusted: approval
agents:
  shop: {use: "orders:Shop"}
  boxed: {use: "orders:Shop", isolation: container}
triggers:
  asks: {webhook: standard, secret: "secret:PAYMENTS", agent: shop, capability: ask, role: user}
  payments: {webhook: standard, secret: "secret:PAYMENTS", delivers: "paid:${{ event.data.order }}"}
"""
if host_features().missing(Demand()):
    SERVICE = SERVICE.replace(", isolation: container", "")
BATCH = """
apiVersion: aip/v3
kind: Plan
metadata: {name: order-batch}
agents:
  shop: {use: "orders:Shop"}
tasks:
  wait: {agent: shop, capability: order, for_each: [T1, T2, T3], with: {id: "${{ item }}"}}
outputs: {paid: "${{ tasks.wait.output }}"}
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    made = tmp_path_factory.mktemp("orders")
    for name, text in (("orders.py", AGENTS), ("service.yaml", SERVICE), ("batch.yaml", BATCH)):
        (made / name).write_text(text)
    return made


@pytest.fixture(scope="module")
def service(running, folder):
    secret.keep_in_file("PAYMENTS", SECRET, running.home)
    list(running.watch(run := running.submit(folder / "service.yaml", {})))
    yield
    running.cancel(run)


@pytest.fixture
def shop(platform, service):
    return platform


def waits(platform, name):
    return [row for row in platform.approvals(all=True, kinds=["event"]) if row["name"] == name]


def key_of(platform, role):
    record, key = mint(DEFAULT, role, "user:ada", time.time())
    with ProjectStore(platform.home).changed(lambda changes: None) as page:
        page.add_key(record)
    return {"Authorization": f"Bearer {key}"}


def answer(platform, id):
    return until(lambda: (view := platform.message(id))["state"] == "done" and view)["answer"]


def test_events_reach_messages_once_and_across_a_crash(shop):
    first = shop.send_event("paid:A", 1, idempotency_key="evt-1")
    assert shop.send_event("paid:A", 1, idempotency_key="evt-1") == first
    assert shop.call("orders.shop/a", "order", {"id": "A"}) == 1
    with pytest.raises(Sleeping) as caught:
        shop.call("orders.shop/a", "order", {"id": "A"})
    ids = [caught.value.details["message_id"], shop.send("orders.shop/b", {"id": "A"}, "order")]
    late = shop.send("orders.shop/c", {"id": "never", "timeout": "2s"}, "order")
    rows = until(lambda: len(found := waits(shop, "paid:A")) == 2 and found)
    assert rows[0] not in shop.approvals(all=True)
    with pytest.raises(UsageError, match="neither approved nor denied"):
        shop.decide_approval(rows[0]["id"])
    kill9(pids(shop)["broker"])
    CommandLine(shop.home)("event", "paid:A", "--data", '{"usd": 2}')
    assert (answer(shop, ids[0]), len(waits(shop, "paid:A"))) == ({"usd": 2}, 1)
    with TestClient(application(shop.home, mounts=())) as gateway:
        body, headers = {"name": "paid:A", "data": [3]}, key_of(shop, Role.OPERATOR)
        assert gateway.post("/v1/events", json=body).status_code == 401
        assert gateway.post("/v1/events", json={"name": " "}, headers=headers).status_code == 400
        assert gateway.post("/v1/events", json=body, headers=headers).status_code == 202
    assert (answer(shop, ids[1]), answer(shop, late)) == ([3], "cancelled")


def test_a_webhook_delivers_an_event_once_also_into_a_sandbox(shop):
    def post(id, data):
        at, body = int(time.time()), json.dumps(data).encode()
        headers = {
            "webhook-id": id,
            "webhook-timestamp": str(at),
            "webhook-signature": signatures(SECRET, id, at, body),
        }
        return gateway.post("/hooks/orders/payments", content=body, headers=headers)

    id = shop.send("orders.boxed/a", {"id": "17"}, "order")
    until(lambda: waits(shop, "paid:17"))
    with TestClient(application(shop.home, mounts=())) as gateway:
        first = until(lambda: post("evt-1", {"order": 17}).json().get("message"))
        assert post("evt-1", {"order": 17}).json()["message"] == first
        for data in ({}, {"order": None}, {"order": ""}):
            assert "cannot be named" in post("evt-2", data).text
    assert (answer(shop, id)["id"], answer(shop, id)["data"]) == ("evt-1", {"order": 17})


@pytest.mark.parametrize("agent", ["shop", pytest.param("boxed", marks=pytest.mark.nightly)])
def test_a_loop_of_races_gets_each_event_once_across_crashes(shop, agent):
    def send(numbers):
        for number in numbers:
            shop.send_event(f"{('paid', 'returned')[number % 2]}:{agent}", number)

    send(range(6))
    id = shop.send(f"orders.{agent}/cart", {"id": agent, "count": 12}, "cart")
    until(lambda: waits(shop, f"paid:{agent}"))
    kill9(pids(shop)["broker"])
    send(range(6, 12))
    items = answer(shop, id)
    assert [[item for item in items if item % 2 == rest] for rest in (0, 1)] == [
        list(range(rest, 12, 2)) for rest in (0, 1)
    ]


def test_other_work_gets_the_event_of_a_lost_race_while_that_work_sleeps(shop):
    ids = {
        name: [shop.send_event(f"{name}:both2", f"{name} {n}") for n in (1, 2)]
        for name in ("paid", "returned")
    }
    racer = shop.send("orders.shop/racer", {"id": "both2", "count": 1, "then": "sleep"}, "cart")
    until(lambda: shop.message(racer)["state"] == "scheduled")
    kill9(pids(shop)["broker"])
    (winner,) = [name for name in ids if shop.message(ids[name][0])["state"] == "done"]
    items = shop.call("orders.shop/other", "cart", {"id": "both2", "count": 3})
    for name in ids:
        assert [item for item in items if name in item] == [f"{name} 1", f"{name} 2"][name == winner :]
    shop.cancel_message(racer)


def test_an_operator_answers_the_question_of_a_triggers_work(shop):
    event = {"id": "q", "type": "asked", "data": {}}
    id = shop.get(shop.broker.trigger("", "orders", "asks", event))
    (row,) = until(lambda: shop.approvals(id=id))
    for role, status in ((Role.VIEWER, 403), (Role.APPROVER, 404), (Role.OPERATOR, 200)):
        with TestClient(application(shop.home, mounts=())) as gateway:
            body = {"approve": True, "answer": 3}
            assert (
                gateway.post(f"/v1/approvals/{row['id']}", json=body, headers=key_of(shop, role)).status_code
                == status
            )
    assert answer(shop, id) == 3


def test_an_event_continues_its_branch_while_another_waits_for_a_person(shop):
    id = shop.send("orders.shop/a", {}, "both")
    until(lambda: waits(shop, "paid:both"))
    shop.send_event("paid:both")
    rows = until(lambda: len(found := shop.approvals(id=id)) == 2 and found)  # The event is untrusted text.
    assert (rows[0]["capability"], waits(shop, "paid:both")) == ("ship", [])


def test_events_reach_the_tasks_of_a_run_that_works_or_rests(platform, folder):
    platform.send_event("paid:T1", 1)
    run = platform.submit(folder / "batch.yaml", {})
    until(lambda: waits(platform, "paid:T2") and waits(platform, "paid:T3"))
    assert "waits for the event paid:T" in until(lambda: platform.run(run)["reason"])
    platform.send_event("paid:T2", 2)
    until(lambda: not waits(platform, "paid:T2"))
    until(lambda: run not in platform.get(platform.orchestrator.status())["active_runs"])
    platform.send_event("paid:T3", 3)
    until(lambda: platform.run(run)["state"] == "succeeded")
    assert platform.result(run) == {"paid": [1, 2, 3]}


def test_a_call_that_fails_without_a_transcript_shows_in_the_health_of_its_service(shop):
    (run,) = [one["run"] for one in shop.runs() if one["plan"] == "orders"]
    before = health(shop.home, run, time.time())["failed_calls"]
    with pytest.raises(AIPError):
        shop.call("orders.shop/a", "thank", {"unknown": 1})
    assert health(shop.home, run, time.time())["failed_calls"] == before + 1
    assert health(shop.home, run, time.time() + 7_200)["failed_calls"] == 0
