"""The home of c647e968 keeps its sums, workspaces and partitions, and its work pays once (J4, E2, W1, W25, Q22)."""

from __future__ import annotations

import json
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from ray_kit import CommandLine, pids, until
from upgraded_home import answer_of, holds, paid, released, update_service

from aip.actors.sandboxed import host_features
from aip.client import Platform, connect
from aip.client.chat import ChatAPI
from aip.compute.sandbox import Demand
from aip.errors import Refused
from aip.storage.settings import Home

sys.path.insert(0, str(Path(__file__).parents[1] / "surface"))
sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from outside_world import World, chats_of_people, outside_world
from stored_home import lost, record_of, unpack_at_its_time

pytestmark = [pytest.mark.ray, pytest.mark.apart]
STORED = record_of("c647e968")
KNOWN = STORED["known"]
WAITS = ("sleep", "event", "approval")
ALL_IS_DUE_S = 2 * 3600


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    with outside_world(list(STORED["ledger"])) as world:
        yield world


@pytest.fixture(scope="module")
def aip(world: World) -> Iterator[CommandLine]:
    folder = Path(tempfile.mkdtemp(prefix="aip-test-"))
    with pytest.MonkeyPatch.context() as patch:
        aip = CommandLine(Home(unpack_at_its_time("c647e968", folder, patch, ALL_IS_DUE_S)))
        try:
            aip("up")
            yield aip
            assert aip.json("audit", "verify")["ok"]
        finally:
            aip("down")
            shutil.rmtree(folder, ignore_errors=True)


@pytest.fixture(scope="module")
def upgraded(aip: CommandLine, world: World, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Platform]:
    with connect(aip.home) as platform:
        assert {*KNOWN["messages"].values(), KNOWN["runs"]["tasks"]} <= holds(platform).keys()
        update_service(platform, KNOWN["runs"]["branch"], tmp_path_factory.mktemp("code"))
        assert world.ledger == STORED["ledger"]
        yield platform


@pytest.fixture(scope="module")
def chats(aip: CommandLine) -> Iterator[dict[str, ChatAPI]]:
    with chats_of_people(aip, list(KNOWN["chats"])) as chats:
        yield chats


def finish(platform: Platform, order: str, wait: str = "sleep") -> Any:
    """End the wait of an order's message, and return its answer."""
    if wait == "event":
        platform.send_event(f"go:{order}")
    return answer_of(platform, KNOWN["messages"][order])


@pytest.mark.parametrize("wait", WAITS)
def test_resumed_purchase_pays_only_the_remainder(wait: str, upgraded: Platform, world: World) -> None:
    order = f"buy-{wait}"
    assert finish(upgraded, order, wait) == [f"paid {order} deposit", f"paid {order} rest"]
    assert paid(world.ledger, order) == ["deposit", *["release"] * (wait == "approval"), "rest"]


@pytest.mark.parametrize("order", ["instalments-sleep", "subscribe", "ship"])
def test_a_loop_of_equal_effects_is_held_again_before_it_pays(
    order: str, upgraded: Platform, world: World
) -> None:
    assert "has no key=" in released(upgraded, KNOWN["messages"][order])["error"]["message"]
    assert paid(world.ledger, order) == paid(STORED["ledger"], order)


def test_an_effect_in_doubt_is_not_made_again(aip: CommandLine, upgraded: Platform, world: World) -> None:
    doubts = {row["id"]: row for row in aip.json("effects", "in-doubt")}
    for before in STORED["running"]["effects in-doubt"]:
        assert lost(before, doubts[before["id"]]) == []
    order = "transfer-received"
    (doubt,) = (row["id"] for row in STORED["approvals"] if row["message"] == KNOWN["messages"][order])
    aip("effects", "resolve", doubt, "--happened", "--result", f'"paid {order} transfer"')
    assert "local variables" in released(upgraded, KNOWN["messages"][order])["error"]["message"]
    assert paid(world.ledger, order) == ["transfer"]


def test_a_race_of_events_goes_on(upgraded: Platform, world: World) -> None:
    for item in ("plum", "close"):
        upgraded.send_event("remove:cart-one", item)
    assert finish(upgraded, "cart-one") == paid(world.ledger, "cart-one") == ["apple", "plum", "close"]


def test_a_loop_gets_the_event_that_its_cancelled_wait_had_claimed(upgraded: Platform, world: World) -> None:
    assert paid(STORED["ledger"], "cart-both") == ["pear"]
    upgraded.send_event("add:cart-both", "close")
    assert finish(upgraded, "cart-both") == paid(world.ledger, "cart-both") == ["pear", "apple", "close"]


def test_a_released_run_pays_nothing_twice(upgraded: Platform, world: World) -> None:
    upgraded.send_event("go:task-buy")
    upgraded.send_event("remove:task-cart", "close")
    assert "has no key=" in released(upgraded, KNOWN["runs"]["tasks"])["error"]["message"]
    assert paid(world.ledger, "task-buy") in (["deposit"], ["deposit", "rest"])
    assert paid(world.ledger, "task-instalments") == [*["instalment"] * 2, "release"]


def test_the_sum_of_a_rule_goes_on_from_its_amount(upgraded: Platform, world: World) -> None:
    with pytest.raises(Refused, match="credit_limit"):
        upgraded.call("branch.till/any", "credit", {"customer": "grace", "usd": 201})
    upgraded.call("branch.till/any", "credit", {"customer": "grace", "usd": 200})
    assert paid(world.ledger, "grace") == ["credit 100", "credit 200", "credit 200"]


@pytest.mark.parametrize("person", KNOWN["chats"])
def test_a_turn_in_each_partition_goes_on(person: str, upgraded: Platform, world: World) -> None:
    turn, order = KNOWN["chats"][person]["turn"], f"chat-{person.removeprefix('user:')}"
    assert json.loads(answer_of(upgraded, turn)) == [f"paid {order} 12", f"paid {order} 80"]
    assert paid(world.ledger, order) == ["12", "80"]
    assert until(lambda: {"broker", "broker-1", "broker-2"} <= pids(upgraded).keys())


@pytest.mark.skipif(bool(host_features().missing(Demand())), reason="this machine cannot close a sandbox")
@pytest.mark.parametrize("person", KNOWN["chats"])
def test_a_workspace_has_its_file(person: str, upgraded: Platform, chats: dict[str, ChatAPI]) -> None:
    turn = chats[person].send("Read them", conversation=KNOWN["chats"][person]["workspace"])["turn"]
    assert f"the notes of {person.removeprefix('user:')}" in answer_of(upgraded, turn)
