"""W28: two people chat with a framework's agent through the gateway, while its model says 429 and a third one approves."""

# ruff: noqa: F811

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from ray_kit import until
from scripted_server import Say, Status, scripted
from test_ray_approvals import People, people  # noqa: F401

from aip.client import Platform
from aip.errors import AIPError

pytestmark = [pytest.mark.ray, pytest.mark.timeout(600)]

AGENTS = """
from dataclasses import dataclass

from pydantic_ai import Agent, RunContext

import aip
from aip.adapters.pydantic_ai import agent_of

@dataclass
class Wallet:
    owner: str
    usd: aip.Kept[int] = 100

agent = Agent("openai:gpt-4o", deps_type=Wallet)

@agent.tool
def fee(ctx: RunContext[Wallet], usd: int) -> str:
    ctx.deps.usd -= 1
    return "charged"

@agent.tool(requires_approval=True)
def spend(ctx: RunContext[Wallet], usd: int) -> str:
    ctx.deps.usd -= usd
    return f"{ctx.deps.owner} has {ctx.deps.usd}"

cashier = agent_of(agent, context=lambda ctx: Wallet(ctx.principal.id), approval=aip.Approval("user:bob"))
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: wallets}
untrusted: allow
repeat_framework_tools: []
models:
  writer: {base_url: "URL", model: small-1}
agents:
  cashier: {use: "peoples_wallets:cashier"}
"""


@pytest.fixture(scope="module")
def folder(running: Platform, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    code, plan = AGENTS, PLAN
    folder, requests = tmp_path_factory.mktemp("wallets"), itertools.count()

    def answer(request: dict[str, Any]) -> Say | Status:
        if next(requests) % 3 == 0:
            return Status(429, {"retry-after": "1"})
        last = request["messages"][-1]
        if last["role"] == "tool" and last["content"] != "charged":
            return Say(last["content"])
        usd = int(next(one["content"] for one in reversed(request["messages"]) if one["role"] == "user"))
        return Say(calls=(("spend" if last["role"] == "tool" else "fee", {"usd": usd}),))

    with scripted(answer) as server:
        (folder / "peoples_wallets.py").write_text(code)
        (folder / "plan.yaml").write_text(plan.replace("URL", server.url))
        run = running.submit(folder / "plan.yaml", {})
        until(lambda: running.run(run)["state"] == "serving", 300)
        yield folder
        running.cancel(run)
        until(lambda: running.run(run)["state"] == "cancelled")


def test_each_person_keeps_a_wallet_across_approvals_and_turns(
    people: People, folder: Path, running: Platform, caplog: Any, thorough: bool
) -> None:
    ada, eve, bob = people("ada").sdk, people("eve").sdk, people("bob").sdk

    def end(person: Any, turn: Any) -> Any:
        return list(person.chat.events(turn["conversation"], turn["turn"], wait=False))[-1]

    conversations: dict[Any, str] = {ada: "", eve: ""}
    for left in (
        {ada: "user:ada has 69", eve: "user:eve has 89"},
        {ada: "user:ada has 38", eve: "user:eve has 78"},
    ):
        turns = {
            person: person.chat.send(usd, agent="wallets.cashier", conversation=conversations[person])
            for person, usd in ((ada, "30"), (eve, "10"))
        }
        # Each update plays both turns back, in processes that import the framework again.
        if thorough and conversations[ada]:
            assert all(end(person, turn)["interrupts"] for person, turn in turns.items())
            code = (file := folder / "peoples_wallets.py").read_text()
            file.write_text(code.replace("def fee", "def toll"))
            with pytest.raises(AIPError, match=r"would stop work that waits \(2 of 2\)"):
                running.submit(folder / "plan.yaml", {}, update=True)
            file.write_text(f"{code}# This is the second version.\n")
            running.submit(folder / "plan.yaml", {}, update=True)
            assert not [record for record in caplog.records if record.name == "aip.submit"]
        for person, turn in turns.items():
            (asked,) = end(person, turn)["interrupts"]
            with pytest.raises(AIPError):
                person.decide_approval(asked["id"])
            bob.decide_approval(asked["id"])
        for person, turn in turns.items():
            assert end(person, turn)["answer"] == left[person]
            conversations[person] = turn["conversation"]
