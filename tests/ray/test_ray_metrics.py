"""Metrics of the real platform: what happened in any process is in the sums, and Ray's exporter has the same."""

from __future__ import annotations

import json
import urllib.request
from pathlib import Path

import pytest
from ray_kit import AGENTS, kill9, pids, until

from aip.actors.launch import launcher
from aip.actors.launch.ray_head import session_port
from aip.client import connect
from aip.errors import AIPError, PlatformUnavailable
from aip.storage.settings import Home
from aip.telemetry.metrics import metric_of

pytestmark = pytest.mark.ray
SCRAPED_WITHIN_S = 45.0  # Ray's agent takes what there is every 10 s.


def sums(platform) -> dict[tuple[str, str], float]:
    (measures,) = until(platform.metrics).values()
    return {(name, label): value for name, value, label in measures}


def test_calls_agents_spending_and_lost_processes_are_counted(platform, deploy):
    before = sums(platform)

    def grew(name: str, label: str = "") -> float:
        return sums(platform).get((name, label), 0) - before.get((name, label), 0)

    address = deploy("agents:Counter/counted")
    for _ in range(5):
        platform.call(address, "add", {"amount": 1})
    with pytest.raises(AIPError):
        platform.call(address, "fail")
    run = platform.submit(AGENTS / "paid.yaml", {})
    assert list(platform.watch(run))[-1]["state"] == "succeeded"
    until(lambda: grew("aip_spent_total", "tokens") == 10 * 10)
    until(lambda: grew("aip_runs_ended_total", "succeeded") >= 1)
    until(lambda: grew("aip_turn_seconds_count") >= 7 and grew("aip_agents_started_total") >= 2)
    platform.call(address, "where")  # An idle agent may have left its cell meanwhile.
    cell = platform.agent(address)["cell"]
    kill9(pids(platform)[cell])
    until(lambda: grew("aip_processes_lost_total", "cell") >= 1)
    assert grew("aip_turn_seconds_count") >= 7, "what an ended process counted stays counted"


def test_aip_top_reports_the_memory_of_each_cell(platform, deploy):
    address = deploy("agents:Counter/costly")
    platform.call(address, "add", {"amount": 1})
    cell = platform.agent(address)["cell"]
    pid = pids(platform)[cell]
    (found,) = until(lambda: [one for one in platform.processes() if one["pid"] == pid])
    assert (found["process"], found["node"]) == (cell, "node-0")
    assert found["memory_bytes"] > 20 * 2**20


def test_ray_exports_the_same_series(platform):
    port = session_port(platform.record.temp_dir, "metrics_export_port")

    def scraped() -> set[str]:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/metrics") as answer:
            lines = answer.read().decode().splitlines()
        return {line.partition("{")[0].removeprefix("ray_") for line in lines if line.startswith("ray_aip_")}

    told = {name for name, _ in sums(platform)}
    assert until(lambda: told <= scraped(), SCRAPED_WITHIN_S)
    assert all(metric_of(name) for name in scraped())


def test_a_warning_of_an_agent_is_a_json_line_in_the_log_of_its_process(platform, tmp_path):
    (tmp_path / "worried.py").write_text(
        "import aip, logging\n\n\nclass Worried(aip.Agent):\n    @aip.capability\n    async def worry(self) -> None:\n"
        "        logging.getLogger('mine').warning('it rains')\n"
    )
    address = platform.deploy(tmp_path, "worried:Worried/1")
    platform.call(address, "worry")

    def lines() -> list[str]:
        logs = Path(platform.record.temp_dir).glob("r/session_2*/logs/worker-*.err")
        return [line for log in logs for line in log.read_text().splitlines() if "it rains" in line]

    (found,) = map(json.loads, until(lines))  # Ray writes it a moment later.
    assert (found["agent"], found["node"], found["logger"]) == (address, "node-0", "mine")
    assert found["process"] == platform.agent(address)["cell"]


@pytest.mark.nightly
@pytest.mark.apart
@pytest.mark.slow
def test_who_only_looks_does_not_keep_an_idle_platform_up(tmp_path_factory):
    home = Home(tmp_path_factory.mktemp("idle"))

    def looked() -> bool:
        try:
            platform.metrics()
            platform.status()
        except PlatformUnavailable:
            return False
        return True

    with connect(home, start=True, idle_stop_s=5.0) as platform:
        until(lambda: not looked())
    until(lambda: launcher.find(home) is None)
    assert launcher.stop(home).left == ()
