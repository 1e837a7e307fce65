"""A team on the real platform: across kill -9 and an approval, in its trace, and in a service."""

from __future__ import annotations

import itertools
import sys
import threading
from pathlib import Path
from typing import Any

import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from ray_kit import CommandLine, kill9, pids, until
from scripted_server import Say, scripted

pytestmark = pytest.mark.ray

AGENTS = """
import aip

class Payer(aip.LLMAgent):
    model = "writer"

    @aip.capability(effect=True, approval=aip.Approval("role:editor"))
    async def pay(self, prompt: str) -> str:
        return "paid"
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: crew}
models:
  writer: {base_url: "URL", model: small-1, prices: {input: 1, output: 2}, max_output_tokens: 100}
agents:
  boss: {use: "aip.models:LLMAgent", config: {model: writer, team: [helper], budget: {tokens: 100000}}}
  helper: {use: "aip.models:LLMAgent", config: {model: writer, team: {payer: {may: [models.*, payer.pay]}}}}
  payer: {use: "crew:Payer"}
"""
TASKS = """
tasks:
  work: {agent: boss, capability: ask, with: {prompt: helper payer pay}}
outputs:
  answer: "${{ tasks.work.output }}"
"""
words = itertools.count()


def obeying(request: dict[str, Any]) -> Say:
    """Calls the tool of the prompt's first word with the rest, and answers with its result."""
    messages = request["messages"]
    first, _, rest = messages[0]["content"].partition(" ")
    if len(messages) > 1 or first == "hello":
        return Say(messages[-1]["content"])
    return Say(calls=((first, {"prompt": f"{rest} {next(words)}"}),))


def submitted(platform, folder: Path, plan: str) -> str:
    (folder / "crew.py").write_text(AGENTS)
    (folder / "plan.yaml").write_text(plan)
    return platform.submit(folder / "plan.yaml", {})


def costs(node: dict[str, Any]) -> list[Any]:
    """The calls of children below a node: the member, its tokens, and its own children."""
    return [
        (
            one["recipient"].partition(":")[0].rpartition(".")[2],
            one.get("spent", {}).get("tokens", 0),
            costs(one),
        )
        for one in node["children"]
        if one["kind"] == "message" and one["name"] == "ask"
    ]


def test_a_team_goes_on_after_an_approval_and_the_death_of_a_child(platform, home, tmp_path) -> None:
    aip, is_paid, is_killed = CommandLine(home), threading.Event(), threading.Event()

    def pausing(request: dict[str, Any]) -> Say:
        if request["messages"][-1]["content"] == "paid" and not is_paid.is_set():
            is_paid.set()
            is_killed.wait(120)
        return obeying(request)

    with scripted(pausing) as server:
        plan = PLAN.replace("URL", server.url).replace('Payer"', 'Payer", isolation: process')
        run = submitted(platform, tmp_path, plan + TASKS)
        until(lambda: "payer.pay" in str(platform.run(run)) or platform.run(run)["state"] == "failed")
        aip("approve", run)
        until(is_paid.is_set)
        until(lambda: aip.entries(run, "effect.done"))  # A killed cell loses the entries of its last 0.2 s.
        (cell,) = {
            one["cell"] for one in platform.agents(run) if one["running"] and ".payer:" in one["address"]
        }
        kill9(pids(platform)[cell])
        is_killed.set()
        *_, view = platform.watch(run)
    assert (view["state"], view["outputs"]) == ("succeeded", {"answer": "paid"}), view
    assert len(server.requests) == 6 + 1, "only the call in flight is made again"

    def attempts() -> list[Any]:
        (task,) = (one for one in aip.json("run", "trace", run)["tree"]["children"] if one["name"] == "work")
        return [costs(one) for one in task["children"] if one["kind"] == "attempt"]

    expected = [
        [("helper", 17, [("payer", 17, [])])],
        [("helper", 17, [("payer", 0, []), ("payer", 17, [])])],
    ]
    until(lambda: attempts() == expected)  # Each cell reports by itself.
    assert len(aip.entries(run, "effect.done")) == 1


def test_a_team_works_in_a_service_and_its_children_leave(platform, tmp_path) -> None:
    with scripted(obeying) as server:
        run = submitted(platform, tmp_path, PLAN.replace("URL", server.url))
        *_, view = platform.watch(run)
        assert view["state"] == "serving"
        assert platform.call("crew.boss/ada", "ask", {"prompt": "helper payer hello"}).startswith("hello")
    until(lambda: not any(":child-" in one["address"] for one in platform.agents(run)))
    platform.cancel(run)
