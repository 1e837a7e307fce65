"""Corrected arguments, excluded requesters and receipts on a real platform."""

# ruff: noqa: F811

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import pytest
from ray_kit import CommandLine, kill9, pids, policy_loaded, until
from test_ray_approvals import people  # noqa: F401
from test_ray_doubts import row_of
from test_ray_gateway import contained

from aip.cli.audit.log import disclosure
from aip.cli.framework.session import Session
from aip.errors import AIPError, ApprovalNeeded, Denied, InvalidPayload, NotFound, Refused, UsageError
from aip.governance.audit.segments import log_path
from aip.governance.audit.signed_log import NotVerified, SignedLog, verifiers
from aip.governance.audit_export import receipt
from aip.governance.policy import rollout

pytestmark = pytest.mark.ray

AGENTS = """
from collections.abc import AsyncIterator
from typing import Annotated
from pydantic import AfterValidator
import aip

def lucky(usd):
    assert usd != 13, "unlucky"
    return usd

class Treasurer(aip.Agent):
    @aip.capability(effect=True, approval=aip.Approval("role:operator", exclude_requester=False))
    def wire(self, book: str, usd: Annotated[int, AfterValidator(lucky)]) -> int:
        if book.startswith("/"):
            with open(book, "a") as file:
                file.write(f"{usd};")
        return usd

    @aip.capability(durable=True)
    async def ask_stream(self, prompt: str, ctx: aip.Context, history: list[dict] = []) -> AsyncIterator[str]:
        yield str(await ctx.call_own("wire", {"book": prompt, "usd": 80}))

    @aip.capability
    async def close(self, book: str, ctx: aip.Context) -> int:
        return await ctx.effect("shred", lambda: 1)
"""
RULES = """
rules:
  - {name: huge, capability: treasurer.wire, when: args.usd > 5000, then: deny}
  - {name: large, capability: wire, when: args.usd > 500, then: approval, exclude_requester: true}
  - {name: final, capability: shred, then: approval, exclude_requester: true}
"""


@pytest.fixture(scope="module")
def folder(running, tmp_path_factory):
    folder = tmp_path_factory.mktemp("treasurers")
    (folder / "treasurers.py").write_text(AGENTS)
    (rules := tmp_path_factory.mktemp("rules") / "rules.yaml").write_text(RULES)
    rollout.activate(running.home, rules.parent)
    policy_loaded(running.home)
    running.deploy(folder, "treasurers:Treasurer")
    yield folder
    rollout.roll_back(running.home)
    policy_loaded(running.home)


def submit(platform, folder, name, agent=None, **more):
    agents = {"treasurer": {"use": "treasurers:Treasurer", **(agent or {})}}
    plan = {"apiVersion": "aip/v3", "kind": "Plan", "metadata": {"name": name}, "agents": agents, **more}
    (folder / "plan.yaml").write_text(json.dumps(plan))
    run = platform.submit(folder / "plan.yaml", {})
    list(platform.watch(run))
    return run


def receipt_of(platform, id):
    """The proofs and the facts, once the action's success is signed."""
    log = log_path(platform.home.audit)

    def read():
        try:
            data = receipt.make(SignedLog(log), id, disclosure(Session(home=platform.home), log))
        except NotFound:
            return None
        facts = receipt.verify(data, verifiers(log))
        return facts["outcome"] == "succeeded" and (json.loads(data), facts)

    return until(read)


def test_a_message_is_corrected_once_and_has_a_receipt(running, people, tmp_path):
    ada, bob, eve, book = (
        people("ada@example.org").sdk,
        people("bob").sdk,
        people("eve").sdk,
        tmp_path / "book",
    )
    with pytest.raises(ApprovalNeeded):
        ada.call("treasurer/a", "wire", {"book": str(book), "usd": 80})
    first = row_of(bob, book, "approval")

    def correct(who, usd):
        try:
            return who.decide_approval(first["id"], arguments={"book": str(book), "usd": usd}) and usd
        except AIPError as error:
            return error

    assert isinstance(correct(bob, "many"), InvalidPayload)
    assert "huge" in correct(bob, 6000).message
    with ThreadPoolExecutor() as threads:
        (usd,) = [one for one in threads.map(correct, (bob, eve), (600, 700)) if isinstance(one, int)]
    second = row_of(ada, book, "approval")
    assert (second["arguments"]["usd"], second["mine"], book.exists()) == (usd, False, False)
    with pytest.raises(Refused, match="requested this"):
        ada.decide_approval(second["id"])
    eve.decide_approval(second["id"])
    proofs, facts = receipt_of(running, first["id"])
    assert (book.read_text(), facts["requester"]) == (f"{usd};", "user:ada@example.org")
    assert [(one["rule"], one["is_corrected"]) for one in facts["approvals"]] == [
        ("", True),
        ("rules.large", False),
    ]
    log = log_path(running.home.audit)
    assert f"usd = {usd}" not in log.read_text()
    assert first["id"][-40:-16] not in log.read_text()

    with pytest.raises(ApprovalNeeded):
        ada.call("treasurer/a", "close", {"book": str(book)})
    effect = row_of(ada, book, "approval")
    assert not effect["mine"]
    with pytest.raises(UsageError, match="no arguments that can be corrected"):
        bob.decide_approval(effect["id"], arguments={})
    bob.decide_approval(effect["id"])
    others, facts = receipt_of(running, effect["message"])
    assert (facts["action"], facts["approvals"][0]["by"]) == ("shred", "user:bob")
    proofs, _ = receipt_of(running, first["message"])
    changed = proofs[0].replace("extra ey", "extra ez")
    for forged in (
        [],
        {},
        proofs[1:],
        [others[0], proofs[-1]],
        [*proofs, others[-1]],
        [changed, *proofs[1:]],
    ):
        with pytest.raises(NotVerified):
            receipt.verify(json.dumps(forged).encode(), verifiers(log))


def test_receipt_is_available_right_after_the_decision(running, folder, tmp_path):
    log, book = log_path(running.home.audit), tmp_path / "book"
    with pytest.raises(ApprovalNeeded):
        running.call("treasurer/at-once", "wire", {"book": str(book), "usd": 80})
    id = row_of(running, book, "approval")["id"]
    disclosed = disclosure(Session(home=running.home), log)
    before = SignedLog(log, note_text=running.get(running.audit.checkpoint())["note"])
    with pytest.raises(NotFound, match="has no decided approval"):
        receipt.make(before, id, disclosed)
    running.decide_approval(id)
    (approval,) = CommandLine(running.home).json("audit", "receipt", id)["approvals"]
    assert approval["decision"] == "approve"
    with pytest.raises(NotFound, match="audit log is not signed yet"):
        receipt.make(before, id, disclosure(Session(home=running.home), log))
    receipt_of(running, id)


@pytest.mark.nightly
def test_a_task_is_corrected_at_the_command_line_across_kill_9(running, folder, people, tmp_path):
    book, aip = tmp_path / "book", CommandLine(running.home)
    task = {"agent": "treasurer", "capability": "wire", "with": {"book": str(book), "usd": 80}}
    run = submit(running, folder, "wiring", tasks={"pay": task})
    with pytest.raises(Denied, match="huge"):
        running.decide_approval(f"{run}/pay.approval-1", arguments={"book": "", "usd": 6000})
    aip("approve", run, "--set", "usd=13")
    assert "unlucky" in row_of(running, book, "approval")["question"]
    aip("approve", run, "--set", "usd=600")
    kill9(pids(running)[f"run-{run}"])
    row = row_of(running, f"{run}/pay.approval-3", "approval")
    assert not row["mine"]
    with pytest.raises(Denied, match="requested this"):
        running.decide_approval(row["id"])
    people("bob").sdk.decide_approval(row["id"])
    receipt_of(running, row["id"])
    assert book.read_text() == "600;"
    file, key = tmp_path / "pay.receipt", str(verifiers(log_path(running.home.audit))[0])
    made = aip("audit", "receipt", "last/pay.approval-2", "--out", str(file))
    assert "with corrected arguments" in made
    assert aip("audit", "verify-export", str(file), "--trust", key) == made


@pytest.mark.nightly
@pytest.mark.parametrize("isolation", ["cell", pytest.param("container", marks=contained)])
def test_a_chat_with_a_service_is_corrected_by_ag_ui(running, folder, people, isolation):
    run = submit(running, folder, f"in-{isolation}", {"isolation": isolation})
    ada = people("ada@example.org")

    def events(**more):
        said = [{"id": "1", "role": "user", "content": "none"}]
        body = {"threadId": isolation, "runId": "r", "messages": said, **more}
        return ada.http.post(f"/ag-ui/in-{isolation}.treasurer", json=body).text

    (asked,) = json.loads(events().rpartition("data: ")[2])["outcome"]["interrupts"]

    def edited(usd):
        payload = {"approved": True, "editedArgs": {"book": "none", "usd": usd}}
        return events(resume=[{"interruptId": asked["id"], "status": "resolved", "payload": payload}])

    assert "invalid" in edited("many")
    kill9(pids(running)["broker"])
    assert "huge" in edited(6000)
    assert '"delta":"40"' in edited(40)
    receipt_of(running, asked["metadata"]["aip"]["id"])
    (work,) = ada.sdk.transcripts(run=run)["transcripts"]
    (approval,) = ada.sdk.transcript(work["id"])["steps"][0]["approvals"]
    assert (approval["decision"], approval["comment"]) == ("corrected", "usd = 40")
    running.cancel(run)
