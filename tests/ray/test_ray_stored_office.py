"""The home of 84fc0344 keeps its files, logins, triggers and ratings, and its waiting work is held and pays once (J4, E2, W1)."""

from __future__ import annotations

import shutil
import sys
import tempfile
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path

import pytest
from ray_kit import CommandLine
from starlette.testclient import TestClient
from upgraded_home import answer_of, holds, paid, released, update_service

from aip import File
from aip.client import Platform, connect
from aip.gateway.app import application
from aip.storage.settings import Home

sys.path.insert(0, str(Path(__file__).parents[1] / "surface"))
sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from outside_world import World, deliver, notes_server, outside_world
from stored_home import lost, parsed, record_of, unpack_at_its_time

pytestmark = [pytest.mark.ray, pytest.mark.apart]
STORED = record_of("84fc0344")
KNOWN = STORED["known"]
WAITS = ("sleep", "question", "approval")
ALL_IS_DUE_S = 2 * 3600


@pytest.fixture(scope="module")
def world() -> Iterator[World]:
    with outside_world(list(STORED["ledger"])) as world, notes_server(STORED["tokens"]):
        yield world


@pytest.fixture(scope="module")
def aip(world: World) -> Iterator[CommandLine]:
    folder = Path(tempfile.mkdtemp(prefix="aip-test-"))
    with pytest.MonkeyPatch.context() as patch:
        aip = CommandLine(Home(unpack_at_its_time("84fc0344", folder, patch, ALL_IS_DUE_S)))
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
        update_service(platform, KNOWN["runs"]["office"], tmp_path_factory.mktemp("code"))
        assert world.ledger == STORED["ledger"]
        yield platform


@pytest.mark.parametrize("command", STORED["running"])
def test_ratings_schedules_and_logins_are_listed_as_they_were(command: str, aip: CommandLine) -> None:
    assert STORED["running"][command]
    # That release showed `skip` for a trigger, although it sent each time's message whatever had become of the last.
    corrected = [".overlap: 'skip' became 'allow'"] * (command == "schedule show office.yearly")
    assert lost(STORED["running"][command], parsed(aip(*command.split(), "-o", "json"))) == corrected


@pytest.mark.parametrize("wait", WAITS)
def test_work_with_keys_goes_on_after_its_release(wait: str, upgraded: Platform, world: World) -> None:
    order = f"keyed-{wait}"
    assert answer_of(upgraded, KNOWN["messages"][order]) == [f"paid {order} {item}" for item in "abac"]
    assert paid(world.ledger, order) == ["a", "b", *["release"] * (wait == "approval"), "c"]


@pytest.mark.parametrize("order", ["invoices-sleep", "stamped-question", "typed-approval", "withdraw-sleep"])
def test_work_whose_records_lack_its_values_is_held_again(
    order: str, upgraded: Platform, world: World
) -> None:
    assert released(upgraded, KNOWN["messages"][order])["state"] == "held"
    assert paid(world.ledger, order) == paid(STORED["ledger"], order)


def test_a_released_run_with_closures_fails_before_it_pays(upgraded: Platform, world: World) -> None:
    assert released(upgraded, KNOWN["runs"]["tasks"])["error"]["code"] == "user.usage"
    for work in ("invoices", "stamped", "keyed"):
        assert paid(world.ledger, f"task-{work}") == paid(STORED["ledger"], f"task-{work}")


def test_a_withdrawal_has_changed_the_balance_once(upgraded: Platform) -> None:
    assert upgraded.call("office.clerk/withdraw-question", "account") == 90


def test_the_keys_of_ended_work_are_not_paid_again(upgraded: Platform, world: World) -> None:
    receipts = upgraded.call("office.clerk/keys", "keyed", {"order": "ended", "wait": "none"})
    assert receipts == [f"paid ended {item}" for item in "abac"]
    assert paid(world.ledger, "ended") == ["a", "b", "c"]


def test_a_conversation_has_its_turns_and_its_file(upgraded: Platform, world: World) -> None:
    chat = KNOWN["chat"]
    assert lost(STORED["conversation"], upgraded.chat.conversation(chat["conversation"])) == []
    assert upgraded.chat.download(chat["link"]) == File("list.txt", "Gooseberries: 12")
    answer_of(upgraded, upgraded.chat.send("And now?", conversation=chat["conversation"])["turn"])
    assert "Gooseberries: 12" in str(world.asked[-1])


def test_work_that_slept_has_its_file(upgraded: Platform) -> None:
    part = answer_of(upgraded, KNOWN["messages"]["copy"])
    assert (part["uri"], b64decode(part["data"])) == ("copy.txt", b"PAY ON MONDAY")


def test_a_login_is_not_asked_for_again(upgraded: Platform) -> None:
    assert "Buy stamps." in str(answer_of(upgraded, upgraded.send("office.clerk/later", {}, "notes")))


def test_triggers_start_work_and_know_their_earlier_events(
    aip: CommandLine, upgraded: Platform, world: World
) -> None:
    with TestClient(application(aip.home, mounts=())) as gateway:
        assert deliver(gateway, "before") == KNOWN["event"]
        answer_of(upgraded, deliver(gateway, "after"))
    assert paid(world.ledger, "event") == ["before", "after"]
    assert answer_of(upgraded, upgraded.run_schedule("office.yearly")) == "user:cron/office.yearly"
