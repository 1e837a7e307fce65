"""Q13: on the real platform, a chat goes on while a turn awaits approval, if its plan and its agent allow that."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from ray_kit import kill9, pids, until
from scripted_server import Say, scripted
from test_ray_chat import read
from test_ray_terminal import terminal

from aip.client import Platform
from aip.messaging.chat_context import NO_RESULT_YET

pytestmark = pytest.mark.ray

AGENTS = """
import aip

@aip.capability(effect=True, approval=aip.Approval("role:operator"))
def refund(order: str) -> str:
    with open(BOOK, "a") as book:
        print(order, file=book)
    return f"paid {order}"

@aip.capability(approval=aip.Approval("user:manager", exclude_requester=True))
def close(order: str) -> str:
    return "closed"

class Support(aip.LLMAgent):
    instructions = "Version 1"
    model = "writer"
    tools = [refund, close]

class Brief(Support):
    memory = {"turns_max": 2, "summary": True}
"""
ADAPTED = """
import dataclasses
import agents, pydantic_ai
from langchain.agents import AgentState, create_agent
from aip.adapters import langgraph, openai_agents, pydantic_ai as pydantic

class Basket(AgentState):
    items: list[str]

@dataclasses.dataclass
class Visit:
    count: aip.Kept[int] = 0

shared = {"model": "writer", "tools": [refund]}
Graph = langgraph.agent_of(lambda model, tools: create_agent(model, tools), name="graph", **shared)
Stateful = langgraph.agent_of(lambda model, tools: create_agent(model, tools, state_schema=Basket), name="stateful", **shared)
Sdk = openai_agents.agent_of(agents.Agent(name="sdk"), **shared)
Keeping = openai_agents.agent_of(agents.Agent(name="keeping"), context=lambda ctx: Visit(), **shared)
Typed = pydantic.agent_of(pydantic_ai.Agent(name="typed"), **shared)
"""
HEADER = "apiVersion: aip/v3"
Serve = Callable[..., None]


def obeying(request: dict[str, Any]) -> Say:
    """Call the tool of a prompt `TOOL ORDER`, answer `recall` with all earlier texts, and repeat any other message."""
    *earlier, last = (str(message.get("content")) for message in request["messages"])
    tool, _, order = last.partition(" ")
    if tool in ("refund", "close") and request.get("tools"):
        return Say("", calls=((tool, {"order": order}),))
    return Say(" ".join(earlier) if last == "recall" else f"Well: {last}")


@pytest.fixture
def serve(platform: Platform, tmp_path: Path) -> Iterator[Serve]:
    runs = set()

    def submit(name: str, header: str, agents: str = "support", code: str = AGENTS) -> None:
        (tmp_path / "app").mkdir(exist_ok=True)
        (tmp_path / "app/patient.py").write_text(code.replace("BOOK", repr(str(tmp_path / "book"))))
        (plan := tmp_path / "app/plan.yaml").write_text(
            f"{header}\nkind: Plan\nmetadata: {{name: {name}}}\n"
            f'models: {{writer: {{base_url: "{model.url}", model: small}}}}\nagents:\n'
            + "".join(f'  {agent}: {{use: "patient:{agent.title()}"}}\n' for agent in agents.split())
        )
        runs.add(run := platform.submit(plan, {}, update=True))
        list(platform.watch(run))

    with scripted(obeying) as model:
        yield submit
        for run in runs:
            platform.cancel(run)


def say(
    platform: Platform, text: str, after: dict[str, Any] | None = None, agent: str = ""
) -> dict[str, Any]:
    turn = platform.chat.send(text, agent=agent, conversation=after["conversation"] if after else "")
    return {"conversation": turn["conversation"], **read(platform, turn)[-1]}


def approve(platform: Platform, turn: dict[str, Any]) -> str:
    platform.decide_approval(turn["interrupts"][0]["id"])
    return read(platform, turn)[-1]["answer"]


def test_overtaken_turns_pay_once_after_summaries_new_code_and_a_killed_broker(
    platform: Platform, serve: Serve, tmp_path: Path
) -> None:
    serve("patient", HEADER, "brief")
    first = say(platform, "refund A1", agent="patient.brief")
    assert [say(platform, text, first)["answer"] for text in "ab"] == ["Well: a", "Well: b"]
    second = say(platform, "refund B2", first)
    assert [say(platform, text, first)["state"] for text in "cde"] == ["done"] * 3
    assert approve(platform, first) == "Well: paid A1"
    serve("patient", HEADER, "brief", AGENTS.replace("Version 1", "Version 2"))
    kill9(broker := pids(platform)["broker"])
    until(lambda: pids(platform).get("broker") not in (None, broker))
    assert approve(platform, second) == "Well: paid B2"
    assert "Well: paid B2" in say(platform, "recall", first)["answer"]
    assert (tmp_path / "book").read_text().split() == ["A1", "B2"]


@pytest.mark.nightly
def test_a_blocking_chat_explains_a_blocked_turn_and_the_terminal_continues(
    platform: Platform, serve: Serve
) -> None:
    serve("orderly", f"{HEADER}\nchat_approvals: blocking")
    first = say(platform, "refund A1", agent="orderly.support")
    assert say(platform, "Hello?", first)["state"] == "accepted"
    *_, unanswered = platform.chat.conversation(first["conversation"])["messages"]
    assert (
        unanswered["notice"] == "This message is answered after an earlier one, which waits for an approval."
    )
    serve("orderly", HEADER)
    assert approve(platform, first) == "Well: paid A1"
    # The broker reads the types of agents again within a second.
    until(lambda: say(platform, "refund B2", agent="orderly.support").get("in_background"))
    with terminal(platform.home, "chat", "orderly.support") as screen:
        screen.types("you> ", "close C3\n")
        screen.sees("you can go on talking")
        screen.types("you> ", "Open?\n")
        screen.sees("Well: Open?")
        screen.sees("you> ")
        platform.chat.stop(platform.chat.conversations(agent="orderly.support")[0]["conversation"])
        screen.sees("you> close C3")
        screen.sees("cancelled")


@pytest.mark.nightly
def test_adapted_agents_go_on_unless_they_keep_values_between_turns(
    platform: Platform, serve: Serve, tmp_path: Path
) -> None:
    agents = "graph sdk typed stateful keeping"
    serve("adapting", HEADER, agents, AGENTS + ADAPTED)
    for agent in agents.split():
        first = say(platform, f"refund {agent}", agent=f"adapting.{agent}")
        second = say(platform, "recall", first)
        if agent in ("stateful", "keeping"):
            assert "waits for an approval" in second["notice"]
        else:
            assert NO_RESULT_YET in second["answer"]
        assert approve(platform, first) == f"Well: paid {agent}"
        assert f"paid {agent} Well: paid {agent}" in say(platform, "recall", first)["answer"]
    assert (tmp_path / "book").read_text().split() == agents.split()
