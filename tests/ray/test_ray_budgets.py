"""R4‴: a service's budgets by person and day on the real platform, across kill -9, and as its operator sees them."""

import asyncio
import json
import time

import httpx2
import pytest
from ray_kit import CommandLine, kill9, pids, until
from test_ray_teams import Say, scripted

from aip.actors.records.stored_ledger import stored_ledger
from aip.errors import BudgetExceeded
from aip.gateway.app import application
from aip.gateway.mounts.front_ends import OPENAI
from aip.runtime.guard.credential import Claims

pytestmark = [pytest.mark.ray, pytest.mark.slow]

AGENTS = """
import aip

class Till(aip.Agent):
    @aip.capability(cost={"usd_micro": 900_000})
    async def pay(self) -> None: ...

class Desk(aip.Agent):
    @aip.capability
    async def order(self, ctx: aip.Context) -> None:
        part = await ctx.split("order", usd_micro=5_000_000)
        await part.call("till", "pay", {})
        await part.call("models.writer", "chat", {"messages": [{"role": "user", "content": "Hi"}]})
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: thrift}
limits: {budget: {per_month: {usd: 3}, per_person: {per_month: {usd: 1}}}}
models:
  writer: {base_url: "URL", model: thrift-1, prices: {input: 1, output: 2}, max_output_tokens: 100}
agents:
  desk: {use: "thrift:Desk"}
  till: {use: "thrift:Till"}
"""


def test_each_person_has_a_budget_which_the_operator_sees_and_raises(platform, tmp_path):
    def order(person):
        cell = platform.get(platform._calls.joined())
        address, claims = platform._full("thrift.desk/any"), Claims(person, ("operator",))
        platform.get(cell.call(address, "order", {}, 120.0, person=claims))

    def listed():
        rows = [row["status"] for row in platform.approvals() if row["run"] == run]
        return [(one["budget"].removesuffix(".usd_micro"), one["state"], one["people"]) for one in rows]

    typed = CommandLine(platform.home)
    with scripted(lambda request: Say("Hello")) as server:
        (tmp_path / "thrift.py").write_text(AGENTS)
        (tmp_path / "plan.yaml").write_text(PLAN.replace("URL", server.url))
        list(platform.watch(run := platform.submit(tmp_path / "plan.yaml", {})))
        try:
            order("user:ada")
            order("user:bob")
            assert listed() == [("per_person.per_month", "low", 2)]
            before = pids(platform)
            for name in (f"run-{run}", "orchestrator"):
                kill9(before[name])
            until(lambda: pids(platform).get(f"run-{run}") not in (None, before[f"run-{run}"]))
            with pytest.raises(BudgetExceeded, match="this person"):
                order("user:ada")
            assert f"aip resume {run} --budget per_person.per_month.usd=AMOUNT" in typed("approve")
            typed("resume", run, "--budget", "per_person.per_month.usd=5")
            order("user:ada")
            until(lambda: listed() == [("per_month", "low", None)])
            with pytest.raises(BudgetExceeded, match="left this month"):
                order("user:eve")
            assert listed() == [("per_month", "spent", None)]
        finally:
            platform.cancel(run, "the test is over")
    report = stored_ledger(platform.home).spending.report("", time.time(), model="thrift-1")
    assert [(row["person"], row["calls"]) for row in report["people"]] == [("user:ada", 2), ("user:bob", 1)]
    until(lambda: run not in {one["run"] for one in platform._budgets()})


SHOP = """
from collections.abc import AsyncIterator

import aip

class Till(aip.Agent):
    @aip.capability(cost={"usd_micro": 900_000})
    async def pay(self) -> None: ...

class Desk(aip.Agent):
    @aip.capability
    async def ask_stream(self, ctx: aip.Context, prompt: str) -> AsyncIterator[str]:
        await ctx.call("till", "pay", {})
        yield ctx.principal.id
"""
SHOP_PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: kiosk}
limits: {budget: {per_month: {usd: 2}, per_person: {per_month: {usd: 1}}}}
agents:
  desk: {use: "kiosk:Desk"}
  till: {use: "kiosk:Till"}
"""


def test_the_budget_of_a_service_caps_the_sum_of_an_applications_users(platform, tmp_path):
    async def ask_as(*users):
        app, answers = application(platform.home, mounts=[OPENAI]), []
        given = {"base_url": "http://127.0.0.1", "headers": {"Authorization": f"Bearer {key['key']}"}}
        async with (
            app.router.lifespan_context(app),
            httpx2.AsyncClient(transport=httpx2.ASGITransport(app=app), **given) as http,
        ):
            for at, user in enumerate(users):
                asked = {
                    "model": "kiosk.desk",
                    "messages": [{"role": "user", "content": f"{at}"}],
                    "user": user,
                }
                found = (await http.post("/openai/v1/chat/completions", json=asked)).json()
                answers.append(
                    found["error"]["code"] if "error" in found else found["choices"][0]["message"]["content"]
                )
        return answers

    typed = CommandLine(platform.home)
    (tmp_path / "kiosk.py").write_text(SHOP)
    (tmp_path / "plan.yaml").write_text(SHOP_PLAN)
    key = json.loads(
        typed(
            "project", "key", "default", "--role", "user", "--for", "user:app", "--names-users", "-o", "json"
        )
    )
    typed("project", "grant", "default", "chat:kiosk.desk")
    list(platform.watch(run := platform.submit(tmp_path / "plan.yaml", {})))
    try:
        refused = "insufficient_quota"
        assert asyncio.run(ask_as("a", "a", "b", "c")) == [
            "user:app/app/a",
            refused,
            "user:app/app/b",
            refused,
        ]
    finally:
        platform.cancel(run, "the test is over")
        typed("project", "grant", "default", "chat:kiosk.desk", "--take-back")
        typed("project", "key", "default", "--revoke", key["id"])
