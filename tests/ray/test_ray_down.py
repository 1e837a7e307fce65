"""`aip down` lets work end, runs `on_stop`, and costs no run or message an attempt (semantics S1 to S3)."""

from __future__ import annotations

import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import psutil
import pytest
from ray_kit import send_away, until
from test_ray_gateway import contained
from test_ray_nodes import OPTIONS, node_of

from aip.actors.launch import launcher
from aip.client import connect
from aip.errors import PlatformUnavailable
from aip.orchestration.plan import Isolation
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

PATIENCE_S = 240.0
AGENTS = """
import asyncio
from pathlib import Path

import aip

HERE = Path({here!r})


class Tally(aip.Agent):
    async def on_start(self, ctx):
        self.count = ctx.restored or 0

    async def on_stop(self, ctx):
        await ctx.checkpoint(self.count)

    @aip.capability
    async def add(self) -> int:
        self.count += 1
        return self.count

    @aip.capability
    async def hold(self, name: str) -> str:
        with (HERE / name).open("a") as begun:
            begun.write("x")
        while not (HERE / f"go-{{name}}").exists():
            await asyncio.sleep(0.02)
        return name
"""
SERVICE = """
apiVersion: aip/v3
kind: Plan
metadata: {name: desk}
agents:
  tally: {use: "agents:Tally"}
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: drained}
agents:
  one: {use: "agents:Tally"}
tasks:
  short: {agent: one, capability: hold, with: {name: short}, retry: {attempts: 1}}
  long: {agent: one, capability: hold, with: {name: long}, needs: [short], retry: {attempts: 1}}
"""


@pytest.mark.timeout(600)
def test_calls_runs_and_messages_go_through_a_stop_of_the_platform(tmp_path: Path, thorough: bool) -> None:
    """The first stop waits for work that ends, and the second cuts off work that does not. So neither races its deadline."""
    home, code, said = Home(tmp_path / "home"), tmp_path / "code", list[str]()
    code.mkdir()
    (code / "agents.py").write_text(AGENTS.format(here=str(tmp_path)))
    (code / "plan.yaml").write_text(PLAN)

    def go(*names: str) -> None:
        for name in names:
            (tmp_path / f"go-{name}").touch()

    def begun(*names: str) -> list[int]:
        return [len((tmp_path / name).read_text()) if (tmp_path / name).exists() else 0 for name in names]

    def cut_off() -> list[str]:
        return [line for line in said if line.startswith("cut off")]

    def is_refused() -> bool:
        try:
            platform.call(f"{kind}/probe", "add", {})
        except PlatformUnavailable as error:
            return "is stopping" in error.message
        return False

    try:
        with connect(home, start=True) as platform, ThreadPoolExecutor(2) as threads:
            kind = platform.deploy(code, "agents:Tally/a").partition("/")[0]
            assert platform.call(f"{kind}/a", "add", {}) == 1
            run = platform.submit(code / "plan.yaml", {})
            call = threads.submit(platform.call, f"{kind}/c", "hold", {"name": "call"}, timeout_s=PATIENCE_S)
            until(lambda: all(begun("short", "call")))
            stopped = threads.submit(launcher.stop, home, on_progress=said.append, drain_s=PATIENCE_S)
            until(is_refused)
            go("short", "call")
            assert call.result() == "call"
            assert stopped.result().left == ()
        assert (cut_off(), begun("long")) == ([], [0])

        with connect(home, start=True) as platform:
            assert platform.call(f"{kind}/a", "add", {}) == 2
            message = platform.send(f"{kind}/b", {"name": "message"}, "hold")
            until(lambda: all(begun("long", "message")))
        assert launcher.stop(home, on_progress=said.append, drain_s=1.0).left == ()
        (line,) = cut_off()
        assert f"{kind}/b" in line

        go("long", "message")
        with connect(home, start=True) as platform:
            assert platform.call(f"{kind}/a", "add", {}) == 3
            until(lambda: platform.run(run)["state"] in ("succeeded", "failed"))
            assert platform.run(run)["state"] == "succeeded"
            until(lambda: platform.message(message)["state"] == "done")
            assert platform.message(message)["failures"] == 0
            assert begun("short", "long", "message") == [1, 2, 2]
            head = psutil.Process(platform.record.pid)
        if not thorough:  # test_ray_foreground.py also ends a platform with SIGTERM.
            return
        head.send_signal(signal.SIGTERM)
        until(lambda: launcher.find(home) is None)
        with connect(home, start=True) as platform:
            assert platform.call(f"{kind}/a", "add", {}) == 4
    finally:
        launcher.stop(home)


@pytest.mark.nightly
@contained
def test_nodes_lose_no_call_on_a_fast_drain_and_no_state_on_a_full_stop(tmp_path: Path) -> None:
    """N7′ and S2, with a service and a sandbox."""
    home, code, is_gone = Home(tmp_path / "home"), tmp_path / "code", threading.Event()
    code.mkdir()
    (code / "agents.py").write_text(AGENTS.format(here=str(tmp_path)))
    (code / "desk.yaml").write_text(SERVICE)

    def count() -> list[int]:
        counted = []
        while not is_gone.is_set():
            counted.append(platform.call(busy, "add", {}, timeout_s=300.0))
        return counted

    try:
        with connect(home, start=True, options=OPTIONS) as platform, ThreadPoolExecutor(4) as threads:
            busy = platform.deploy(code, "agents:Tally/busy")
            assert platform.call(busy, "add", {}, timeout_s=300.0) == 1
            node, callers = node_of(platform, busy), [threads.submit(count) for _ in range(4)]
            try:
                send_away(platform.record, node, within_s=10)  # Too little to wait for another cell.
                until(
                    lambda: platform.status()["nodes"].get(node, {"state": "lost"})["state"] == "lost", 300.0
                )
            finally:
                is_gone.set()
            counted = sorted(number for caller in callers for number in caller.result())
            assert counted == list(range(2, 2 + len(counted)))

            launcher.add_nodes(home, 1, OPTIONS)
            platform.submit(code / "desk.yaml", {})
            others = ["desk.tally/ada", platform.deploy(code, "agents:Tally/boxed", Isolation.CONTAINER)]
            assert [platform.call(one, "add", {}, timeout_s=300.0) for one in others] == [1, 1]
        assert launcher.stop(home).left == ()
        with connect(home, start=True) as platform:
            found = [platform.call(one, "add", {}, timeout_s=300.0) for one in (busy, *others)]
            assert found == [2 + len(counted), 2, 2]
    finally:
        launcher.stop(home)
