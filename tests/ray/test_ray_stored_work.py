"""Work that waited amid its steps at b1c29a8d is held, and the bank's ledger shows no effect twice (J4, E2, W1)."""

from __future__ import annotations

import shutil
import sys
import tempfile
from collections.abc import Iterator
from importlib.util import find_spec
from pathlib import Path

import pytest
from ray_kit import CommandLine, until
from upgraded_home import answer_of, holds, paid, released, update_service

from aip.client import Platform, connect
from aip.storage.settings import Home

sys.path.insert(0, str(Path(__file__).parents[1] / "surface"))
sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from outside_world import World, outside_world
from stored_home import record_of, unpack_at_its_time

pytestmark = [pytest.mark.ray, pytest.mark.apart]
STORED = record_of("b1c29a8d")
KNOWN = STORED["known"]
REWRITES = {"lambda: asyncio.sleep(delay_s)": "asyncio.sleep, delay_s"}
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
                assert {*KNOWN["messages"].values(), KNOWN["runs"]["orders"]} <= holds(platform).keys()
                assert world.ledger == STORED["ledger"], "the timers wait for the update too"
                for name in ("shop", "adapted"):
                    update_service(platform, KNOWN["runs"][name], folder / name, REWRITES)
                yield platform
            assert aip.json("audit", "verify")["ok"]
        finally:
            aip("down")
            shutil.rmtree(folder, ignore_errors=True)


@pytest.mark.parametrize("work", KNOWN["messages"])
def test_work_whose_records_lack_its_values_is_held_again(
    work: str, upgraded: Platform, world: World
) -> None:
    assert released(upgraded, KNOWN["messages"][work])["state"] == "held"
    for order in (work, f"message-{work}"):
        assert paid(world.ledger, order) == paid(STORED["ledger"], order)


@pytest.mark.parametrize("agent", ["shop.support", "adapted.pydantic", "adapted.openai"])
def test_resumed_chat_turn_pays_only_the_pending_payment(
    agent: str, upgraded: Platform, world: World
) -> None:
    if agent.startswith("adapted") and not all(map(find_spec, ("pydantic_ai", "langgraph", "agents"))):
        pytest.skip("the frameworks are not installed")
    chat = KNOWN["chats"][agent]
    answer = str(answer_of(upgraded, chat["turn"]))
    assert paid(world.ledger, agent) == ["12", "80"]
    assert f"paid {agent} 12" in answer
    assert f"paid {agent} 80" in answer
    assert sum(f"Refund {agent}" in str(one) for one in world.asked) == 1, "the model is not asked again"
    answer_of(upgraded, upgraded.chat.send("What do I like?", conversation=chat["conversation"])["turn"])
    assert "I like gooseberries." in str(world.asked[-1])


def test_a_graph_whose_records_have_an_older_form_is_held_again(upgraded: Platform, world: World) -> None:
    assert released(upgraded, KNOWN["chats"]["adapted.graph"]["turn"])["state"] == "held"
    assert paid(world.ledger, "adapted.graph") == ["12"]


def test_timers_fire_once_at_an_agent_with_its_checkpoint(upgraded: Platform, world: World) -> None:
    until(lambda: len(paid(world.ledger, "timer")) >= 2)
    assert sorted(paid(world.ledger, "timer")) == ["daily 10", "once 10"]
    assert "daily" in [row["timer"] for row in upgraded.messages("scheduled")]
