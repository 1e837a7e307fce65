"""The commands of a laptop on macOS: on a Mac as they are, and on Linux under the imitation in `as_macos`."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx2
import psutil
import pytest
from mcp import Client, StdioServerParameters

from aip.actors.launch import launcher
from aip.actors.records import processes, running
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.timeout(900)]

IS_IMITATED = sys.platform == "linux"
if IS_IMITATED:
    pytestmark.append(pytest.mark.nightly)
ROOT = Path(__file__).resolve().parents[2]
# A Mac's shell starts with this limit of open files.
AIP = ["/bin/sh", "-c", 'ulimit -S -n 256; exec "$0" -P -m aip.cli "$@"', sys.executable]
WAIT_S = 300
HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: desk}\n"
SERVICE = HEAD + 'agents: {clerk: {use: "agents:Clerk"}}\n'
TASKS = 'tasks: {one: {agent: clerk, capability: limit}}\noutputs: {files: "${{ tasks.one.output }}"}\n'
AGENTS = """
import resource
from collections.abc import AsyncIterator

import aip


class Clerk(aip.Agent):
    @aip.capability
    async def limit(self, ctx: aip.Context) -> int:
        await ctx.checkpoint("asked")
        return resource.getrlimit(resource.RLIMIT_NOFILE)[0]

    @aip.capability
    async def ask_stream(self, prompt: str) -> AsyncIterator[str]:
        yield prompt.upper()
"""


class Mac:
    def __init__(self, folder: Path) -> None:
        self.home, self.plans = Home(folder / "home"), folder / "desk"
        self.temp = folder / ("T" * 48)  # As long as a Mac's, which is too long for sockets.
        self.temp.mkdir()
        self.plans.mkdir()
        for name, text in {"plan.yaml": SERVICE, "tasks.yaml": SERVICE + TASKS, "agents.py": AGENTS}.items():
            (self.plans / name).write_text(text)
        path = [str(ROOT), *([str(ROOT / "tests/ray/as_macos")] if IS_IMITATED else [])]
        own = {"AIP_HOME": str(self.home.root), "TMPDIR": str(self.temp), "PYTHONPATH": os.pathsep.join(path)}
        self.environment = {**os.environ, **own}

    def run(self, *words: object) -> subprocess.CompletedProcess[str]:
        return subprocess.run(
            [*AIP, *map(str, words)],
            env=self.environment,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WAIT_S,
            check=False,
        )

    def __call__(self, *words: object) -> str:
        done = self.run(*words)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def json(self, *words: object) -> Any:
        return json.loads(self(*words, "-o", "json"))

    @contextmanager
    def serving(self, *words: object) -> Iterator[Iterator[str]]:
        """The lines of a command that runs until it is ended."""
        command = [*AIP, *map(str, words)]
        with subprocess.Popen(command, env=self.environment, stdout=subprocess.PIPE, text=True) as process:
            try:
                yield iter(process.stdout or ())
                process.send_signal(signal.SIGTERM)
                process.wait(WAIT_S)
            finally:
                process.kill()

    def notes(self) -> set[str]:
        return set((self.temp / "macos.log").read_text().splitlines())


@pytest.fixture
def mac(tmp_path: Path) -> Iterator[Mac]:
    made = Mac(tmp_path)
    yield made
    launcher.stop(made.home)


def event(lines: Iterator[str], name: str) -> Any:
    return next(found for found in map(json.loads, lines) if found["event"] == name)


async def test_the_commands_of_a_laptop_work_without_linux(mac: Mac) -> None:
    refused = mac.run("up", "--replicas", 3)
    assert "replicas cannot be used on macOS" in refused.stderr
    assert running.find(mac.home) is None

    mac("up")
    assert mac.json("submit", mac.plans / "tasks.yaml")["outputs"]["files"] > 256

    with mac.serving("dev", mac.plans, "--no-open", "--port", 0, "-o", "json") as lines:
        assert event(lines, "ready")["agents"] == ["desk.clerk"]
        # Without a fork server, a busy machine starts the broker later than one command waits for it.
        assert any(mac.run("conversations", "list").returncode == 0 for _ in range(10))
        assert mac("chat", "desk.clerk", "hello").strip() == "HELLO"

    with mac.serving("console", "--no-browser", "--port", 0) as lines:
        assert httpx2.get(next(lines).strip(), timeout=WAIT_S, trust_env=False).status_code == 200

    words = [*AIP[1:], "mcp", "--folder", str(mac.plans)]
    async with Client(StdioServerParameters(command=AIP[0], args=words, env=mac.environment)) as client:
        assert not (await client.call_tool("limit", {})).is_error

    (mac.plans / "boxed.yaml").write_text(SERVICE.replace('"}}', '", isolation: container}}') + TASKS)
    assert "cannot be used on macOS" in mac.run("submit", mac.plans / "boxed.yaml").stderr

    mac("kill", "--all", "--reason", "a test")
    assert "a test" in mac("status")
    assert "sandboxes need Linux" in mac("doctor")

    record = running.find(mac.home)
    assert record is not None
    ours = processes.owned_processes(record)
    pythons = [one.pid for one in ours if is_actor(one)]
    mac("down")
    assert not any(map(processes.is_alive, ours))
    assert not Path(record.temp_dir).exists()
    mac("audit", "verify")

    assert pythons
    if IS_IMITATED:
        notes = mac.notes()
        assert {"full sync", *(f"process {pid}" for pid in pythons)} <= notes
        assert not [note for note in notes if note.startswith("refused")]


def is_actor(process: psutil.Process) -> bool:
    try:
        return "".join(process.cmdline()).startswith("ray::")
    except psutil.Error:  # It has just ended.
        return False
