"""The home of c647e968 keeps its sums, workspaces and partitions, and its waiting work finishes (J4, E2, W1, W25, Q22)."""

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
def upgraded(aip: CommandLine) -> Iterator[Platform]:
    with connect(aip.home) as platform:
        yield platform


@pytest.fixture(scope="module")
def chats(aip: CommandLine) -> Iterator[dict[str, ChatAPI]]:
    with chats_of_people(aip, list(KNOWN["chats"])) as chats:
        yield chats


def stored_request(platform: Platform, field: str, value: str) -> str:
    """The id of the approval or doubt that waited before the upgrade, and is still listed as it was."""
    (before,) = (row for row in STORED["approvals"] if row[field] == value)
    assert lost(before, {row["id"]: row for row in platform.approvals(all=True)}[before["id"]]) == []
    return str(before["id"])


def answer_of(platform: Platform, message: str) -> Any:
    view = until(lambda: (shown := platform.message(message))["ended_at"] and shown)
    assert view["state"] == "done", json.dumps(view)
    return view["answer"]


def finish(platform: Platform, order: str, wait: str = "sleep") -> Any:
    """End the wait of an order's message, and return its answer."""
    message = KNOWN["messages"][order]
    if wait == "approval":
        platform.decide_approval(stored_request(platform, "message", message))
    elif wait == "event":
        platform.send_event(f"go:{order}")
    return answer_of(platform, message)


def paid(ledger: list[str], order: str) -> list[str]:
    return [line.removeprefix(f"{order} ") for line in ledger if line.startswith(f"{order} ")]


@pytest.mark.parametrize("wait", WAITS)
def test_resumed_purchase_pays_only_the_remainder(wait: str, upgraded: Platform, world: World) -> None:
    order = f"buy-{wait}"
    assert finish(upgraded, order, wait) == [f"paid {order} deposit", f"paid {order} rest"]
    assert paid(world.ledger, order) == ["deposit", *["release"] * (wait == "approval"), "rest"]


@pytest.mark.parametrize("wait", WAITS)
def test_a_loop_of_equal_effects_makes_its_other_rounds(wait: str, upgraded: Platform, world: World) -> None:
    order, two = f"instalments-{wait}", ["instalment"] * 2
    assert paid(STORED["ledger"], order) == two
    assert finish(upgraded, order, wait) == [f"paid {order} instalment"] * 4
    assert paid(world.ledger, order) == [*two, *["release"] * (wait == "approval"), *two]


def test_a_subscription_charges_its_other_periods(upgraded: Platform, world: World) -> None:
    assert paid(STORED["ledger"], "subscribe") == ["fee"] * 2
    assert finish(upgraded, "subscribe") == ["paid subscribe fee"] * 4
    assert paid(world.ledger, "subscribe") == ["fee"] * 4


def test_a_retry_loop_does_not_charge_again(upgraded: Platform, world: World) -> None:
    assert finish(upgraded, "ship") == "paid ship price"
    assert paid(world.ledger, "ship") == ["price", "card"]


@pytest.mark.parametrize(
    ("order", "resolution", "item"),
    [
        ("transfer-received", ("--happened", "--result", '"paid transfer-received transfer"'), "transfer"),
        ("transfer-lost", ("--not-happened",), "transfer by card"),
    ],
)
def test_an_effect_in_doubt_is_made_once(
    order: str, resolution: tuple[str, ...], item: str, aip: CommandLine, upgraded: Platform, world: World
) -> None:
    doubt = stored_request(upgraded, "message", KNOWN["messages"][order])
    (before,) = (row for row in STORED["running"]["effects in-doubt"] if row["id"] == doubt)
    assert lost(before, {row["id"]: row for row in aip.json("effects", "in-doubt")}[doubt]) == []
    aip("effects", "resolve", doubt, *resolution)
    assert finish(upgraded, order) == [f"paid {order} {item}", f"paid {order} fee"]
    assert paid(world.ledger, order) == [item, "fee"]


def test_a_race_of_events_goes_on(upgraded: Platform, world: World) -> None:
    for item in ("plum", "close"):
        upgraded.send_event("remove:cart-one", item)
    assert finish(upgraded, "cart-one") == paid(world.ledger, "cart-one") == ["apple", "plum", "close"]


def test_a_loop_gets_the_event_that_its_cancelled_wait_had_claimed(upgraded: Platform, world: World) -> None:
    assert paid(STORED["ledger"], "cart-both") == ["pear"]
    upgraded.send_event("add:cart-both", "close")
    assert finish(upgraded, "cart-both") == paid(world.ledger, "cart-both") == ["pear", "apple", "close"]


def test_other_work_gets_the_event_that_a_cancelled_wait_had_claimed(upgraded: Platform) -> None:
    (winner,) = finish(upgraded, "choose")
    name, loser = ("remove:choose", "pear") if winner == "apple" else ("add:choose", "apple")
    assert upgraded.call("branch.clerk/other", "expect", {"name": name}) == loser


def test_waiting_tasks_finish_after_the_upgrade(upgraded: Platform, world: World) -> None:
    upgraded.decide_approval(stored_request(upgraded, "run", run := KNOWN["runs"]["tasks"]))
    upgraded.send_event("go:task-buy")
    upgraded.send_event("remove:task-cart", "close")
    view = until(lambda: (shown := upgraded.run(run))["finished_at_s"] and shown)
    assert view["state"] == "succeeded", view
    assert view["outputs"]["cart"] == paid(world.ledger, "task-cart") == ["apple", "close"]
    assert paid(world.ledger, "task-buy") == ["deposit", "rest"]
    assert paid(world.ledger, "task-instalments") == [*["instalment"] * 2, "release", *["instalment"] * 2]


def test_the_sum_of_a_rule_goes_on_from_its_amount(upgraded: Platform, world: World) -> None:
    with pytest.raises(Refused, match="credit_limit"):
        upgraded.call("branch.till/any", "credit", {"customer": "grace", "usd": 201})
    upgraded.call("branch.till/any", "credit", {"customer": "grace", "usd": 200})
    assert paid(world.ledger, "grace") == ["credit 100", "credit 200", "credit 200"]


@pytest.mark.parametrize("person", KNOWN["chats"])
def test_a_turn_in_each_partition_goes_on(person: str, upgraded: Platform, world: World) -> None:
    turn, order = KNOWN["chats"][person]["turn"], f"chat-{person.removeprefix('user:')}"
    upgraded.decide_approval(stored_request(upgraded, "message", turn))
    assert json.loads(answer_of(upgraded, turn)) == [f"paid {order} 12", f"paid {order} 80"]
    assert paid(world.ledger, order) == ["12", "80"]
    assert until(lambda: {"broker", "broker-1", "broker-2"} <= pids(upgraded).keys())


@pytest.mark.skipif(bool(host_features().missing(Demand())), reason="this machine cannot close a sandbox")
@pytest.mark.parametrize("person", KNOWN["chats"])
def test_a_workspace_has_its_file(person: str, upgraded: Platform, chats: dict[str, ChatAPI]) -> None:
    turn = chats[person].send("Read them", conversation=KNOWN["chats"][person]["workspace"])["turn"]
    assert f"the notes of {person.removeprefix('user:')}" in answer_of(upgraded, turn)
