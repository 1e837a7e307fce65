"""A platform starts on a home that an earlier commit left in another folder, and what waited there goes on."""

from __future__ import annotations

import shutil
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from ray_kit import CommandLine, until
from starlette.testclient import TestClient
from upgraded_home import answer_of, holds, update_service

from aip.client import connect
from aip.errors import Killed
from aip.gateway.app import application
from aip.storage.settings import Home

sys.path.insert(0, str(Path(__file__).parents[1] / "surface"))
sys.path.insert(0, str(Path(__file__).parents[1] / "models"))
from scripted_server import Reply, scripted
from stored_home import EFFECTS, WAITS, lost, parsed, record_of, unpack, unpack_at_its_time

pytestmark = [pytest.mark.ray, pytest.mark.apart]
STORED = record_of("3b230011")
KNOWN = STORED["known"]


@pytest.fixture
def typed() -> Iterator[CommandLine]:
    folder = Path(tempfile.mkdtemp(prefix="aip-test-"))
    typed = CommandLine(Home(unpack(folder)))
    yield typed
    typed("down")
    shutil.rmtree(folder, ignore_errors=True)


@pytest.mark.nightly
def test_waiting_run_succeeds_and_agents_have_their_checkpoints(typed: CommandLine) -> None:
    typed("up")
    assert typed.run(WAITS)["state"] == "held"
    typed("restored", "release", WAITS)
    typed("approve", f"{WAITS}/approve")
    view = until(lambda: (shown := typed.run(WAITS))["finished_at_s"] and shown)
    assert (view["state"], view["outputs"]) == ("succeeded", {"sent": 3})
    assert typed("agents", "call", "clerk/desk.send", "-i", 'letters=["c"]') == "3\n"
    assert typed.json("kill", "--list")[0]["target"] == "greeter"
    assert "daily  paused" in typed("schedule", "list")
    assert typed.json("audit", "verify")["ok"]


@pytest.fixture
def aip(monkeypatch: pytest.MonkeyPatch) -> Iterator[CommandLine]:
    """The home of 3b230011, beside the folders of its replicas."""
    folder = Path(tempfile.mkdtemp(prefix="aip-test-"))
    aip = CommandLine(Home(unpack_at_its_time("3b230011", folder, monkeypatch)))
    yield aip
    aip("down")
    shutil.rmtree(folder, ignore_errors=True)


def test_a_home_of_3b230011_opens_whole_and_its_work_goes_on(aip: CommandLine, tmp_path: Path) -> None:
    with scripted(Reply({})) as receiver:
        (aip.home.root / "effects.yaml").write_text(EFFECTS.replace("URL", receiver.url))
        aip("up", "--replicas", 1)
        prints_the_same(aip)
        with connect(aip.home) as platform:
            update_service(platform, KNOWN["service"], tmp_path / "desk")
        runs_go_on(aip)
        agents_have_their_state(aip)
        messages_go_on(aip)
        a_conversation_goes_on(aip)
        books_and_credentials_hold(aip, tmp_path)
        assert [posted["data"] for posted in until(lambda: receiver.requests)] == [{"number": 1}]
    assert aip.json("audit", "verify")["ok"]


@pytest.mark.nightly
@pytest.mark.slow
def test_a_home_of_3b230011_is_restored_from_its_replicas(aip: CommandLine) -> None:
    home = aip.home.root
    gone = home.rename(home.with_name("gone"))
    home.mkdir(mode=0o700)
    for private in ("keys", "secrets", "platform"):
        shutil.copytree(gone / private, home / private)
    aip("up", "--restore")
    prints_the_same(aip)
    aip("restored", "release", KNOWN["at_gate"])
    aip("approve", KNOWN["at_gate"])
    assert ended(aip, "at_gate")["outputs"] == {"sent": 3}
    assert aip.json("audit", "verify")["ok"]


@pytest.mark.nightly
def test_the_messages_of_a_service_outlast_its_wait_for_an_update(aip: CommandLine, tmp_path: Path) -> None:
    aip("up")
    with connect(aip.home) as platform:
        ids = [platform.send("desk.clerk/ada", {"letters": [letter]}, "send") for letter in "bc"]
    aip("down")
    clock = aip.home.root.with_name("clock")
    clock.write_text(str(int(clock.read_text()) + 40 * 86_400))
    aip("up")
    assert {aip.json("messages", "show", id)["state"] for id in ids} == {"accepted"}
    with pytest.MonkeyPatch.context() as later:
        now_ns = time.time_ns
        later.setattr(time, "time_ns", lambda: now_ns() + 40 * 86_400 * 10**9)
        with connect(aip.home) as platform:
            update_service(platform, KNOWN["service"], tmp_path)
            assert [answer_of(platform, id) for id in ids] == [2, 3]


def ended(aip: CommandLine, run: str) -> Any:
    view = until(lambda: (shown := aip.run(KNOWN[run]))["finished_at_s"] and shown)
    assert view["state"] == "succeeded", view
    return view


def prints_the_same(aip: CommandLine) -> None:
    for command, then in STORED["running"].items():
        now = parsed(aip(*command.split(), "-o", "json"))
        if command == "messages list":  # The effect that was kept leaves meanwhile.
            then, now = ([row for row in rows if row["recipient"] != "effects/post"] for rows in (then, now))
            then = [row for row in then if row["message"] != KNOWN["asking"]]  # It is held.
            now = [row for row in now if row["message"] != KNOWN["asking"]]
        if command == "reputation list":  # Evidence fades with time.
            then, now = (
                {f"{row['agent']} {row['capability']}": row["score"] for row in rows if row["score"]}
                for rows in (then, now)
            )
            then = {name: pytest.approx(score, abs=0.01) for name, score in then.items()}
        assert lost(then, now) == [], command
    assert aip.json("agents", "show", KNOWN["announced"])


def runs_go_on(aip: CommandLine) -> None:
    """The run without code of its own goes on, and the others once they are released."""
    with connect(aip.home) as platform:
        assert holds(platform).keys() & {KNOWN[run] for run in ("at_gate", "asks", "at_council")} == {
            KNOWN["at_gate"],
            KNOWN["asks"],
        }
    aip("restored", "release", KNOWN["at_gate"])
    aip("restored", "cancel", KNOWN["asks"])
    aip("approve", KNOWN["at_gate"])
    aip("council", "vote", "trade", 1, "--member", "initech")  # The third of three.
    assert ended(aip, "at_gate")["outputs"] == {"sent": 3}
    ended(aip, "at_council")


def agents_have_their_state(aip: CommandLine) -> None:
    with connect(aip.home) as platform:
        assert platform.call("clerk/desk", "send", {"letters": ["c"]}) == 3
        assert platform.call("desk.clerk/ada", "send", {"letters": ["b"]}) == 2
        with pytest.raises(Killed):
            platform.call("clerk/fired", "send", {"letters": []})
        assert platform.call("memory/office", "recall", {"query": "moved"})[0]["text"] == "Ada moved to Oslo"


def messages_go_on(aip: CommandLine) -> None:
    with connect(aip.home) as platform:
        assert "it is not durable" in holds(platform)[KNOWN["asking"]]
    assert "The shop is open" in aip("messages", "take", "queue/orders", "-o", "json")


def a_conversation_goes_on(aip: CommandLine) -> None:
    message = {
        "messageId": "second",
        "contextId": KNOWN["conversation"],
        "role": "ROLE_USER",
        "parts": [{"data": {"letters": ["c"]}}],
        "metadata": {"capability": "send"},
    }
    headers = {"Authorization": f"Bearer {KNOWN['key']}", "A2A-Version": "1.0"}
    with TestClient(application(aip.home), base_url="http://127.0.0.1", headers=headers) as client:
        first = client.get(f"/a2a/clerk/tasks/{KNOWN['task']}").json()
        second = client.post("/a2a/clerk/message:send", json={"message": message}).json()["task"]
    assert [task["artifacts"][0]["parts"][0]["data"] for task in (first, second)] == [2, 3]


def books_and_credentials_hold(aip: CommandLine, folder: Path) -> None:
    aip("bank", "deposit", "acme", 5, "--id", "first")  # The same payment as then.
    assert lost(STORED["running"]["bank accounts"], aip.json("bank", "accounts")) == []
    for name, code in (("valid", 0), ("revoked", 8)):
        (folder / "credential.json").write_text(KNOWN[name])
        aip("identity", "verify", folder / "credential.json", code=code)
