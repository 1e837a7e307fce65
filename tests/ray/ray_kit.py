"""Fixtures for tests on real Ray."""

from __future__ import annotations

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from typing import Any

from click.testing import CliRunner

from aip.actors.records.platform import LocalNode, PlatformRecord, connect_environment, nodes_of
from aip.cli.framework.session import Session
from aip.cli.main import aip
from aip.client import Platform
from aip.governance.policy import followers, rollout
from aip.storage.settings import Home

AGENTS = Path(__file__).parent / "agents_one"
PAUSE_PER_LOOK, PAUSE_S_MAX = 4.0, 1.0


def pids(platform: Platform) -> dict[str, int]:
    """Process ids by name, out of the tree."""
    found: dict[str, int] = {}

    def walk(node: dict[str, Any]) -> None:
        if node["pid"]:
            found[node["name"]] = node["pid"]
        for child in node["children"]:
            walk(child)

    walk(platform.status()["tree"])
    return found


def at_work(platform: Platform, address: str) -> None:
    """Wait until this agent has begun what it was asked."""
    until(lambda: any(agent["running"] for agent in platform.agents() if agent["address"].endswith(address)))


@contextmanager
def holding(path: Path) -> Iterator[None]:
    """Keep a file during the block. Agents wait while it exists, so their work cannot end before the test has acted."""
    path.touch()
    try:
        yield
    finally:
        path.unlink()


def last_mark_held(path: Path) -> AbstractContextManager[None]:
    """Hold back the last item of `marks.yaml`, in the runs that write to this path."""
    return holding(Path(f"{path}.hold-l"))


def policy_loaded(home: Home) -> None:
    """Wait until all processes decide by the active policy. `rollout.activate` and `rollout.roll_back` do not wait."""
    number = rollout.load_versions(rollout.folder(home)).number
    until(lambda: not followers.behind(home, number))


def contents(folder: Path) -> dict[Path, bytes]:
    """The files below a folder of a running platform, which renames and removes some of them meanwhile."""
    found = {}
    for parent, _, names in os.walk(folder):
        for path in (Path(parent, name) for name in names):
            with suppress(FileNotFoundError):
                if path.is_file():
                    found[path] = path.read_bytes()
    return found


def kill9(pid: int) -> None:
    os.kill(pid, signal.SIGKILL)


def send_away(ray: PlatformRecord, node: str, within_s: int = 200) -> None:
    """As `ray start --block` does on SIGTERM, and as people do."""
    words = {
        "address": ray.address,
        "node-id": local_node(ray, node.removeprefix("node-")).node_id,
        "reason": "DRAIN_NODE_REASON_PREEMPTION",
        "reason-message": "a test",
        "deadline-remaining-seconds": within_s,
    }
    subprocess.run(
        [
            sys.executable,
            "-m",
            "ray.scripts.scripts",
            "drain-node",
            *(f"--{k}={v}" for k, v in words.items()),
        ],
        env={**os.environ, **connect_environment(ray)},
        check=True,
        timeout=100,
    )


def until(condition: Callable[[], Any], timeout_s: float = 120.0) -> Any:
    """The condition's first true value. What never comes true fails; what comes late on a slow machine does not.

    Between two looks it waits several times as long as a look takes, so that the platform has the machine to itself.
    """
    deadline = time.monotonic() + timeout_s
    while True:
        began = time.monotonic()
        value = condition()
        if value:
            return value
        now = time.monotonic()
        if now > deadline:
            raise AssertionError(f"did not come true within {timeout_s} s")
        time.sleep(min(max(0.05, PAUSE_PER_LOOK * (now - began)), PAUSE_S_MAX))


class CommandLine:
    """`aip`, typed in this process: the same words, options and exit codes without a second of imports for each."""

    def __init__(self, home: Home) -> None:
        self.home = home

    def __call__(self, *words: object, code: int = 0) -> str:
        done = CliRunner().invoke(aip, [str(word) for word in words], obj=Session(home=self.home))
        assert done.exit_code == code, f"{words}: {done.exit_code}\n{done.output[-3000:]}\n{done.exception!r}"
        return done.stdout

    def json(self, *words: object, code: int = 0) -> Any:
        return json.loads(self(*words, "-o", "json", code=code))

    def run(self, run: str) -> dict[str, Any]:
        shown: dict[str, Any] = self.json("run", "show", run)
        return shown

    def entries(self, run: str, kind: str) -> list[dict[str, Any]]:
        """The audit log's entries of a run."""
        return [
            json.loads(line)
            for line in self(
                "audit", "query", "--run", run, "--kind", kind, "-n", 1000, "-o", "ndjson"
            ).splitlines()
        ]


def local_node(platform: PlatformRecord, node_id: str) -> LocalNode:
    """Return the local node whose Ray id starts with `node_id`."""
    return next(node for node in nodes_of(platform) if node.node_id and node.node_id.startswith(node_id))
