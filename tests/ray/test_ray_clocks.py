"""Nodes whose clocks are wrong, as every Python program there sees them: the platform has one time all the same."""

from __future__ import annotations

import itertools
import shutil
import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from ray_kit import until

from aip.actors.launch import launcher, local_nodes
from aip.actors.launch.ray_head import LaunchOptions, import_path
from aip.client import Platform, connect
from aip.errors import DeadlineExceeded
from aip.governance.audit.segments import log_path, read
from aip.storage.settings import Home

AGENTS = Path(__file__).parent / "agents_clock"
CLOCK = Path(__file__).parents[2] / "scripts" / "cluster" / "clock"
OFF_S = {"right": 0, "late": -90, "early": 3600}  # Beyond what seals and deadlines of seconds forgive.
READ_WITHIN_S = (
    40.0  # Less than half of what any two of them are apart, and more than an answer takes anywhere.
)

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Platform]:
    home = Home(tmp_path_factory.mktemp("clocks"))
    with connect(home, start=True, options=LaunchOptions(agent_slots=0), idle_stop_s=0) as platform:
        yield platform
    assert launcher.stop(home).left == ()


@pytest.fixture(scope="module")
def watches(cluster: Platform, tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """An agent on each of three nodes, by what is the matter with the clock there."""
    found = {}
    for name, off_s in OFF_S.items():
        set_ahead = tmp_path_factory.mktemp("clock") / name
        set_ahead.write_text(str(off_s))
        environment = {"LAB_CLOCK": str(set_ahead), "PYTHONPATH": import_path(str(CLOCK))}
        local_nodes.start(cluster.record, LaunchOptions(slots_per_node=600), environment=environment)
        folder = tmp_path_factory.mktemp("code") / "agents"
        shutil.copytree(AGENTS, folder)
        # Another version, another pool: the one before has filled its node.
        (folder / "VERSION").write_text(name)
        found[name] = cluster.deploy(folder, "agents:Watch/one")
        read_s = cluster.call(found[name], "read", timeout_s=200.0)
        assert read_s - time.time() == pytest.approx(off_s, abs=READ_WITHIN_S)
    return found


def test_agents_ask_each_other_across_clocks(cluster: Platform, watches: dict[str, str]) -> None:
    for asker, asked in itertools.permutations(watches, 2):
        read_s = cluster.call(watches[asker], "ask", {"target": watches[asked]})
        assert read_s - time.time() == pytest.approx(OFF_S[asked], abs=READ_WITHIN_S), (asker, asked)


def test_deadlines_hold_across_skewed_clocks(cluster: Platform, watches: dict[str, str]) -> None:
    """N8."""
    for name, watch in watches.items():
        began_s = time.monotonic()
        with pytest.raises(DeadlineExceeded):
            cluster.call(watch, "sleep", {"seconds": 3600.0}, timeout_s=3.0)
        assert 2.9 < time.monotonic() - began_s < -OFF_S["late"], name


def test_effects_run_on_nodes_with_skewed_clocks(cluster: Platform, watches: dict[str, str]) -> None:
    assert [cluster.call(watch, "publish", {"text": name}) for name, watch in watches.items()] == list(OFF_S)


def test_nodes_with_clock_skew_are_reported(cluster: Platform, watches: dict[str, str]) -> None:
    told = until(lambda: len(found := cluster.status()["clocks_off"]) == 2 and found)
    assert sorted(round(ahead_s, -1) for ahead_s in told.values()) == [-90, 3600]
    log = log_path(cluster.home.audit)
    noted = until(lambda: {entry["subject"] for entry in read(log) if entry["kind"] == "clock.off"})
    assert noted == set(told)
