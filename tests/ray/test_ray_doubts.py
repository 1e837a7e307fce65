"""Effects in doubt on a real platform: they reach people, whose word lets the work go on (E3, E5)."""

# ruff: noqa: F811

from __future__ import annotations

import json
import uuid
from pathlib import Path
from typing import Any

import pytest
from ray_kit import CommandLine, until
from test_ray_approvals import People, people  # noqa: F401

from aip.client import Platform
from aip.errors import AgentLost, ApprovalNeeded, Denied, EffectInDoubt, NotFound, Refused, UsageError
from aip.governance.audit.lookup import about_effects
from aip.governance.audit.segments import log_path
from aip.governance.projects import Role

pytestmark = pytest.mark.ray

AGENTS = """
import os, signal
from collections.abc import AsyncIterator
from pathlib import Path
import aip
from aip.runtime.durable.recorder import StepsDiverged

def pay(book):
    with open(book, "a") as file:
        file.write("x")
    if Path(book).read_text() == "x":
        raise TimeoutError("no answer")
    return "paid"

def die():
    os.kill(os.getpid(), signal.SIGKILL)

def pay_and_die(book, is_sent):
    if not Path(book).exists():
        Path(book).write_text("x" * is_sent)
        die()
    Path(book).write_text(Path(book).read_text() + "x")
    return "paid"

def find(book, is_sent):
    return aip.Happened("found") if Path(book).read_text() else aip.NotHappened(after_s=0.5)

class Payer(aip.Agent):
    @aip.capability(durable=True)
    async def verified(self, book: str, is_sent: bool, ctx: aip.Context) -> str:
        return await ctx.effect("verified", pay_and_die, book, is_sent, verify=find)

    @aip.capability(effect=True)
    def pay(self, book: str) -> str:
        return pay(book)

    @aip.capability(effect=True, approval=aip.Approval("user:bob"))
    def refund(self, book: str) -> str:
        return pay(book)

    @aip.capability(durable=True)
    async def ask_stream(self, prompt: str, ctx: aip.Context, history: list[dict] = []) -> AsyncIterator[str]:
        yield await ctx.call_own("refund", {"book": prompt})
        if Path(prompt + ".changed").exists():
            raise StepsDiverged("other steps")

    @aip.capability(effect=True, approval=aip.Approval("role:operator"))
    async def refund_and_mail(self, book: str) -> str:
        with open(book, "a") as file:
            file.write("x")
        if Path(book).read_text() == "x":
            raise RuntimeError("the mail is not sent")
        return "paid"

    @aip.capability
    async def crash(self, ctx: aip.Context, within: bool) -> None:
        await ctx.effect("crash", die if within else lambda: None)
        die()
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: paying}
agents: {payer: {use: "payers:Payer"}}
tasks:
  pay: {agent: payer, capability: pay, with: {book: BOOK}}
outputs: {receipt: "${{ tasks.pay.output }}"}
"""


@pytest.fixture(scope="module")
def folder(running: Platform, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("payers")
    (folder / "payers.py").write_text(AGENTS)
    running.deploy(folder, "payers:Payer")
    return folder


@pytest.fixture
def book(folder: Path, tmp_path: Path) -> Path:
    """It has a letter for each payment. The first one times out."""
    return tmp_path / "book"


def row_of(platform: Any, word: object, kind: str = "doubt") -> Any:
    (row,) = until(
        lambda: [
            one
            for one in platform.approvals(all=True)
            if one["kind"] == kind and str(word) in json.dumps(one)
        ]
    )
    return row


def audited(platform: Platform, key: str) -> list[str]:
    entries = about_effects(log_path(platform.home.audit))
    return [one["kind"].removeprefix("effect.") for one in entries if one["detail"].get("key") == key]


def test_a_run_waits_and_goes_on_with_the_given_result(running: Platform, folder: Path, book: Path) -> None:
    (folder / "plan.yaml").write_text(PLAN.replace("BOOK", str(book)))
    run = running.submit(folder / "plan.yaml", {})
    assert list(running.watch(run))[-1]["state"] == "held"
    row = row_of(running, book)
    assert (row["run"], row["arguments"]) == (run, {"book": str(book)})
    CommandLine(running.home)("effects", "resolve", row["id"], "--happened", "--result", '"receipt 7"')
    assert (list(running.watch(run))[-1]["outputs"], book.read_text()) == ({"receipt": "receipt 7"}, "x")
    until(lambda: {"resolved", "done"} <= set(audited(running, row["key"])))
    assert audited(running, row["key"]) == ["begun", "unknown", "resolved", "done"]


def test_a_call_goes_on_as_a_message(running: Platform, book: Path) -> None:
    with pytest.raises(EffectInDoubt) as raised:
        running.call("payer/a", "pay", {"book": str(book)})
    id, message = raised.value.details["doubt"], raised.value.details["message_id"]
    with pytest.raises(UsageError):
        running.decide_approval(id, False)
    assert running.resolve_effect(id, False)["continues"] == [message]
    assert (until(lambda: running.message(message)["answer"]), book.read_text()) == ("paid", "xx")
    with pytest.raises(NotFound):
        running.resolve_effect(id, False)


def test_an_effect_that_has_raised_is_in_doubt_and_not_approved_again(running: Platform, book: Path) -> None:
    """E12."""
    with pytest.raises(ApprovalNeeded) as waiting:
        running.call("payer/mailing", "refund_and_mail", {"book": str(book)})
    message = waiting.value.details["message_id"]
    running.decide_approval(row_of(running, book, "approval")["id"])
    until(lambda: running.message(message)["error"] and book.exists())
    until(lambda: running.message(message)["error"]["code"] in ("agent.failed", "effect.in_doubt"))
    assert book.read_text() == "x"
    assert not [row for row in running.approvals(kinds=["approval"]) if row["message"] == message]


def test_only_an_approver_resolves_a_turns_effect_in_doubt(people: People, book: Path) -> None:
    ada, bob, eve = people("ada").sdk, people("bob").sdk, people("eve").sdk
    turn = ada.chat.send(str(book), agent="payer")

    def end() -> Any:
        return list(ada.chat.events(turn["conversation"], turn["turn"], wait=False))[-1]

    bob.decide_approval(end()["interrupts"][0]["id"])
    assert (end()["state"], end()["error"]["code"], end()["interrupts"]) == ("held", "effect.in_doubt", [])
    row, stranger = row_of(bob, book), people("bob", Role.ADMIN, "doubting").sdk
    assert (row["mine"], row_of(eve, book)["mine"], stranger.approvals(all=True)) == (True, False, [])
    for person, refusal in ((people("bob", Role.USER).sdk, Refused), (eve, Denied), (stranger, NotFound)):
        with pytest.raises(refusal):
            person.resolve_effect(row["id"], False)
    bob.resolve_effect(row["id"], True, "receipt 7")
    assert (end()["answer"], book.read_text()) == ("receipt 7", "x")


def test_a_turn_whose_steps_have_diverged_continues_and_repeats_nothing(
    running: Platform, people: People, book: Path
) -> None:
    book.write_text("-")
    book.with_suffix(".changed").touch()
    turn = running.chat.send(str(book), agent="payer")
    people("bob").sdk.decide_approval(row_of(running, book, "approval")["id"])
    until(lambda: running.message(turn["turn"])["state"] == "failed")
    book.with_suffix(".changed").unlink()
    again = running.retry_message(turn["turn"])["message"]
    assert list(running.chat.events(turn["conversation"], again, wait=False))[-1]["answer"] == "paid"
    assert book.read_text() == "-x"
    anew = running.retry_message(turn["turn"], fresh=True)["message"]
    assert row_of(running, book, "approval")["message"] == anew
    running.cancel_message(anew)


@pytest.mark.parametrize("within", [True, False])
def test_the_effects_of_a_dead_cell_are_accounted_for_without_a_retry(
    running: Platform, folder: Path, within: bool
) -> None:
    key = uuid.uuid4().hex
    with pytest.raises(AgentLost):
        running.call("payer/b", "crash", {"within": within}, idempotency_key=key)
    until(lambda: audited(running, f"crash:{key}") == ["begun", "unknown" if within else "done"])
    if within:
        assert running.resolve_effect(row_of(running, key)["id"], True)["continues"] == []
    assert key not in json.dumps(running.approvals())


@pytest.mark.parametrize("is_sent", [pytest.param(True, marks=pytest.mark.nightly), False])
def test_a_look_up_settles_the_doubt_of_a_killed_cell(running: Platform, book: Path, is_sent: bool) -> None:
    message = running.send("payer/verified", {"book": str(book), "is_sent": is_sent}, "verified")
    assert (running.wait(message, for_people=False), book.read_text()) == (
        "found" if is_sent else "paid",
        "x",
    )


def test_all_effects_of_a_killed_cell_are_listed_before_their_message_is_retried(
    running: Platform, tmp_path: Path
) -> None:
    (tmp_path / "busy_till.py").write_text(
        (Path(__file__).parents[1] / "client/embedded_app/busy_till.py").read_text()
    )
    running.deploy(tmp_path, "busy_till:Till")
    message = running.send("till/busy", {"mark": str(tmp_path / "mark")}, "pay_all")
    rows = until(lambda: running.approvals(kinds=["doubt"], agent="till"))
    assert sorted(row["key"] for row in rows) == sorted(
        f"pay:{when}-{number}" for when in ("early", "late") for number in range(15)
    )
    running.cancel_message(message)
    for row in until(lambda: len(left := running.approvals(kinds=["doubt"], agent="till")) == 75 and left):
        running.resolve_effect(
            row["id"], False
        )  # The verified ones, and the idempotent ones that have acted, ask too, now that no retry follows.
