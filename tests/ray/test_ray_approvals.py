"""Approvals at a gateway, as two people: Ada calls by each protocol, and Bob decides."""

from __future__ import annotations

import asyncio
import json
import os
import re
import signal
import subprocess
import time
import uuid
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import dataclass
from email.utils import parsedate_to_datetime
from pathlib import Path
from typing import Any

import httpx2
import pytest
from mcp import Client, StdioServerParameters
from mcp.client.streamable_http import streamable_http_client
from ray_kit import CommandLine, until
from warm_python import WARM_PYTHON

from aip.cli.audit.log import recorder
from aip.cli.framework.session import Session
from aip.client import Platform
from aip.client.interface import Place
from aip.client.remote import RemotePlatform
from aip.errors import Denied, NotFound, Refused, UsageError
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.runtime.guard.conversations import conversation_key
from aip.storage.settings import Home

pytestmark = pytest.mark.ray

AIP = [WARM_PYTHON, "-P", "-m", "aip.cli"]
AGENTS = """
import aip

class Till(aip.Agent):
    @aip.capability(durable=True)
    async def ask(self, wish: str, ctx: aip.Context) -> str:
        if wish == "nap":
            await ctx.sleep("1d")
        if wish == "table":
            return str(await ctx.question("Which table?", int))
        try:
            return " ".join([await ctx.call("cashbox/any", "pay", {"order": one}) for one in wish.split()[1:]])
        except aip.errors.ApprovalDenied as denied:
            return denied.message

class Cashbox(aip.Agent):
    @aip.capability(effect=True, approval=aip.Approval("user:bob"))
    async def pay(self, order: str) -> str:
        return f"paid {order}"

    @aip.capability(approval=aip.Approval("role:admin"))
    async def close(self, day: str) -> str:
        return f"closed {day}"
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: closing}
agents: {cashbox: {use: "tills:Cashbox"}}
tasks:
  close: {agent: cashbox, capability: close, with: {day: Monday}}
"""


@dataclass
class Person:
    sdk: RemotePlatform
    http: httpx2.Client

    def waits_for(self, order: str) -> str:
        """The id of the approval of this order's payment."""
        (row,) = until(lambda: [one for one in self.sdk.approvals() if one["arguments"] == {"order": order}])
        return str(row["id"])


People = Callable[..., Person]


@pytest.fixture(scope="module")
def folder(running: Platform, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("tills")
    (folder / "tills.py").write_text(AGENTS)
    (folder / "plan.yaml").write_text(PLAN)
    for name in ("Till", "Cashbox"):
        running.deploy(folder, f"tills:{name}")
    return folder


@pytest.fixture(scope="module")
def people(folder: Path, home: Home) -> Iterator[People]:
    """People at the gateway of `aip console`, which needs no Ray Serve."""
    environment = {**os.environ, "AIP_HOME": str(home.root), "AIP_CONTEXT": "local"}
    command = [*AIP, "console", "--no-browser", "--port", "0"]
    serving = subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True)
    assert serving.stdout is not None
    url = serving.stdout.readline().partition("/console")[0]

    def person(name: str, role: Role = Role.OPERATOR, project: str = DEFAULT) -> Person:
        record, key = mint(project, role, f"user:{name}", time.time())
        with ProjectStore(home).changed(recorder(Session(home=home))) as page:
            if project != DEFAULT:
                page.create(project, time.time())
            page.add_key(record)
        sdk = RemotePlatform(Place(url, key))
        opened.callback(sdk.close)
        http = httpx2.Client(base_url=url, headers={"Authorization": f"Bearer {key}"}, timeout=120)
        return Person(sdk, opened.enter_context(http))

    with ExitStack() as opened:
        yield person
    serving.send_signal(signal.SIGINT)
    assert serving.wait(30) == 0


def test_approver_sees_only_the_call_and_decides_it_once(people: People) -> None:
    ada, bob, eve = people("ada"), people("bob"), people("eve", Role.ADMIN)
    path = f"/v1/agents/till/{conversation_key('user:ada', 'rest')}/ask"
    asked = ada.http.post(path, json={"wish": "SECRET A1 A2"})
    assert (asked.status_code, asked.json()["code"]) == (409, "refused.approval")
    first, message = bob.waits_for("A1"), asked.headers["location"]
    assert "SECRET" not in bob.http.get("/v1/approvals?all=true").text
    assert bob.http.get(message).status_code == 404
    assert [row["mine"] for row in ada.sdk.approvals(all=True) if row["id"] == first] == [False]

    stranger, reader = people("bob", project="tills"), people("bob", Role.VIEWER)
    for other, refusal in ((eve, Denied), (reader, Refused), (stranger, NotFound)):
        assert first not in [row["id"] for row in other.sdk.approvals(all=True)]
        with pytest.raises(refusal):
            other.sdk.decide_approval(first)
    with pytest.raises(Denied):
        ada.sdk.decide_approval(first)
    assert bob.http.post(f"/v1/approvals/{first}").status_code == 400

    assert bob.sdk.decide_approval(first) == {"id": first, "decision": "approved"}
    second = bob.waits_for("A2")
    with pytest.raises(NotFound):
        bob.sdk.decide_approval(first)
    bob.sdk.decide_approval(second, False, comment="too much")
    key = {"Idempotency-Key": asked.json()["details"]["idempotency_key"]}
    assert (
        ada.http.post(path, json={"wish": "SECRET A1 A2"}, headers=key).json()
        == "user:bob denied this: too much"
    )
    assert until(lambda: ada.http.get(message).json()["answer"]) == "user:bob denied this: too much"


def test_a_gate_of_a_run_is_listed_for_its_role(
    people: People, running: Platform, folder: Path, home: Home
) -> None:
    run, admin, operator = running.submit(folder / "plan.yaml", {}), people("eve", Role.ADMIN), people("bob")
    (row,) = until(lambda: [one for one in admin.sdk.approvals() if one["run"] == run])
    assert (row["capability"], row["arguments"]) == ("close", {"day": "Monday"})
    assert row["id"] not in [one["id"] for one in operator.sdk.approvals()]
    assert row["id"] in CommandLine(home)("approve", "--all")
    with pytest.raises(Denied):
        operator.sdk.decide_approval(row["id"])
    admin.sdk.decide_approval(row["id"])
    until(lambda: running.run(run)["state"] == "succeeded")
    with pytest.raises(UsageError):
        admin.sdk.decide_approval(row["id"])


def test_approver_role_decides_only_requests_that_name_it(
    people: People, running: Platform, folder: Path
) -> None:
    gates = {
        "named": {"approvers": ["role:approver"]},
        "anybodys": {},
        "operators": {"approvers": ["role:operator"]},
    }
    tasks = {name: {"gate": {"question": name, **whom}} for name, whom in gates.items()}
    plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": "gates"}, "tasks": tasks}
    (folder / "gates.yaml").write_text(json.dumps(plan))
    run, ada, bob = running.submit(folder / "gates.yaml", {}), people("ada"), people("bob", Role.APPROVER)
    message = ada.sdk.send("till/managers", "pay M1")
    payment = bob.waits_for("M1")
    until(lambda: len(running.run(run)["gates"]) == len(gates))
    assert {row["id"] for row in bob.sdk.approvals(all=True)} == {payment, f"{run}/named"}
    maria = people("maria", Role.APPROVER)
    for id in (payment, f"{run}/anybodys", f"{run}/operators"):
        with pytest.raises(NotFound):
            maria.sdk.decide_approval(id)
    maria.sdk.decide_approval(f"{run}/named")
    bob.sdk.decide_approval(payment)
    assert until(lambda: ada.http.get(f"/v1/messages/{message}").json()["answer"]) == "paid M1"
    running.cancel(run)


def test_the_sender_answers_the_question_of_a_message(people: People) -> None:
    ada, bob = people("ada"), people("bob")
    id = ada.sdk.send("till/tables", "table")
    (row,) = until(lambda: [one for one in ada.sdk.approvals() if one["message"] == id])
    with pytest.raises(Denied):
        bob.sdk.decide_approval(row["id"], answer=1)
    ada.sdk.decide_approval(row["id"], answer=12)
    assert until(lambda: ada.sdk.message(id)["answer"]) == "12"


def test_a2a_and_acp_say_that_work_waits_and_have_its_outcome(people: People) -> None:
    ada, bob = people("ada"), people("bob")

    def a2a(method: str, **params: Any) -> Any:
        body = {"jsonrpc": "2.0", "id": 1, "method": method, "params": params}
        return ada.http.post("/a2a/till", json=body, headers={"A2A-Version": "1.0"}).json()["result"]

    def task(wish: str) -> Any:
        message = {"messageId": str(uuid.uuid4()), "role": "ROLE_USER", "parts": [{"text": wish}]}
        return a2a("SendMessage", message=message)["task"]

    def acp(wish: str) -> Any:
        body = {
            "agent_name": "till",
            "mode": "sync",
            "input": [{"role": "user", "parts": [{"content": wish}]}],
        }
        return ada.http.post("/acp/runs", json=body).json()

    held, awaiting = task("pay B1"), acp("pay C1")
    assert (held["status"]["state"], awaiting["status"]) == ("TASK_STATE_AUTH_REQUIRED", "awaiting")
    assert held["id"] in [one["id"] for one in a2a("ListTasks", status="TASK_STATE_AUTH_REQUIRED")["tasks"]]
    for order, told in (("B1", held["status"]), ("C1", awaiting["await_request"])):
        assert f"aip approve {bob.waits_for(order)}" in str(told)
        bob.sdk.decide_approval(bob.waits_for(order))
    assert "paid B1" in str(until(lambda: a2a("GetTask", id=held["id"]).get("artifacts")))
    assert "paid C1" in str(until(lambda: ada.http.get(f"/acp/runs/{awaiting['run_id']}").json()["output"]))

    asleep, running, rest = (
        task("nap"),
        acp("nap"),
        ada.http.post("/v1/agents/till/nap/ask", json={"wish": "nap"}),
    )
    assert (asleep["status"]["state"], running["status"]) == ("TASK_STATE_WORKING", "in-progress")
    assert "sleeps until" in str(asleep["status"])
    assert (rest.status_code, rest.json()["code"]) == (409, "work.sleeping")
    assert (
        0
        <= parsedate_to_datetime(rest.headers["retry-after"]).timestamp() - rest.json()["details"]["until_s"]
        <= 1
    )
    a2a("CancelTask", id=asleep["id"])
    ada.http.post(f"/acp/runs/{running['run_id']}/cancel").raise_for_status()
    ada.http.post(f"{rest.headers['location']}/cancel").raise_for_status()


@pytest.mark.parametrize("transport", ["http", "stdio"])
async def test_an_mcp_client_repeats_a_call_for_its_outcome(
    transport: str, people: People, home: Home
) -> None:
    ada, bob = people("ada"), people("bob")
    async with httpx2.AsyncClient(headers=ada.http.headers, timeout=120) as http:
        server: Any = streamable_http_client(str(ada.http.base_url.join("/mcp/cashbox")), http_client=http)
        if transport == "stdio":
            environment = {**os.environ, "AIP_HOME": str(home.root), "AIP_CONTEXT": "local"}
            server = StdioServerParameters(command=AIP[0], args=[*AIP[1:], "mcp", "cashbox"], env=environment)
        async with Client(server) as client:
            (tool,) = (one for one in (await client.list_tools()).tools if one.name.endswith("pay"))
            assert "wait_for_call" in tool.input_schema["properties"]

            async def pay(**more: str) -> str:
                return str((await client.call_tool(tool.name, {"order": transport, **more})).content[0].text)

            told = await pay()
            (key,) = re.findall(r'"wait_for_call": "([^"]+)"', told)
            assert await pay(wait_for_call=key) == told
            id = await asyncio.to_thread(bob.waits_for, transport)
            assert id.partition("/")[0] in told
            await asyncio.to_thread(bob.sdk.decide_approval, id)
            assert await pay(wait_for_call=key) == f"paid {transport}"
