"""`aip dev` as a person runs it, with a real platform."""

from __future__ import annotations

import json
import os
import queue
import signal
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from ray_kit import pids, until
from test_ray_gateway import contained, new_key

from aip.actors.launch import launcher
from aip.client import Platform, connect
from aip.client.interface import Place
from aip.client.remote import RemotePlatform
from aip.errors import AgentFailed, Denied, PlatformUnavailable
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.secret import resolve
from aip.storage.settings import Home

pytestmark = pytest.mark.ray

WAIT_S = 180.0
HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: tally}\n"
SERVICE = HEAD + 'agents: {clerk: {use: "agents:Tally"}}\n'
TASKS = (
    SERVICE + 'tasks: {one: {agent: clerk, capability: count}}\noutputs: {said: "${{ tasks.one.output }}"}\n'
)
AGENTS = """
from pathlib import Path

import aip


class Tally(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.calls = ctx.restored or 0

    @aip.capability
    async def count(self, ctx: aip.Context, by: int = 1) -> str:
        self.calls += 1 // by
        await ctx.checkpoint(self.calls)
        ctx.log.info("counted")
        return f"{Path(__file__).with_name('prompt.md').read_text()} {self.calls}"
"""


class Dev:
    def __init__(self, process: subprocess.Popen[str], folder: Path) -> None:
        self.process, self._folder = process, folder
        self._lines: queue.SimpleQueue[str] = queue.SimpleQueue()
        threading.Thread(target=self._read, daemon=True).start()

    def _read(self) -> None:
        for line in self.process.stdout or ():
            self._lines.put(line)
        self._lines.put("")

    def next(self, event: str) -> dict[str, Any]:
        while line := self._lines.get(timeout=WAIT_S):
            if (found := json.loads(line))["event"] == event:
                return found
        pytest.fail(f"aip dev has ended without the event {event}")

    def save(self, name: str, text: str, then: str = "updated") -> dict[str, Any]:
        (self._folder / ".saved").write_text(text)
        (self._folder / ".saved").replace(self._folder / name)
        return self.next(then)

    def interrupt(self, number: int = signal.SIGINT) -> None:
        self.process.send_signal(number)
        assert self.process.wait(WAIT_S) == 0


@contextmanager
def dev(home: Home, folder: Path) -> Iterator[Dev]:
    command = [sys.executable, "-m", "aip.cli", "dev", str(folder), "--no-open", "--port", "0", "-o", "json"]
    environment = {**os.environ, "AIP_HOME": str(home.root), "AIP_CONTEXT": "local"}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield Dev(process, folder)
        finally:
            process.kill()


def written(folder: Path, plan: str, agents: str = AGENTS) -> Path:
    folder.mkdir()
    for name, text in {"plan.yaml": plan, "agents.py": agents, "prompt.md": "one"}.items():
        (folder / name).write_text(text)
    return folder


def test_each_good_edit_is_served_with_the_state_of_before(platform: Platform, tmp_path: Path) -> None:
    with dev(platform.home, written(tmp_path / "tally", SERVICE, "def (")) as command:
        command.next("failed")
        ready = command.save("agents.py", AGENTS, "ready")
        assert ready["agents"] == ["tally.clerk"]
        with RemotePlatform(Place(ready["url"], ready["key"])) as remote:
            assert remote.call("tally.clerk/ada", "count") == "one 1"
            assert command.next("log")["text"] == "counted"
            assert command.save("prompt.md", "two")["files"] == ["prompt.md"]
            assert command.save(".env", "TALLY_KEY=sesame")["files"] == [".env"]
            assert resolve("secret:TALLY_KEY", platform.home) == "sesame"
            assert not list((platform.home.root / "code").rglob(".env"))
            command.save("plan.yaml", SERVICE + "limts: {}\n", "failed")
            with pytest.raises(AgentFailed):
                remote.call("tally.clerk/ada", "count", {"by": 0})
            line = command.next("log")["text"]
            assert "agents.py:13" in line
            while "ZeroDivisionError" not in line:  # The traceback.
                line = command.next("log")["text"]
            assert remote.call("tally.clerk/ada", "count") == "two 2"
        command.interrupt()
    assert platform.run(ready["run"])["state"] == "paused"
    assert ProjectStore(platform.home).page().keys[ready["key"].split("_")[1]].revoked_at
    platform.cancel(ready["run"])
    until(lambda: platform.run(ready["run"])["state"] == "cancelled")


@pytest.mark.nightly
def test_a_plan_with_tasks_runs_again_after_an_edit(platform: Platform, tmp_path: Path) -> None:
    with dev(platform.home, written(tmp_path / "tally", TASKS)) as command:
        assert command.next("outcome")["outputs"] == {"said": "one 1"}
        edited = AGENTS.replace("1 // by", "5")
        assert command.save("agents.py", edited, "outcome")["outputs"] == {"said": "one 5"}
        command.interrupt()


@pytest.mark.apart
@pytest.mark.nightly
def test_dev_platform_stays_small_stops_with_the_command_and_keeps_state(
    tmp_path: Path,
) -> None:
    home, folder = Home(tmp_path / "home"), written(tmp_path / "tally", SERVICE)
    try:
        with dev(home, folder) as command:
            command.next("ready")
            with connect(home) as platform:
                for number in range(1, 101):
                    command.save("prompt.md", f"v{number}")
                    assert platform.call("tally.clerk/ada", "count") == f"v{number} {number}"
                until(lambda: sum(name.startswith("cell-") for name in pids(platform)) == 1)
            command.interrupt(signal.SIGTERM)
        with pytest.raises(PlatformUnavailable):
            connect(home)
        (folder / "prompt.md").write_text("later")
        with dev(home, folder) as command:
            command.next("ready")
            with connect(home) as platform:
                assert platform.call("tally.clerk/ada", "count") == "later 101"
            command.interrupt()
    finally:
        launcher.stop(home)


@pytest.mark.nightly
@contained
def test_over_http_a_service_is_updated_by_its_owner_or_an_admin(platform: Platform, tmp_path: Path) -> None:
    other = written(tmp_path / "other", TASKS)
    closed = SERVICE.replace("tally", "closed-tally").replace('Tally"', 'Tally", isolation: container')
    folder = written(tmp_path / "closed", closed)
    with dev(platform.home, other) as command:
        url = command.next("ready")["url"]

        def submit(person: str, role: str, prompt: str) -> tuple[str, str]:
            (folder / "prompt.md").write_text(prompt)
            with RemotePlatform(
                Place(url, new_key(platform.home, DEFAULT, person, Role.named(role))[1])
            ) as remote:
                run = remote.submit(folder / "plan.yaml", {}, update=True)
                return run, remote.call("closed-tally.clerk/ada", "count")

        run, answer = submit("user:ada", "operator", "one")
        assert answer == "one 1"
        assert submit("user:ada", "operator", "two") == (run, "two 2")
        with pytest.raises(Denied, match="belongs to user:ada"):
            submit("user:bob", "operator", "three")
        assert submit("user:zoe", "admin", "four") == (run, "four 3")
        platform.cancel(run)
        command.interrupt()
