"""Work for ten thousand agents on two nodes, with default settings: each piece counts once, and pieces share calls and syncs."""

from __future__ import annotations

import os
import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from ray_kit import until

from aip.actors.launch import launcher
from aip.actors.launch.ray_head import LaunchOptions
from aip.client import Platform, connect
from aip.storage.settings import Home

WITHIN_S = 900.0

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow, pytest.mark.timeout(2 * WITHIN_S)]

AGENTS = '''
import asyncio
import os
from contextlib import suppress
from dataclasses import dataclass

import aip
from aip.actors.ipc import peers
from aip.errors import EventTimeout


def append(path: str, line: str) -> None:
    with open(path, "a") as lines:
        lines.write(line + "\\n")


def counting_by_name(name, *more, by_name=peers.by_name):
    """Count this cell's Ray calls by their receiver."""
    append(os.environ["COUNTED_IN"], name.partition("-")[0])
    return by_name(name, *more)


peers.by_name = counting_by_name


@dataclass
class Odometer:
    trips: int = 0


def add_trip(odometer: Odometer) -> int:
    odometer.trips += 1
    return odometer.trips


class Truck(aip.Agent):
    State = Odometer

    @aip.capability(durable=True)
    async def rest(self, path: str, ctx: aip.Context) -> None:
        await ctx.note("truck.resting")
        with suppress(EventTimeout):
            await ctx.wait_for_event(f"go:{ctx.agent_key}", timeout=0)
        await ctx.sleep(5)
        await ctx.effect("report", append, path, ctx.agent_key)

    @aip.capability
    async def report(self, path: str, ctx: aip.Context) -> None:
        await ctx.effect("report", append, path, ctx.agent_key)

    @aip.capability
    async def remind(self, path: str, at: float, ctx: aip.Context) -> None:
        await ctx.send(ctx.agent, {"path": path}, "report", at=at)

    @aip.capability
    async def drive(self, ctx: aip.Context) -> int:
        return await ctx.update(add_trip)

    @aip.capability
    async def crawl(self, ctx: aip.Context) -> int:
        await asyncio.sleep(2)  # Its callers look for a deadlock meanwhile.
        return await ctx.update(add_trip)


class Van(Truck):
    """No service has this class."""


class Depot(aip.Agent):
    @aip.capability
    async def send_out(self, to: str, how: str, ctx: aip.Context) -> int:
        return await ctx.call(to, how)
'''
SERVICE = """
apiVersion: aip/v3
kind: Plan
metadata: {name: haulage}
agents:
  truck: {use: "hauliers:Truck"}
"""
WORKFLOW = """
apiVersion: aip/v3
kind: Plan
metadata: {name: tours}
inputs:
  vehicles: {type: array}
  how: {type: string}
agents:
  depot: {use: "hauliers:Depot", replicas: 64}
  truck: {use: "hauliers:Truck"}
  van: {use: "hauliers:Van"}
tasks:
  tour:
    for_each: "${{ inputs.vehicles }}"
    agent: depot
    capability: send_out
    retry: {attempts: 1}
    with: {to: "${{ item }}", how: "${{ inputs.how }}"}
outputs:
  trips: "${{ tasks.tour.outputs }}"
"""


@dataclass
class Cluster:
    platform: Platform
    home: Home
    folder: Path
    counted: Path

    def send_each(self, keys: list[str], capability: str, **message: Any) -> None:
        ids = self.platform.send_all(
            {"target": f"haulage.truck/{key}", "message": message, "capability": capability} for key in keys
        )
        assert [id for id in ids if not isinstance(id, str)] == []

    def tour(self, vehicles: list[str], how: str) -> list[int]:
        run = self.platform.submit(self.folder / "tours.yaml", {"vehicles": vehicles, "how": how})
        return self.platform.result(run)["trips"]

    def reports(self, path: Path, count: int) -> Counter[str]:
        """Wait until `count` trucks have reported and no message is open, and return how often each has reported."""

        def have_reported() -> bool:
            assert self.platform.failed_messages() == []
            return path.exists() and len(path.read_text().split()) >= count

        until(have_reported, WITHIN_S)
        until(lambda: not any(self.platform.messages(state=state) for state in ("accepted", "working")))
        return Counter(path.read_text().split())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    home, folder = Home(tmp_path_factory.mktemp("cluster")), tmp_path_factory.mktemp("haulage")
    counted = tmp_path_factory.mktemp("counts") / "lines"
    for name, text in {"hauliers.py": AGENTS, "service.yaml": SERVICE, "tours.yaml": WORKFLOW}.items():
        (folder / name).write_text(text)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("PYTHONPATH", str(Path(__file__).with_name("counting")), prepend=os.pathsep)
        patch.setenv("COUNTED_IN", str(counted))
        try:
            with connect(home, start=True, options=LaunchOptions(nodes=2), idle_stop_s=0) as platform:
                platform.submit(folder / "service.yaml", {})
                yield Cluster(platform, home, folder, counted)
        finally:
            launcher.stop(home)


@pytest.mark.nightly
def test_durable_messages_share_their_ray_calls_and_syncs(cluster: Cluster, tmp_path: Path, thorough: bool):
    """Each message asks the broker for an event, waits for two entries of the audit log, and has two attempts."""
    for count in (1_000, 10_000) if thorough else (1_000,):
        keys, path = [f"resting{count}-{number}" for number in range(count)], tmp_path / str(count)
        cluster.counted.write_text("")
        cluster.send_each(keys, "rest", path=str(path))
        assert cluster.reports(path, count) == Counter(keys)
        lines = Counter(cluster.counted.read_text().split())
        assert 0 < lines["broker"] < count / 2, lines
        assert 0 < lines["audit"] < count / 2, lines
        assert 0 < lines["checkpoint"] + lines["run"] < 2 * count, lines
        assert 0 < lines["sync"] < 2 * count, lines


@pytest.mark.parametrize("shape", ["topic", "timers", "for_each"])
@pytest.mark.matrix(first=1)
def test_each_of_many_agents_does_its_work_once(cluster: Cluster, tmp_path: Path, shape: str, thorough: bool):
    count, platform, path = 10_000 if thorough else 300, cluster.platform, tmp_path / "reports"
    keys = [f"{shape}-{number}" for number in range(count)]
    if shape == "for_each":
        assert cluster.tour([f"van/{key}" for key in keys], "drive") == [1] * count
        return
    if shape == "topic":
        for key in keys:
            platform.subscribe("topic/roll-call", f"haulage.truck/{key}", "report")
        platform.send("topic/roll-call", {"path": str(path)})
    else:
        cluster.send_each(keys, "remind", path=str(path), at=time.time() + count / 150)
    assert cluster.reports(path, count) == Counter(keys)


def test_a_for_each_reaches_the_agents_of_a_service_without_a_refusal(cluster: Cluster):
    """The plan's trucks are twins of the service's, so each call is sent on to another address."""
    assert cluster.tour([f"truck/twin-{number}" for number in range(128)], "crawl") == [1] * 128
    log = b"".join(path.read_bytes() for path in (cluster.home.root / "audit").rglob("*") if path.is_file())
    assert (b'"agent.started"' in log, b'"border.refused"' in log) == (True, False)
