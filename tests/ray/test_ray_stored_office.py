"""The home of 84fc0344 keeps its files, logins, triggers and ratings, and its waiting work finishes (J4, E2, W1)."""

from __future__ import annotations

import shutil
import sys
import tempfile
from base64 import b64decode
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from ray_kit import CommandLine, until
from starlette.testclient import TestClient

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
DECIDED: set[str] = set()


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
def upgraded(aip: CommandLine) -> Iterator[Platform]:
    with connect(aip.home) as platform:
        yield platform


def grant(platform: Platform, key: str, value: str) -> None:
    """Decide what waited before the upgrade, under its id of then."""
    for then in STORED["approvals"]:
        if then[key] == value and then["id"] not in DECIDED:
            DECIDED.add(then["id"])
            assert lost(then, {row["id"]: row for row in platform.approvals()}[then["id"]]) == []
            platform.decide_approval(then["id"], answer="Oslo" if then["kind"] == "question" else None)


def answer_of(platform: Platform, message: str) -> Any:
    grant(platform, "message", message)
    view = until(lambda: (shown := platform.message(message))["ended_at"] and shown)
    assert view["state"] == "done", view
    return view["answer"]


def paid(ledger: list[str], order: str) -> list[str]:
    return [line.removeprefix(f"{order} ") for line in ledger if line.startswith(f"{order} ")]


def check(world: World, order: str, work: str, wait: str, receipts: list[str]) -> None:
    """The ledger has each item once, and each receipt is that of its own item."""
    before = paid(STORED["ledger"], order)
    count, after = {
        "invoices": (3, ["d", "e"]),
        "stamped": (2, ["rest"]),
        "keyed": (2, ["c"]),
        "typed": (1, ["second"]),
    }[work]
    assert len(before) == count
    assert paid(world.ledger, order) == before + ["release"] * (wait == "approval") + after
    assert receipts == [f"paid {order} {item}" for item in before + ["a"] * (work == "keyed") + after]


@pytest.mark.parametrize("command", STORED["running"])
def test_ratings_schedules_and_logins_are_listed_as_they_were(command: str, aip: CommandLine) -> None:
    assert STORED["running"][command]
    # That release showed `skip` for a trigger, although it sent each time's message whatever had become of the last.
    corrected = [".overlap: 'skip' became 'allow'"] * (command == "schedule show office.yearly")
    assert lost(STORED["running"][command], parsed(aip(*command.split(), "-o", "json"))) == corrected


@pytest.mark.parametrize("wait", WAITS)
@pytest.mark.parametrize("work", ["invoices", "stamped", "keyed", "typed"])
def test_message_resumes_after_its_recorded_effects(
    work: str, wait: str, upgraded: Platform, world: World
) -> None:
    order = f"{work}-{wait}"
    check(world, order, work, wait, answer_of(upgraded, KNOWN["messages"][order]))


def test_tasks_resume_after_their_recorded_effects(upgraded: Platform, world: World) -> None:
    grant(upgraded, "run", run := KNOWN["runs"]["tasks"])
    view = until(lambda: (shown := upgraded.run(run))["finished_at_s"] and shown)
    assert view["state"] == "succeeded", view
    for work, wait in zip(("invoices", "stamped", "keyed"), WAITS, strict=True):
        check(world, f"task-{work}", work, wait, view["outputs"][work])


@pytest.mark.parametrize("wait", WAITS)
def test_a_withdrawal_is_paid_once(wait: str, upgraded: Platform, world: World) -> None:
    answer_of(upgraded, KNOWN["messages"][f"withdraw-{wait}"])
    assert paid(world.ledger, f"withdraw-{wait}") == ["cash"] + ["release"] * (wait == "approval")


@pytest.mark.parametrize("wait", WAITS)
def test_a_withdrawal_changes_the_balance_once(wait: str, upgraded: Platform) -> None:
    answer = answer_of(upgraded, KNOWN["messages"][f"withdraw-{wait}"])
    assert (answer, upgraded.call(f"office.clerk/withdraw-{wait}", "account")) == (90, 90)


def test_the_keys_of_ended_work_are_not_paid_again(upgraded: Platform, world: World) -> None:
    receipts = upgraded.call("office.clerk/keys", "keyed", {"order": "ended", "wait": "none"})
    assert receipts == [f"paid ended {item}" for item in "abac"]
    assert paid(world.ledger, "ended") == ["a", "b", "c"]


def test_old_code_gets_typed_results_from_new_effects(upgraded: Platform) -> None:
    receipts = upgraded.call("office.clerk/new", "typed", {"order": "new", "wait": "none"})
    assert receipts == ["paid new first", "paid new second"]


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
