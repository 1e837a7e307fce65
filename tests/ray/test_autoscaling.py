"""Ray's autoscaler over processes of this machine: nodes come with the demand, go without it, and none outlives the platform."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from ray_kit import until

from aip.actors.launch import launcher, local_nodes
from aip.actors.launch.ray_head import LaunchOptions
from aip.actors.records import platform as record, processes
from aip.client import connect
from aip.governance.audit import log_path, read
from aip.storage.settings import Home
from aip.storage.settings.file import FILE

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

# One cell of 500 agents fits on each node.
OPTIONS = LaunchOptions(nodes_max=2, slots_per_node=600, node_idle_s=3.0)
FLEET = Path(__file__).parents[2] / "examples" / "fleet"
COMES_S = 150.0  # Two Ray nodes on a busy machine; a quiet one needs ten.

DEMAND = """
import ray, sys
ray.init(address=sys.argv[1], namespace="aip", log_to_driver=False)

@ray.remote(num_cpus=0, resources={"agent_slots": 600})
class Cell:
    def node(self):
        return ray.get_runtime_context().get_node_id()

cells = [Cell.remote() for _ in range(2)]
print(*ray.get([cell.node.remote() for cell in cells], timeout=150), flush=True)
sys.stdin.read()  # The cells live as long as this program.
"""


def demand(platform: record.PlatformRecord) -> subprocess.Popen[str]:
    """A program with two cells that have no room on one node."""
    return subprocess.Popen(
        [sys.executable, "-c", DEMAND, platform.address],
        env={**os.environ, **record.connect_environment(platform)},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        text=True,
    )


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Home]:
    """One platform for both tests. The second one ends it. Its cells end soon after their work."""
    home = Home(tmp_path_factory.mktemp("autoscaling"))
    (home.root / FILE).write_text("limits: {idle_pool_s: 5}")
    yield home
    assert launcher.stop(home).left == ()


def test_ray_accepts_the_configuration(tmp_path: Path) -> None:
    from ray.autoscaler.v2.instance_manager.config import AutoscalingConfig

    platform = record.PlatformRecord("ab" * 16, "", "/token", 0, 1.0, str(tmp_path))
    local_nodes.write_autoscaler_config(
        platform, LaunchOptions(nodes=1, nodes_max=5, slots_per_node=700, node_idle_s=90.0)
    )
    read = AutoscalingConfig(json.loads((tmp_path / "autoscaler.json").read_text()), skip_content_hash=True)
    node = read.get_node_type_configs()[local_nodes.NODE]
    assert (node.min_worker_nodes, node.max_worker_nodes, node.resources["agent_slots"]) == (1, 5, 700)
    assert read.get_idle_timeout_s() == 90.0
    assert read.disable_node_updaters()


MANY = """
apiVersion: aip/v3
kind: Plan
metadata: {name: many}
agents: {worker: {use: "workers:Worker", replicas: 700}}
tasks: {work: {agent: worker, capability: work}}
"""
WORKER = """
import asyncio
import aip

class Worker(aip.Agent):
    @aip.capability
    async def work(self) -> None:
        await asyncio.sleep(300)
"""


def test_all_nodes_of_a_run_are_requested_at_once_and_released_afterwards(home: Home, tmp_path: Path) -> None:
    (tmp_path / "workers.py").write_text(WORKER)
    (tmp_path / "plan.yaml").write_text(MANY)

    def told() -> list[tuple[str, Any]]:
        """The requests to the autoscaler, and the starts of cells."""
        entries = [
            one for one in read(log_path(home.audit)) if one["kind"] in ("node.asked", "process.started")
        ]
        return [
            (one["kind"], one["detail"].get("slots"))
            for one in entries
            if one["kind"] == "node.asked" or one["subject"].startswith("cell-")
        ]

    with connect(home, start=True, options=OPTIONS, idle_stop_s=0) as platform:
        assert record.nodes_of(platform.record) == []
        run = platform.submit(tmp_path / "plan.yaml", {})
        until(lambda: len(record.nodes_of(platform.record)) == 2, COMES_S)
        until(lambda: ("node.asked", 0) in told(), COMES_S)
        until(lambda: told().count(("process.started", None)) == 2, COMES_S)
        assert told()[0] == ("node.asked", 1_000)
        assert told().count(("node.asked", 0)) == 1, "taken back when there was room, and not asked for again"
        platform.cancel(run)
        until(lambda: not record.nodes_of(platform.record), COMES_S)
        assert platform.answers()


@pytest.mark.nightly
def test_a_platform_that_dies_while_nodes_come_leaves_none_behind(home: Home) -> None:
    platform = launcher.start(home, OPTIONS)
    with demand(platform) as program:
        coming = until(lambda: record.nodes_of(platform), COMES_S)
        born = processes.owned_processes(platform)
        psutil.Process(platform.pid).kill()
        stopped = launcher.stop(home, grace_s=2.0)
        program.kill()
    assert {node.pid for node in coming} <= {process.pid for process in born}
    assert stopped.left == ()
    assert not any(processes.is_alive(process) for process in born)
    assert not Path(platform.temp_dir).exists()


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_ten_thousand_open_calls_bring_nodes_and_succeed_in_one_attempt(tmp_path: Path) -> None:
    """N12. The first run begins without a node. The second shows that each truck has kept its one trip."""
    home, plan = Home(tmp_path / "home"), shutil.copytree(FLEET, tmp_path / "fleet") / "plan.yaml"
    plan.write_text(plan.read_text() + "defaults: {retry: {attempts: 1}}\n")

    def cell_states() -> list[str]:
        pools = [one for one in platform.status()["tree"]["children"] if one["name"].startswith("pool-")]
        return [cell["state"] for pool in pools for cell in pool["children"]]

    try:
        with connect(home, start=True, options=LaunchOptions(nodes_max=2), idle_stop_s=0) as platform:
            for trips in (10_000, 20_000):
                assert platform.result(platform.submit(plan, {"trucks": 1_000}))["trips"] == trips
            until(lambda: len(record.nodes_of(platform.record)) == 2, COMES_S)
            until(lambda: set(cell_states()) == {"running"}, COMES_S)
    finally:
        launcher.stop(home)
