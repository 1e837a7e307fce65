"""A service on the real platform: its state across kill -9, its updates and its retries."""

from __future__ import annotations

import logging

import pytest
from ray_kit import kill9, pids, until
from test_ray_retry import AGENTS as TILLS, HEAD, TASKS

from aip.actors.sandboxed import host_features
from aip.compute.sandbox import Demand
from aip.errors import ApprovalNeeded, UsageError
from aip.runtime.transcripts.transcript import StepsDiverged

pytestmark = pytest.mark.ray

AGENTS = """
from dataclasses import dataclass

import aip

@dataclass
class Books:
    balance: int = 100

    def take(self, usd: int) -> int:
        self.balance -= usd
        return self.balance

def charge(usd: int) -> str:
    return f"charged {usd}"

class Account(aip.Agent):
    State = Books

    @aip.capability(effect=True, approval=aip.Approval("role:editor"))
    async def refund(self, usd: int) -> str:
        return f"refunded {usd}"

    @aip.capability(durable=True)
    async def close(self, usd: int, ctx: aip.Context) -> list:
        await ctx.update(Books.take, usd)
        charged = await ctx.effect("charge", charge, usd)
        await ctx.call("clerk", "note", {"usd": usd})
        refunded = await ctx.call_own("refund", {"usd": usd})
        return [charged, refunded, (await ctx.state()).balance]

class Clerk(aip.Agent):
    @aip.capability
    async def note(self, usd: int) -> None:
        pass
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {{name: {name}}}
rules: [{{capability: close, when: args.usd > 5000, then: deny}}]
agents:
  account: {{use: "accounts:Account", isolation: {isolation}}}
  clerk: {{use: "accounts:Clerk"}}
"""
TOUCH = """
def touch(path: str) -> None:
    open(path, "w").close()
"""
no_sandbox = pytest.mark.skipif(bool(host_features().missing(Demand())), reason="this machine has no sandbox")


@pytest.fixture
def service(platform, tmp_path):
    """Submits the accounts, and returns the id of a `close` that waits for its approval."""
    runs = []

    def submit(name, code=AGENTS, isolation="cell"):
        (tmp_path / "accounts.py").write_text(code)
        (tmp_path / "plan.yaml").write_text(PLAN.format(name=name, isolation=isolation))
        runs.append(platform.submit(tmp_path / "plan.yaml", {}))
        list(platform.watch(runs[-1]))
        with pytest.raises(ApprovalNeeded) as needed:
            platform.call(f"{name}.account/ada", "close", {"usd": 30})
        return needed.value.details["message_id"]

    yield submit
    for run in runs:
        platform.cancel(run)


def approved(platform, message):
    (waiting,) = until(lambda: [row for row in platform.waiting_messages() if row["message"] == message])
    platform.decide_message(message, waiting["approval"])
    until(lambda: platform.message(message)["ended_at"])
    return platform.message(message)["answer"]


@pytest.mark.parametrize(
    "isolation", ["cell", pytest.param("container", marks=[no_sandbox, pytest.mark.nightly])]
)
def test_an_update_is_refused_if_it_would_stop_waiting_work(platform, service, tmp_path, isolation, caplog):
    message = service(f"accounts-{isolation}", isolation=isolation)
    (tmp_path / "accounts.py").write_text(
        AGENTS.replace('"charge", charge, usd', '"charge", charge, usd + 1')
    )
    with pytest.raises(
        StepsDiverged, match=r"would stop work that waits \(1 of 1\):\n  account\.close"
    ) as refusal:
        platform.submit(tmp_path / "plan.yaml", {}, update=True)
    assert "ctx.patched" in refusal.value.hint
    (tmp_path / "accounts.py").write_text(AGENTS.replace("refunded {usd}", "paid back {usd}"))
    with caplog.at_level(logging.WARNING, "aip.submit"):
        platform.submit(tmp_path / "plan.yaml", {}, update=True)
    assert not caplog.messages
    kill9(pids(platform)["broker"])
    assert approved(platform, message) == ["charged 30", "paid back 30", 70]


@pytest.mark.nightly
def test_an_update_is_refused_if_a_record_would_not_fit_its_read_unless_it_is_declared(
    platform, service, tmp_path
):
    first, read = "        await ctx.update(Books.take, usd)\n", "await ctx.state()"
    message = service("accounts-reads", AGENTS.replace(first, f"{first}        {read}\n        {read}\n"))
    for edited, why in [
        (f"{first}        {read}\n", "an equal one is missing"),
        (f"        {read}\n{first}        {read}\n", "no longer comes before"),
    ]:
        (tmp_path / "accounts.py").write_text(AGENTS.replace(first, edited))
        with pytest.raises(StepsDiverged, match=f"(?s)the update is refused.*{why}"):
            platform.submit(tmp_path / "plan.yaml", {}, update=True)
    declared = f'{first}        if not await ctx.patched("one-read"): {read}\n        {read}\n'
    (tmp_path / "accounts.py").write_text(AGENTS.replace(first, declared))
    platform.submit(tmp_path / "plan.yaml", {}, update=True)
    assert approved(platform, message) == ["charged 30", "refunded 30", 70]


@pytest.mark.nightly
def test_a_playback_goes_past_a_new_step_or_says_that_it_cannot(platform, service, tmp_path, caplog):
    service("accounts-steps")
    first = "        await ctx.update(Books.take, usd)\n"
    added = AGENTS.replace(first, f'        await ctx.step("rate", abs, usd)\n{first}')
    (tmp_path / "accounts.py").write_text(added.replace('"charge", charge', '"fee", charge'))
    with pytest.raises(StepsDiverged, match="effect fee"):
        platform.submit(tmp_path / "plan.yaml", {}, update=True)
    made = str(tmp_path / "made")
    (tmp_path / "accounts.py").write_text(added.replace("abs, usd", f"touch, {made!r}") + TOUCH)
    with pytest.raises(StepsDiverged, match=r"could not be played back \(1\)"):
        platform.submit(tmp_path / "plan.yaml", {}, update=True)
    platform.submit(tmp_path / "plan.yaml", {}, update=True, force=True)
    assert "could not be played back (1)" in caplog.text
    assert not (tmp_path / "made").exists()


@pytest.mark.nightly
def test_a_retry_repeats_an_effect_only_if_it_is_fresh(platform, tmp_path):
    (plans := tmp_path / "plans").mkdir()
    (plans / "tills.py").write_text(TILLS)
    head = HEAD
    (plans / "plan.yaml").write_text(f"{head}metadata: {{name: till-v2}}\ntasks:\n  {TASKS['pay']}\n")
    run = platform.submit(plans / "plan.yaml", {"folder": str(tmp_path)})

    def ledger_once(state, effects):
        until(
            lambda: (
                platform.run(run)["state"] == state and platform.retry_effects(run, "pay")["total"] == effects
            )
        )
        return (tmp_path / "ledger").read_text().splitlines()

    assert ledger_once("failed", 1) == ["order A"]
    (tmp_path / "mended").touch()
    platform.retry(run, "pay")
    assert ledger_once("succeeded", 2) == ["order A", "order A mail"]
    with pytest.raises(UsageError, match="cannot keep the records"):
        platform.retry(run, "pay")
    platform.retry(run, "pay", fresh=True)
    assert ledger_once("succeeded", 4) == ["order A", "order A mail"] * 2
