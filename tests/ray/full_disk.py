"""A platform's life on a disk that fills up: `python full_disk.py DISK FOLDER`, where DISK is a small tmpfs.

Another program takes all the room, and also what the platform gives back of its reserve.
"""

from __future__ import annotations

import json
import socket
import sys
import urllib.error
import urllib.request
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from ray_kit import CommandLine, until
from small_disk import fill, free

from aip.client import Platform, connect
from aip.errors import Killed
from aip.orchestration.stored_runs import stored_run
from aip.runtime.journal.log import DiskFull
from aip.storage.settings import Home

AGENTS = """
import asyncio, pathlib
import aip


class Counter(aip.Agent):
    async def on_start(self, ctx: aip.Context) -> None:
        self.count = ctx.restored["count"] if ctx.restored else 0

    @aip.capability
    async def add(self, ctx: aip.Context, gate: str = "", save: bool = True) -> str:
        if gate:
            pathlib.Path(gate + ".reached").touch()
            while not pathlib.Path(gate).exists():
                await asyncio.sleep(0.05)
            print("long " * 1_000)
        try:
            if save:
                await ctx.checkpoint({"count": self.count + 1, "padding": bytes(9_000)})
                self.count += 1
        finally:
            if gate:
                pathlib.Path(gate + ".left").touch()
        return str(self.count).ljust(5_000 if save else 4_000)  # An artifact, or a record of the journal.
"""
HEAD = "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: %s}\nagents: {counter: {use: 'agents:Counter'}}\n"
TASKS = """
inputs: {gate: {type: string, default: ""}, save: {type: boolean, default: true}}
tasks:
  first: {agent: counter, capability: add, with: {gate: "${{ inputs.gate }}", save: "${{ inputs.save }}"}}
  second: {agent: counter, capability: add, needs: [first]}
"""


def ready(port: int) -> dict[str, Any]:
    try:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/v1/ready") as answer:
            return dict(json.load(answer))
    except urllib.error.HTTPError as error:
        return {**json.load(error), "status": error.code}


def succeeds(platform: Platform, run: str) -> None:
    until(lambda: platform.run(run)["state"] in ("succeeded", "failed"))
    assert platform.run(run)["state"] == "succeeded", platform.run(run)


def refused(work: Callable[[], object]) -> None:
    with pytest.raises(DiskFull):
        work()


def live(disk: Path, folder: Path, aip: CommandLine) -> None:
    (folder / "agents.py").write_text(AGENTS)
    (plan := folder / "plan.yaml").write_text(HEAD % "count" + TASKS)
    (service := folder / "desk.yaml").write_text(HEAD % "desk")
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port = listener.getsockname()[1]
    aip("up")
    aip("gateway", "up", "--port", port)
    with connect(aip.home) as platform:
        platform.submit(service, {})
        old = [platform.submit(plan, {}) for _ in range(3)]
        gates = {save: folder / f"gate-{save}" for save in (True, False)}
        at_work = [platform.submit(plan, {"gate": str(gate), "save": save}) for save, gate in gates.items()]
        for run in old:
            succeeds(platform, run)
        until(lambda: all(gate.with_suffix(".reached").exists() for gate in gates.values()))
        assert int(platform.call("desk.counter/a", "add", {})) == 1
        until(lambda: ready(port) == {"ok": True})

        print("the disk is full", flush=True)
        fill(disk)
        until(lambda: ready(port) == {"ok": False, "code": "journal.disk_full", "status": 503})
        fill(disk)
        for gate in gates.values():
            gate.touch()
        until(lambda: all(gate.with_suffix(".left").exists() for gate in gates.values()))
        refused(lambda: platform.call("desk.counter/a", "add", {}))
        refused(lambda: platform.send("desk.counter/a", {}, "add"))
        refused(lambda: platform.submit(plan, {}))
        aip("submit", plan, code=1)
        aip("kill", "desk.counter/b", "--reason", "it fills the disk")
        assert aip.json("status")["not_ready"]["code"] == "journal.disk_full"
        for run in at_work:
            shown = platform.run(run)["tasks"]["first"]["state"]
            journaled = stored_run(aip.home, run)["tasks"]["first"]["state"]
            assert shown != "succeeded" or journaled == shown

        print("the cures work", flush=True)
        fill(disk)
        aip("run", "rm", old[0])
        assert not (aip.home.runs / old[0]).exists()
        free(disk)
        assert int(platform.call("desk.counter/a", "add", {})) == 2
        for run in (*at_work, platform.submit(plan, {})):
            succeeds(platform, run)
        until(lambda: ready(port) == {"ok": True})
        fill(disk)
        until(lambda: not ready(port)["ok"])
        fill(disk)
        aip("kill", "desk.counter/c", "--reason", "it fills the disk too")

    print("a restart on a full disk", flush=True)
    assert not aip.json("down")["unsigned"]
    fill(disk)
    assert set(old[1:]) <= set(aip.json("gc", "--older-than", "1s", "--yes")["run_ids"])
    free(disk)
    with connect(aip.home) as platform:
        assert int(platform.call("desk.counter/a", "add", {})) == 3
        for key in "bc":
            with pytest.raises(Killed):
                platform.call(f"desk.counter/{key}", "add", {})

    def subjects(kind: str) -> list[str]:
        lines = aip("audit", "query", "--kind", kind, "-o", "ndjson").splitlines()
        return sorted(json.loads(line)["subject"] for line in lines)

    until(lambda: set(subjects("kill")) == {"desk.counter/b", "desk.counter/c"})
    assert set(old) <= set(subjects("run.removed"))
    assert subjects("disk.full")
    aip("audit", "verify")


if __name__ == "__main__":
    disk, folder = map(Path, sys.argv[1:])
    command_line = CommandLine(Home(disk / "home"))
    try:
        live(disk, folder, command_line)
    finally:
        command_line("down")
