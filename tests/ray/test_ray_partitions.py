"""Chats on a real platform whose broker has several partitions, while they are killed and their number changes (Q22)."""

from __future__ import annotations

import os
import shutil
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from ray_kit import CommandLine, contents, kill9, pids, until
from test_ray_replicas import lose_control_node

from aip import File, connect
from aip.actors.launch import launcher
from aip.actors.launch.ray_head import free_port
from aip.client import Place, RemotePlatform, remote
from aip.storage import stores
from aip.storage.settings import Home
from aip.storage.stores.lookup import declared, is_draft

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

PEOPLE = [f"user:p{number}" for number in range(12)]
AGENTS = """
import aip

class Clerk(aip.Agent):
    @aip.capability(durable=True)
    async def ask_stream(self, prompt: str, ctx: aip.Context):
        yield "Wait. "
        await ctx.effect("pay", pay, prompt)
        if prompt.startswith("held"):
            yield await ctx.question("Which colour?")
        yield prompt

def pay(prompt):
    with open(LEDGER, "a") as ledger:
        ledger.write(prompt + "\\n")
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: office}
agents:
  clerk: {use: "clerks:Clerk"}
"""


class Office:
    """An encrypted home with a service, which twelve people reach through the gateway."""

    def __init__(self, folder: Path) -> None:
        self.aip, self.ledger, self._port = CommandLine(Home(folder / "home")), folder / "ledger", free_port()
        self.home, self._plan, self._keys = self.aip.home, folder / "office" / "plan.yaml", {}
        self._plan.parent.mkdir()
        self._plan.write_text(PLAN)
        self._plan.with_name("clerks.py").write_text(AGENTS.replace("LEDGER", repr(str(self.ledger))))

    def up(self, count: int, *options: str, more: str = "") -> None:
        self.home.make()
        settings = f"at_rest: {{key: secret:HOME_KEY}}\nlimits: {{broker_partitions: {count}}}\n{more}"
        (self.home.root / "aip.yaml").write_text(settings)
        self.aip("up", *options)
        self.aip("gateway", "up", "--port", self._port)
        if not self._keys:
            self.aip("submit", self._plan)
            self._keys = {
                one: self.aip.json("project", "key", "default", "--for", one)["key"] for one in PEOPLE
            }

    def of(self, person: str) -> RemotePlatform:
        return RemotePlatform(Place(f"http://127.0.0.1:{self._port}", self._keys[person]))

    def talk(self, person: str, prompt: str) -> dict:
        with self.of(person) as own:
            turn = own.chat.send(prompt, agent="office.clerk", key=prompt)
            return {**turn, **list(own.chat.events(turn["conversation"], turn["turn"]))[-1]}

    def hold_all(self) -> dict[str, dict]:
        return {one: self.talk(one, f"held {one}") for one in PEOPLE}

    def answer_all(self, held: dict[str, dict]) -> None:
        assert len(self.aip.json("messages", "list", "--state", "asking")) == len(PEOPLE)
        for person, turn in held.items():
            with self.of(person) as own:
                answer = {"id": turn["interrupts"][0]["id"], "approve": True, "answer": "Red "}
                own.chat.resume(turn["conversation"], [answer])
                events = list(own.chat.events(turn["conversation"], turn["turn"]))
                assert events[-1]["answer"] == f"Wait. Red held {person}", str(events[-1])


@pytest.fixture
def office(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Office]:
    monkeypatch.setenv("HOME_KEY", os.urandom(32).hex())
    monkeypatch.setattr(remote, "AGAIN_S", 240.0)
    yield (made := Office(tmp_path))
    assert launcher.stop(made.home).left == ()


@pytest.mark.timeout(900)
def test_waiting_turns_move_to_their_partitions_and_each_later_one_is_done_once_across_kills(
    office: Office, thorough: bool
) -> None:
    """CI starts with three partitions and kills one. `tests/actors/test_broker_partitions.py` moves turns there."""
    office.up(1 if thorough else 3)
    held = office.hold_all()
    with office.of(PEOPLE[0]) as first:
        link = first.chat.upload(File("a.txt", b"marmalade"))
    if thorough:
        office.aip("down")
        office.up(3)
    office.answer_all(held)

    stop, asked = threading.Event(), []

    def keep_talking(person: str) -> None:
        while not stop.is_set():
            asked.append(prompt := f"{person} {time.monotonic()}")
            assert office.talk(person, prompt)["answer"] == f"Wait. {prompt}"

    with ThreadPoolExecutor(len(PEOPLE)) as pool, connect(office.home) as platform:
        talking = [pool.submit(keep_talking, one) for one in PEOPLE]
        try:
            for name in ("broker-1", "broker", "broker-2") if thorough else ("broker-1",):
                kill9(pid := pids(platform)[name])
                until(lambda: pids(platform).get(name, pid) != pid)  # noqa: B023
                count = len(asked) + len(PEOPLE)
                until(lambda: len(asked) >= count or any(one.done() for one in talking))  # noqa: B023
        finally:
            stop.set()
        assert [one.result() for one in talking] == [None] * len(PEOPLE)
    assert sorted(office.ledger.read_text().splitlines()) == sorted(
        [*asked, *(f"held {one}" for one in PEOPLE)]
    )
    with office.of(PEOPLE[0]) as first:
        assert first.chat.download(link).data == b"marmalade"

    stored = contents(stores.PARTITIONS.at(office.home))
    assert {one.parent.name for one in stored} == {"1", "2"}
    assert b"held user" not in b"".join(stored.values())
    paths = (str(one.relative_to(office.home.root)) for one in (*stored, stores.BALANCED.at(office.home)))
    assert all(declared(one) or is_draft(one) for one in paths)
    assert PEOPLE[1] + '"' in office.aip("messages", "list", "-o", "json")
    office.aip("erase", PEOPLE[1], "--yes", code=4)  # Their key stays.
    assert PEOPLE[1] + '"' not in office.aip("messages", "list", "-o", "json")


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_moved_conversations_outlast_the_control_node_and_a_backup(office: Office, tmp_path: Path) -> None:
    replicas = "consensus: {replicas: 3}"
    office.up(4, more=replicas)
    held = office.hold_all()
    office.aip("down")
    office.up(2, more=replicas)
    assert len(office.aip.json("messages", "list", "--state", "asking")) == len(PEOPLE)
    lost = lose_control_node(office.home)
    shutil.copytree(lost / "keys", office.home.root / "keys")
    office.home.platform.mkdir(mode=0o700)
    shutil.copy(lost / "platform" / "effects.key", office.home.platform)
    office.up(2, "--restore", more=replicas)
    assert [one.name for one in stores.PARTITIONS.at(office.home, "").iterdir()] == ["1"]
    office.aip("backup", tmp_path / "backup")
    office.aip("down")
    shutil.rmtree(office.home.root)
    shutil.rmtree(f"{office.home.root}.nodes")
    office.aip("restore", tmp_path / "backup")
    office.aip("restored", "settle", "--without-log")
    office.up(1)
    assert len(office.aip.json("restored", "release", "--all")["ended"]) >= len(PEOPLE)
    office.answer_all(held)
    assert not stores.PARTITIONS.at(office.home).exists()
    assert sorted(office.ledger.read_text().splitlines()) == sorted(f"held {one}" for one in PEOPLE)


@pytest.mark.nightly
@pytest.mark.timeout(600)
def test_a_cancellation_withdraws_the_waiting_turns_of_every_partition(office: Office) -> None:
    office.up(3)
    held = office.hold_all()
    with connect(office.home) as platform:
        platform.cancel(platform.runs()[0]["run"])
        assert [platform.message(turn["turn"])["state"] for turn in held.values()] == ["refused"] * len(
            PEOPLE
        )
