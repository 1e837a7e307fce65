"""The README's plan of many agents, with 10,000 open calls and default settings."""

from pathlib import Path

import pytest
import yaml
from ray_kit import local_node, until

import aip
from aip.actors.launch import launcher, local_nodes
from aip.actors.launch.ray_head import LaunchOptions
from aip.client import connect
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

PLAN = Path(__file__).parents[2] / "examples" / "fleet" / "plan.yaml"
TRUCKS = 10_000


@pytest.fixture
def one_attempt(tmp_path):
    """The example without retries, which would hide the calls that overload has failed."""
    (folder := tmp_path / "fleet").mkdir()
    # In the tests' own process, the name `agents` belongs to OpenAI's SDK.
    (folder / "trucks.py").write_text(PLAN.with_name("agents.py").read_text())
    plan = yaml.safe_load(
        PLAN.read_text().replace("agents:D", "trucks:D").replace("agents:T", "trucks:T")
    ) | {"defaults": {"retry": {"attempts": 1}}}
    (folder / "plan.yaml").write_text(yaml.safe_dump(plan))
    return folder / "plan.yaml"


@pytest.fixture
def two_nodes(tmp_path):
    home = Home(tmp_path / "home")
    with connect(home, start=True, options=LaunchOptions(nodes=2), idle_stop_s=0) as platform:
        yield platform
    assert launcher.stop(home).left == ()


@pytest.fixture
def embedded(tmp_path, one_attempt):
    with aip.embed(one_attempt, home=tmp_path / "home") as platform:
        yield platform


def trips(platform, run):
    return platform.result(run)["trips"]


@pytest.mark.parametrize("host", ["two_nodes", "embedded"])
@pytest.mark.matrix(first=1)
def test_each_of_ten_thousand_trucks_counts_its_trips_from_run_to_run(host, one_attempt, thorough, request):
    platform, runs = request.getfixturevalue(host), 4 if thorough else 2
    totals = [trips(platform, platform.submit(one_attempt, {})) for _ in range(runs)]
    assert totals == [TRUCKS * number for number in range(1, runs + 1)]


@pytest.mark.nightly
@pytest.mark.parametrize("victim", [min, max], ids=["the emptier node", "the fuller node"])
def test_each_trip_counts_once_although_a_node_is_killed_halfway(victim, two_nodes):
    def agents():
        nodes = two_nodes.status()["nodes"]
        return {name: node.get("agents", 0) for name, node in nodes.items() if name != "node-0"}

    run = two_nodes.submit(PLAN, {})
    counts = until(lambda: sum((counts := agents()).values()) >= TRUCKS / 2 and counts)
    assert two_nodes.run(run)["state"] == "running"
    lost = victim(counts, key=counts.get)
    local_nodes.kill(two_nodes.record, local_node(two_nodes.record, lost.removeprefix("node-")))
    assert trips(two_nodes, run) == TRUCKS
    assert trips(two_nodes, two_nodes.submit(PLAN, {})) == 2 * TRUCKS
