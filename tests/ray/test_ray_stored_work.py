"""Work that waited amid its steps at b1c29a8d finishes, and the bank's ledger shows no effect twice (J4, E2, W1)."""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any

import pytest
from ray_kit import CommandLine, until

from aip.client import Platform, connect
from aip.storage.settings import Home

sys.path.insert(0, str(Path(__file__).parents[1] / "surface"))
sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from outside_world import World, outside_world
from stored_home import lost, record_of, unpack_at_its_time

pytestmark = [pytest.mark.ray, pytest.mark.apart]
STORED = record_of("b1c29a8d")
KNOWN = STORED["known"]
WAITS = ("sleep", "question", "approval")
ALL_IS_DUE_S = 2 * 3600


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    with outside_world(list(STORED["ledger"])) as world:
        yield world


@pytest.fixture(scope="module")
def upgraded(world: World) -> Iterator[Platform]:
    folder = Path(tempfile.mkdtemp(prefix="aip-test-"))
    with pytest.MonkeyPatch.context() as patch:
        aip = CommandLine(Home(unpack_at_its_time("b1c29a8d", folder, patch, ALL_IS_DUE_S)))
        try:
            aip("up")
            with connect(aip.home) as platform:
                yield platform
            assert aip.json("audit", "verify")["ok"]
        finally:
            aip("down")
            shutil.rmtree(folder, ignore_errors=True)


def grant(platform: Platform, key: str, value: str) -> None:
    """Decide what waited before the upgrade, under its id of then. Nothing is asked a second time."""
    for then in STORED["approvals"]:
        if then[key] == value:
            assert lost(then, {row["id"]: row for row in platform.approvals()}[then["id"]]) == []
            platform.decide_approval(then["id"], answer="Oslo" if then["kind"] == "question" else None)


def answer_of(platform: Platform, message: str) -> Any:
    grant(platform, "message", message)
    view = until(lambda: (shown := platform.message(message))["ended_at"] and shown)
    assert view["state"] == "done", view
    return view["answer"]


def paid(world: World, order: str) -> list[str]:
    return sorted(line.removeprefix(f"{order} ") for line in world.ledger if line.startswith(f"{order} "))


def check_purchase(world: World, order: str, receipts: list[str]) -> None:
    (number,) = (line.split()[-1] for line in STORED["ledger"] if line.startswith(f"{order} deposit"))
    items = [f"deposit {number}", "postage", "customs", "box", "paper", "1", "2", "surcharge", "3", "3"]
    items += ["80"] * order.endswith("approval") + [f"rest {number}"]
    assert paid(world, order) == sorted(items)
    assert receipts == [f"paid {order} {item}" for item in items]


@pytest.mark.parametrize("wait", WAITS)
def test_message_resumes_after_its_recorded_steps(wait: str, upgraded: Platform, world: World) -> None:
    check_purchase(world, f"message-{wait}", answer_of(upgraded, KNOWN["messages"][wait]))


def test_tasks_resume_after_their_recorded_steps(upgraded: Platform, world: World) -> None:
    run = KNOWN["runs"]["orders"]
    grant(upgraded, "run", run)
    view = until(lambda: (shown := upgraded.run(run))["finished_at_s"] and shown)
    assert view["state"] == "succeeded", view
    for wait in WAITS:
        check_purchase(world, f"task-{wait}", view["outputs"][wait])
    assert paid(world, "task-ask") == ["12", "80"]


@pytest.mark.parametrize("agent", KNOWN["chats"])
def test_resumed_chat_turn_pays_only_the_pending_payment(
    agent: str, upgraded: Platform, world: World
) -> None:
    if agent.startswith("adapted") and not all(map(find_spec, ("pydantic_ai", "langgraph", "agents"))):
        pytest.skip("the frameworks are not installed")
    chat = KNOWN["chats"][agent]
    answer = str(answer_of(upgraded, chat["turn"]))
    assert paid(world, agent) == ["12", "80"]
    assert f"paid {agent} 12" in answer
    assert f"paid {agent} 80" in answer
    assert sum(f"Refund {agent}" in str(one) for one in world.asked) == 1, "the model is not asked again"
    answer_of(upgraded, upgraded.chat.send("What do I like?", conversation=chat["conversation"])["turn"])
    assert "I like gooseberries." in str(world.asked[-1])


def test_timers_fire_once_at_an_agent_with_its_checkpoint(upgraded: Platform, world: World) -> None:
    until(lambda: len(paid(world, "timer")) >= 2)
    assert paid(world, "timer") == ["daily 10", "once 10"]
    assert "daily" in [row["timer"] for row in upgraded.messages("scheduled")]


def test_a_card_that_was_declined_is_not_charged(upgraded: Platform, world: World) -> None:
    assert answer_of(upgraded, KNOWN["messages"]["declined"]) == ["paid declined invoice"]
    assert paid(world, "declined") == ["invoice"]


def test_branches_that_overtook_each_other_keep_their_receipts(upgraded: Platform, world: World) -> None:
    receipts = answer_of(upgraded, KNOWN["messages"]["overtaken"])
    assert receipts == ["paid overtaken slow", "paid overtaken quick"]
    assert paid(world, "overtaken") == ["quick", "slow"]
