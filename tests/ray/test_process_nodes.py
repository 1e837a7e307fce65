"""A platform with several Ray nodes on one machine: actors live on each, one dies like a machine, another joins."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import textwrap
from collections.abc import Iterator
from pathlib import Path

import psutil
import pytest
from ray_kit import local_node

from aip.actors.launch import launcher, local_nodes, ray_head
from aip.actors.records import processes
from aip.actors.records.platform import PlatformRecord, connect_environment, nodes_of, read_record
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

DEATH_SEEN_S = 200.0  # Ray looks every 3 s and forgives 5 misses.


@pytest.fixture(scope="module")
def home(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Home]:
    home = Home(tmp_path_factory.mktemp("nodes"))
    launcher.start(home, ray_head.LaunchOptions(nodes=2, slots_per_node=1000))
    yield home
    assert launcher.stop(home).left == ()


@pytest.fixture
def platform(home: Home) -> PlatformRecord:
    running = launcher.find(home)
    assert running is not None
    return running


def drive(platform: PlatformRecord, code: str) -> dict[str, dict[str, str]]:
    """The JSON output of a driver program. Its code can call `place(name)` for the node of a detached actor."""
    program = f"""
        import json, os, time, ray
        ray.init(address={platform.address!r}, namespace="aip", log_to_driver=False)

        @ray.remote(num_cpus=0, lifetime="detached", resources={{"agent_slots": 600}})
        class Cell:
            def where(self):
                environment = {{key: os.environ.get(key, "") for key in ("AIP_HOME", "AIP_NODE_NUMBER")}}
                return environment | {{"node": ray.get_runtime_context().get_node_id(), "pid": str(os.getpid())}}

        def place(name):
            return ray.get(Cell.options(name=name, get_if_exists=True).remote().where.remote(), timeout=200)
        """
    done = subprocess.run(
        [sys.executable, "-c", textwrap.dedent(program) + textwrap.dedent(code)],
        env={**os.environ, **connect_environment(platform), "AIP_HOME": "/of/the/driver"},
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    assert done.returncode == 0, done.stderr
    printed: dict[str, dict[str, str]] = json.loads(
        done.stdout.splitlines()[-1]
    )  # Before it, what Ray has to say.
    return printed


def test_actors_go_to_the_further_nodes_and_know_nothing_of_the_heads_home(
    platform: PlatformRecord,
) -> None:
    placed = drive(platform, "print(json.dumps({name: place(name) for name in ('a', 'b')}))")
    nodes = nodes_of(platform)
    assert {actor["node"] for actor in placed.values()} == {node.node_id for node in nodes}
    assert {actor["AIP_NODE_NUMBER"] for actor in placed.values()} == {"1", "2"}
    assert {actor["AIP_HOME"] for actor in placed.values()} == {""}


def test_nodes_listen_only_on_loopback(platform: PlatformRecord) -> None:
    listening = [
        connection.laddr.ip
        for node in nodes_of(platform)
        for process in processes.of_node(platform, node)
        for connection in process.net_connections("inet")
        if connection.status == psutil.CONN_LISTEN
    ]
    assert listening
    assert set(listening) <= {"127.0.0.1", "::ffff:127.0.0.1", "::1"}


@pytest.mark.nightly  # Ray takes its time to see it.
def test_dead_node_loses_its_actors_and_a_new_node_replaces_it(home: Home, platform: PlatformRecord) -> None:
    before = drive(platform, "print(json.dumps({name: place(name) for name in ('a', 'b')}))")
    victim = local_node(platform, before["a"]["node"])
    theirs = processes.of_node(platform, victim)
    assert int(before["a"]["pid"]) in {process.pid for process in theirs}

    local_nodes.kill(platform, victim)

    assert not any(processes.is_alive(process) for process in theirs)
    assert not Path(victim.folder).exists()
    assert psutil.pid_exists(int(before["b"]["pid"])), "its neighbour is another machine"
    (new,) = launcher.add_nodes(home, options=ray_head.LaunchOptions(slots_per_node=1000))
    after = drive(
        platform,
        f"""
        deadline = time.monotonic() + {DEATH_SEEN_S}
        while any(node["Alive"] and node["NodeID"] == {victim.node_id!r} for node in ray.nodes()):
            assert time.monotonic() < deadline, "Ray did not see the node die"
            time.sleep(0.2)
        print(json.dumps({{name: place(name) for name in ("a", "b")}}))
        """,
    )
    assert after["b"] == before["b"]
    assert after["a"]["node"] == new.node_id


def test_with_the_head_killed_every_node_still_ends_with_the_platform(home: Home) -> None:
    record = read_record(home)
    assert record is not None
    before = processes.owned_processes(record)
    psutil.Process(record.pid).kill()
    for node in nodes_of(record):
        psutil.Process(node.pid).kill()
    stopped = launcher.stop(home)
    assert stopped.left == ()
    assert not any(processes.is_alive(process) for process in before)
    assert not Path(record.temp_dir).exists()
