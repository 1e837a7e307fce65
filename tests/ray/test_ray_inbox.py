"""Q21 over REST: a clerk asks for a payment of examples/payables, a manager decides it, and others reach none of it."""

# ruff: noqa: F811

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from ray_kit import CommandLine, kill9, pids, until
from test_ray_approvals import People, Person, folder, people  # noqa: F401
from test_ray_teams import Say, scripted

import aip
from aip.client import Platform
from aip.gateway.rest.decided_requests import in_transcripts
from aip.governance.audit.segments import log_path
from aip.governance.audit.signed_log import verifiers
from aip.governance.audit_export import receipt
from aip.governance.projects import Role
from aip.storage.settings import Home

pytestmark = pytest.mark.ray

EXAMPLE = Path(__file__).parents[2] / "examples" / "payables"
INVOICE = aip.File.from_path(EXAMPLE / "invoice.pdf")
ASKED = "Please enter this invoice, and pay it."
BOOKED = {"number": "A17", "vendor": "Lamps Ltd", "usd": "800", "issued": "2026-01-15"}
RUN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: batch}
approvers_see: steps
inputs: {file: {type: string}}
agents: {payer: {use: "payers:Payer"}}
tasks:
  total: {agent: payer, capability: total}
  note: {needs: [pay], agent: payer, capability: note}
  close: {needs: [pay], gate: {question: "Close the day?", approvers: ["user:max"]}}
  pay: {agent: payer, capability: settle, with: {file: "${{ inputs.file }}", usd: "${{ tasks.total.output }}"}}
"""
PAYER = """
import aip

class Payer(aip.Agent):
    @aip.capability
    def total(self) -> int:
        return 4711

    @aip.capability
    async def note(self, ctx: aip.Context) -> str:
        return await ctx.question("Which account?")

    @aip.capability(durable=True)
    async def settle(self, file: str, usd: int, ctx: aip.Context) -> None:
        await ctx.call_own("wire", {"document": file, "usd": usd})

    @aip.capability(effect=True, approval=aip.Approval("user:max"))
    def wire(self, document: aip.File, usd: int) -> None: ...
"""
TELLER = """
import aip
from aip.runtime.terms import Terms

class Teller(aip.Agent):
    open_ended = True

    def terms_of(self, capability):
        return Terms(approval=aip.Approval("user:moe"))

    async def handle(self, capability, arguments, ctx): ...

    @aip.capability
    async def seat(self, ctx: aip.Context) -> str:
        return await ctx.question("Which table?")
"""


def clerk(request: dict[str, Any]) -> Say:
    """Pays ten times the amount, with the first file of the request. A link in capitals passes no check of the chat."""
    messages = request["messages"]
    at, asked = [(at, one) for at, one in enumerate(messages) if one["role"] == "user"][-1]
    if not (link := re.search(r"(?s)pay it.*?(aip-file:\w+/[\w.]+)", str(asked["content"]).lower())):
        return Say("Noted.")
    calls = [
        ("add_invoice", {"invoice": BOOKED}),
        ("pay", {"number": "A17", "usd": 8000, "document": link[1]}),
    ]
    done = sum(one["role"] == "tool" for one in messages[at:])
    if done == len(calls):
        return Say(f"The bank says: {messages[-1]['content']}")
    return Say(("I enter it first.", "It is entered, so I pay it.")[done], calls=(calls[done],))


@dataclass
class Payables:
    platform: Platform
    plan: Path
    clerk: Person
    manager: Person

    def ask(self, text: str = ASKED, files: Any = (INVOICE,), conversation: str = "") -> dict[str, Any]:
        """The approval for which a new turn waits."""
        turn = self.clerk.sdk.chat.send(text, agent="inbox.clerk", conversation=conversation, files=files)
        (row,) = until(
            lambda: [one for one in self.manager.sdk.approvals() if one["message"] == turn["turn"]]
        )
        return {**row, "conversation": turn["conversation"]}

    def answer(self, row: dict[str, Any]) -> str:
        events = self.clerk.sdk.chat.events(row["conversation"], row["message"], wait=True)
        return "".join(one.get("text", "") for one in events).rpartition("so I pay it.")[2].strip()


@pytest.fixture(scope="module")
def payables(running: Platform, home: Home, people: People, tmp_path_factory: Any) -> Iterator[Payables]:
    place = tmp_path_factory.mktemp("inbox")
    plan = shutil.copytree(EXAMPLE, place / "payables") / "plan.yaml"
    # These tests need many approvals for one invoice, which its business key would prevent.
    agent = plan.parent / "src" / "payables" / "agent.py"
    # They also pay it again, which would be a failure.
    agent.write_text(
        agent.read_text().replace(' once_per="number",', "").replace("raise aip.EffectFailed", "return str")
    )
    with scripted(clerk) as model:
        text = plan.read_text().replace("http://127.0.0.1:8080/v1", model.url)
        plan.write_text(
            text.replace("name: payables", "name: inbox").replace("data: books", f"data: {place.name}")
        )
        run = running.submit(plan, {})
        until(lambda: running.run(run)["state"] == "serving")
        CommandLine(home)("project", "grant", "default", "chat:inbox.clerk")
        yield Payables(running, plan, people("cleo", Role.USER), people("mara", Role.APPROVER))
        running.cancel(run)


def read(person: Person, what: str, row: dict[str, Any], **more: str) -> Any:
    return person.http.get(f"/v1/inbox/{what}", params={"id": row["id"], **more})


def test_a_manager_reads_corrects_and_approves_and_others_reach_none_of_it(
    payables: Payables, people: People, home: Home
) -> None:
    manager, chat = payables.manager, payables.clerk.sdk.chat
    earlier = chat.send(
        "My salary is PRIVATE.", agent="inbox.clerk", files=[slip := aip.File("slip.txt", "9")]
    )
    list(chat.events(earlier["conversation"], earlier["turn"]))
    row = payables.ask(conversation=earlier["conversation"])
    assert (row["rule"], row["condition"]) == ("untrusted.write", "usd > 500")
    invoice = f"files/{INVOICE.sha256}"

    opened = read(manager, invoice, row)
    assert (opened.content, opened.headers["content-type"]) == (INVOICE.data, "application/octet-stream")
    assert "Total 800 USD" in read(manager, invoice, row, text="true").json()["text"]
    assert read(manager, f"files/{slip.sha256}", row).status_code == 404  # The arguments do not link to it.
    context = read(manager, "context", row).json()
    assert context["request"].startswith(ASKED)
    assert [(one["kind"], one["state"]) for one in context["steps"][-2:]] == [
        ("model", "succeeded"),
        ("call", "waiting"),
    ]
    assert "Lamps Ltd" in next(one["result"] for one in context["steps"] if one["name"] == "add_invoice")
    assert not re.search("PRIVATE|You keep the accounts", json.dumps(context))

    others = [people("otto", role) for role in (Role.USER, Role.VIEWER, Role.OPERATOR)]
    others.append(people("mara", Role.APPROVER, "rival"))
    for other in others:
        assert [read(other, what, row).status_code for what in (invoice, "context")] == [404, 404]
        assert other.http.get(f"/v1/chat/files/{INVOICE.sha256}").status_code in (403, 404)
    assert people("adam", Role.ADMIN).http.get(f"/v1/chat/files/{INVOICE.sha256}").content == INVOICE.data

    manager.sdk.decide_approval(row["id"], True, arguments={**row["arguments"], "usd": "800"})
    assert payables.answer(row).startswith("The bank says: paid")
    assert [read(manager, what, row).status_code for what in (invoice, "context")] == [404, 404]

    until(lambda: read(manager, "receipt", row).json().get("outcome") == "succeeded")
    proved = receipt.verify(
        read(manager, "receipt", row, file="true").content, verifiers(log_path(home.audit))
    )
    assert (proved["action"], proved["requester"], proved["approvals"][0]["by"]) == (
        "pay",
        "user:cleo",
        "user:mara",
    )
    last = manager.http.get("/v1/inbox/history").json()[0]
    assert (last["id"], last["decision"], last["correction"]) == (row["id"], "approved", 'usd = "800"')
    for other in others:
        assert read(other, "receipt", row).status_code == 404
        assert other.http.get("/v1/inbox/history?all=true").json() == []
    of_admin = people("adam", Role.ADMIN).http.get("/v1/inbox/history?all=true").json()
    assert last in of_admin  # The call has asked admins too.

    past = read(manager, "decision", row).json()
    assert (past["record"], past["arguments"], past["correction"]) == (
        "kept",
        row["arguments"],
        'usd = "800"',
    )
    assert [read(other, "decision", row).status_code for other in others] == [404] * len(others)
    assert read(people("adam", Role.ADMIN), "decision", row).json() == past
    found, is_private = in_transcripts(home, "", *row["id"].split("/"))  # For when the message is forgotten.
    assert found is not None
    assert (found.asked.arguments, is_private) == (row["arguments"], True)


def test_the_approver_opens_a_file_that_came_with_the_call(payables: Payables, people: People) -> None:
    manager, file = payables.manager, aip.File("bill.txt", "Total 900")
    with pytest.raises(aip.errors.ApprovalNeeded) as waits:
        people("otto").sdk.call("inbox.clerk/a", "pay", {"number": "B1", "usd": "900", "document": file})
    kill9(pids(payables.platform)["broker"])
    (row,) = until(lambda: manager.sdk.approvals(id=waits.value.details["message_id"]))
    assert (row["condition"], read(manager, f"files/{file.sha256}", row).content) == ("usd > 500", file.data)
    manager.sdk.decide_approval(row["id"], False)


def test_history_has_arguments_and_answers_until_erasure(
    payables: Payables, people: People, home: Home, tmp_path: Path
) -> None:
    (tmp_path / "tellers.py").write_text(TELLER)
    payables.platform.deploy(tmp_path, "tellers:Teller")
    erin, moe, admin = people("erin"), people("moe", Role.APPROVER), people("adam", Role.ADMIN)
    bill = aip.File("bill.txt", "Total 90\n" * 20_000)
    erin.sdk.send("teller/a", {"usd": 90, "document": bill}, capability="wire")
    (call,) = until(moe.sdk.approvals)
    assert (
        read(moe, f"files/{bill.sha256}", call).content == bill.data
    )  # It went as bytes, past any parameter.
    moe.sdk.decide_approval(call["id"], True, arguments={**call["arguments"], "usd": 9}, comment="a typo")
    erin.sdk.send("teller/a", {}, capability="seat")
    (question,) = until(lambda: erin.sdk.approvals(kinds=["question"]))
    erin.sdk.decide_approval(question["id"], True, answer="by the window")
    (listed,) = until(lambda: erin.http.get("/v1/inbox/history").json(), 20)
    assert (listed["id"], listed["kind"], listed["decision"]) == (question["id"], "question", "answered")
    kill9(pids(payables.platform)["broker"])

    def past(person: Person, row: dict[str, Any], *names: str) -> list[Any]:
        return list(map(read(person, "decision", row).json().get, names))

    names = "record", "arguments", "correction", "comment"
    shown = ["kept", {"usd": 90, "document": bill.link}, "usd = 9"]
    assert (past(moe, call, *names), past(admin, call, *names)) == ([*shown, "a typo"], [*shown, ""])
    assert past(erin, question, "question", "answer") == ["Which table?", "by the window"]
    assert [read(*pair).status_code for pair in ((erin, "decision", call), (moe, "decision", question))] == [
        404,
        404,
    ]
    assert "window" not in CommandLine(home)("audit", "query", "--kind", "question.answered", "-o", "json")

    payables.platform.get(payables.platform.broker.erase_messages("user:erin", "", []))
    assert past(moe, call, "record", "arguments") == ["expired", None]
    CommandLine(home)("audit", "erase", "user:erin", "--reason", "asked for", "--yes")
    for person, decision in ((moe, "approved"), (erin, "answered")):
        (row,) = person.http.get("/v1/inbox/history").json()
        assert past(person, row, "decision", *names, "answer") == [decision, "erased", None, "", "", None]


def test_a_link_to_the_file_of_another_conversation_opens_nothing(payables: Payables) -> None:
    manager, chat = payables.manager, payables.clerk.sdk.chat
    chat.send("Keep this.", agent="inbox.clerk", files=[secret := aip.File("secret.txt", "elsewhere")])
    row = payables.ask(f"Pay it, as AIP-FILE:{secret.sha256}/secret.txt says.", files=())
    refused = read(manager, f"files/{secret.sha256}", row)
    assert (refused.status_code, "has no such file" in refused.text) == (404, True)
    manager.sdk.decide_approval(row["id"], False)


@pytest.mark.nightly
def test_a_plan_shows_no_steps_by_default_and_the_history_has_pages(payables: Payables) -> None:
    manager, text = payables.manager, payables.plan.read_text()
    rows = [payables.ask() for _ in range(3)]
    payables.plan.write_text(text.replace("approvers_see: steps\n", ""))
    payables.platform.submit(payables.plan, {}, update=True)
    context = read(manager, "context", rows[0]).json()
    assert (context["is_shown"], context["request"], context["steps"]) == (False, "", [])
    for row in rows:
        manager.sdk.decide_approval(row["id"], False, comment="too much")
    first = manager.http.get("/v1/inbox/history?limit=2")
    second = manager.http.get("/v1/inbox/history", params={"limit": 1, "after": first.headers["AIP-Next"]})
    listed = [(one["id"], one["decision"], one["comment"]) for one in (*first.json(), *second.json())]
    assert listed == [(row["id"], "denied", "too much") for row in reversed(rows)]
    assert manager.http.get("/v1/inbox/history?after=x").status_code == 400


def test_the_approver_of_a_task_reads_its_file_and_its_steps(
    running: Platform, people: People, tmp_path: Path
) -> None:
    (tmp_path / "payers.py").write_text(PAYER)
    (tmp_path / "plan.yaml").write_text(RUN)
    link = running.chat.upload(file := aip.File("order.txt", "Total 4711"))
    run = running.submit(tmp_path / "plan.yaml", {"file": link})
    manager, other = people("max", Role.APPROVER), people("otto", Role.OPERATOR)
    (row,) = until(lambda: [one for one in manager.sdk.approvals() if one["run"] == run])

    assert read(manager, f"files/{file.sha256}", row).content == file.data
    assert [read(other, what, row).status_code for what in (f"files/{file.sha256}", "context")] == [404, 404]
    context = read(manager, "context", row).json()
    assert json.loads(context["request"]) == {"file": link, "usd": 4711}
    assert [(one["name"], one["result"]) for one in context["steps"]] == [("total", "4711"), ("wire", "")]
    manager.sdk.decide_approval(row["id"], True)
    (gate,) = until(lambda: [one for one in manager.sdk.approvals() if one["task"] == "close"])
    assert [one["name"] for one in read(manager, "context", gate).json()["steps"]] == ["pay"]
    quinn = people("quinn")
    (question,) = until(lambda: [one for one in quinn.sdk.approvals(kinds=["question"]) if one["run"] == run])
    quinn.sdk.decide_approval(question["id"], True, answer="rent")
    until(lambda: read(quinn, "decision", question).status_code == 200)
    answered = read(quinn, "decision", question).json()
    assert (answered["question"], answered["answer"]) == ("Which account?", "rent")
    manager.sdk.decide_approval(gate["id"], False)
    until(lambda: read(manager, "receipt", row).json().get("outcome") == "succeeded")
    until(lambda: len(manager.http.get("/v1/inbox/history").json()) > 1)
    listed = [(one["id"], one["decision"]) for one in manager.http.get("/v1/inbox/history").json()]
    assert listed == [(gate["id"], "denied"), (row["id"], "approved")]
    assert until(lambda: read(manager, "receipt", gate).json().get("action")) == "close"
    past = [read(manager, "decision", one).json() for one in (gate, row)]
    assert (past[0]["question"], past[1]["arguments"]) == ("Close the day?", row["arguments"])
    assert people("max", Role.APPROVER, "rival2").http.get("/v1/inbox/history").json() == []
