"""One platform on several nodes: messages and kill orders cross nodes, and agents of a lost node restart elsewhere."""

from __future__ import annotations

import json
import os
import shutil
import signal
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from ray_kit import AGENTS, CommandLine, at_work, local_node, pids, send_away, until

from aip.actors.launch import launcher, local_nodes
from aip.actors.launch.ray_head import LaunchOptions
from aip.client import Platform, connect
from aip.errors import AgentLost, AIPError, Denied, Killed
from aip.governance.audit import log_path
from aip.governance.audit.signed_log import witness_verifiers
from aip.secret import keep_in_file
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

OPTIONS = LaunchOptions(nodes=2, slots_per_node=600)  # One shared cell of 500 agents fits on each.


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Platform]:
    home = Home(tmp_path_factory.mktemp("cluster"))
    with connect(home, start=True, options=OPTIONS, idle_stop_s=0) as platform:
        yield platform
    assert launcher.stop(home).left == ()


@pytest.fixture(scope="module")
def pair(cluster: Platform, tmp_path_factory: pytest.TempPathFactory) -> tuple[str, str]:
    """Two agents of two versions of one code, so of two pools, so on two nodes."""
    other = tmp_path_factory.mktemp("code") / "agents"
    shutil.copytree(AGENTS, other)
    (other / "VERSION").write_text("another")
    return cluster.deploy(AGENTS, "agents:Counter/here"), cluster.deploy(other, "agents:Counter/there")


def node_of(cluster: Platform, address: str) -> str:
    cell = cluster.agent(address)["cell"]
    cells = [one for pool in cluster.ask("orchestrator", "membership")["pools"].values() for one in pool]
    return next(one["node"] for one in cells if one["cell_id"] == cell)


def test_agents_of_two_nodes_talk_and_a_client_reaches_both(cluster: Platform, pair: tuple[str, str]) -> None:
    """N1."""
    here, there = pair
    assert cluster.call(here, "add", {"amount": 1}) == 1
    ask = {"target": there, "capability": "add", "arguments": {"amount": 2}}
    assert cluster.call(here, "ask", ask) == 2
    nodes = {node_of(cluster, address) for address in pair}
    assert len(nodes) == 2
    assert "node-0" not in nodes, "with other nodes the control node has no agents"
    assert nodes < set(cluster.status()["nodes"])


def told(cluster: Platform, node: str) -> dict[tuple[str, str], float]:
    return {(name, label): value for name, value, label in cluster.metrics()[node]}


def test_each_node_reports_its_metrics_and_process_costs(cluster: Platform, pair: tuple[str, str]) -> None:
    for address in pair:
        cluster.call(address, "add", {"amount": 0})
        cell, node = cluster.agent(address)["cell"], node_of(cluster, address)
        (found,) = until(lambda cell=cell: [one for one in cluster.processes() if one["process"] == cell])
        assert (found["node"], found["memory_bytes"] > 0) == (node, True)
        until(lambda node=node: told(cluster, node)["aip_agents", ""] >= 1)
        assert told(cluster, node)["aip_processes", "cell"] == 1
    assert len(set(cluster.exporters().values())) == 3


@pytest.mark.nightly
def test_status_lists_every_node_without_waiting_for_a_frozen_one(
    cluster: Platform, pair: tuple[str, str]
) -> None:
    def node(name: str) -> dict[str, Any]:
        found: dict[str, Any] = cluster.status()["nodes"][name]
        return found

    for address in pair:
        cluster.call(address, "add", {"amount": 0})
        name = node_of(cluster, address)
        until(lambda name=name: node(name)["agents"] >= 1)
        assert (node(name)["state"], node(name)["lease"], node(name)["cells"]) == ("answers", "holds", 1)
        assert node(name)["memory_bytes"] > 20 * 2**20
    assert (node("node-0")["lease"], node("node-0")["cells"]) == ("not needed", 0)
    agent = pids(cluster)[name]
    os.kill(agent, signal.SIGSTOP)
    try:
        until(lambda: node(name)["state"] == "silent")
        assert node(name)["lease"] == "lapsed"
        assert name not in cluster.metrics(), "nobody waits for it"
    finally:
        with suppress(ProcessLookupError):  # On a slow machine it has been replaced meanwhile.
            os.kill(agent, signal.SIGCONT)
    until(lambda: node(name)["state"] == "answers")


@pytest.mark.nightly
def test_the_frozen_agent_of_another_node_is_replaced(cluster: Platform, pair: tuple[str, str]) -> None:
    cluster.call(pair[0], "add", {"amount": 0})
    name = node_of(cluster, pair[0])
    agent = until(lambda: pids(cluster).get(name))
    os.kill(agent, signal.SIGSTOP)
    until(lambda: pids(cluster).get(name) not in (None, agent))
    until(lambda: cluster.status()["nodes"][name]["state"] == "answers")


def test_every_node_witnesses_the_audit_log(cluster: Platform, pair: tuple[str, str]) -> None:
    log = log_path(cluster.home.audit)
    until(lambda: len(witness_verifiers(log)) >= len(cluster.status()["nodes"]) == 3)


def test_errors_cross_nodes_typed(cluster: Platform, pair: tuple[str, str]) -> None:
    here, there = pair
    with pytest.raises(AIPError) as caught:
        cluster.call(here, "ask", {"target": there, "capability": "fail", "arguments": {}})
    assert caught.value.details["code"] == "test.short"


def test_kill_order_and_its_lift_apply_on_every_node(cluster: Platform, pair: tuple[str, str]) -> None:
    for address in pair:
        assert cluster.call(address, "add", {"amount": 0}) >= 0
    for address in pair:
        cluster.kill(address, "a test")
        with pytest.raises(Killed):
            cluster.call(address, "add", {"amount": 1}, timeout_s=60.0)
        cluster.lift(address)
        until(lambda address=address: answers(cluster, address))


def answers(cluster: Platform, address: str) -> bool:
    try:
        return cluster.call(address, "add", {"amount": 0}, timeout_s=60.0) is not None
    except Killed, Denied:  # The policy reads the order too, and may be the last to see it.
        return False


def test_a_reloaded_policy_decides_the_next_call_on_every_node(
    cluster: Platform, pair: tuple[str, str], tmp_path: Path
) -> None:
    """N3."""
    aip = CommandLine(cluster.home)
    assert all(answers(cluster, address) for address in pair)
    (rules := tmp_path / "rules.yaml").write_text("rules: [{capability: add, then: deny}]")
    try:
        assert aip.json("policy", "reload", rules)["pending"] == []
        assert not any(answers(cluster, address) for address in pair)
    finally:
        assert aip.json("policy", "rollback")["pending"] == []
    assert all(answers(cluster, address) for address in pair)


@pytest.mark.nightly
def test_output_of_agents_on_other_nodes_is_in_the_run_log(cluster: Platform, tmp_path: Path) -> None:
    (tmp_path / "agents.py").write_text(
        "import aip\n\n\nclass Talker(aip.Agent):\n"
        "    @aip.capability\n    async def say(self, text: str) -> str:\n        print(text)\n        return text\n"
    )
    (tmp_path / "plan.yaml").write_text(
        "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: talk}\nagents: {talker: {use: agents:Talker}}\n"
        "tasks: {say: {agent: talker, capability: say, with: {text: from afar}}}\n"
    )
    # A cell of this code wants 500 of the 100 slots that are left on each node: room is made as people make it.
    local_nodes.start(cluster.record, OPTIONS)
    run = cluster.submit(tmp_path / "plan.yaml", {})
    assert [view["state"] for view in cluster.watch(run)][-1] == "succeeded"
    until(lambda: any(line["text"] == "from afar" for line in cluster.logs(run)))


@pytest.mark.nightly
def test_agent_on_another_node_has_the_platforms_secrets(cluster: Platform, tmp_path: Path) -> None:
    keep_in_file("DOOR", "sesame", cluster.home)
    (tmp_path / "agents.py").write_text(
        "import aip\nimport aip.secret\n\n\nclass Porter(aip.Agent):\n"
        "    @aip.capability\n    def knock(self) -> bool:\n"
        "        return aip.secret.resolve('secret:DOOR') == 'sesame'\n\n"
        "    @aip.capability\n    async def ring(self) -> bool:\n"
        "        return aip.secret.resolve('secret:DOOR') == 'sesame'\n"
    )
    (tmp_path / "plan.yaml").write_text(
        "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: porter}\n"
        "agents: {porter: {use: agents:Porter, density: 40}}\n"
        "tasks:\n  knock: {agent: porter, capability: knock}\n  ring: {agent: porter, capability: ring}\n"
        "outputs: {both: '${{ tasks.knock.output && tasks.ring.output }}'}\n"
    )
    run = cluster.submit(tmp_path / "plan.yaml", {})
    *_, view = cluster.watch(run)
    assert (view["state"], view["outputs"]) == ("succeeded", {"both": True})


def test_a_node_that_cannot_prove_its_image_gets_no_key(cluster: Platform, tmp_path: Path) -> None:
    """N10."""
    settings = cluster.home.root / "aip.yaml"
    settings.write_text("nodes: {vault: {attest: rules.yaml}}")
    (tmp_path / "agents.py").write_text(
        "import aip\n\n\nclass Here(aip.Agent):\n"
        "    @aip.capability\n    async def say(self) -> str:\n        return 'here'\n"
    )
    (tmp_path / "plan.yaml").write_text(
        "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: vault}\n"
        "agents: {a: {use: agents:Here, node: vault, density: 5}}\ntasks: {a: {agent: a, capability: say}}\n"
    )
    (vault,) = local_nodes.start(cluster.record, OPTIONS, resources={"agent_slots": 0, "vault_slots": 5})
    try:
        run = cluster.submit(tmp_path / "plan.yaml", {})
        (reason,) = until(lambda: cluster.status()["nodes_refused"]).values()
        assert "gives no evidence" in reason
        assert list(Path(vault.folder).rglob("*.key")) == []
        cluster.cancel(run)
    finally:
        settings.unlink()
        local_nodes.kill(cluster.record, vault)


@pytest.mark.nightly
def test_agent_on_another_node_reads_its_run_from_the_control_node(cluster: Platform, tmp_path: Path) -> None:
    (tmp_path / "agents.py").write_text(
        "import aip\n\n\nclass Asker(aip.Agent):\n"
        "    @aip.capability\n    async def ask(self, ctx: aip.Context) -> dict:\n"
        "        told = await ctx.call('records', 'run.history')\n"
        "        return {'run': told['view']['run'], 'tasks': sorted(told['view']['tasks'])}\n"
    )
    (tmp_path / "plan.yaml").write_text(
        "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: ask}\n"
        "agents: {asker: {use: agents:Asker, density: 20}, records: {use: 'aip.records:Records'}}\n"
        "tasks: {ask: {agent: asker, capability: ask}}\noutputs: {told: '${{ tasks.ask.output }}'}\n"
    )
    run = cluster.submit(tmp_path / "plan.yaml", {})
    *_, view = cluster.watch(run)
    assert view["outputs"] == {"told": {"run": run, "tasks": ["ask"]}}, view["tasks"]


@pytest.mark.nightly
def test_agents_live_on_the_kind_of_node_they_name_and_together(cluster: Platform, tmp_path: Path) -> None:
    """N9. Two cells, each more than half of a node: by itself Ray would give them a node each."""
    (tmp_path / "agents.py").write_text(
        "import os\n\nimport aip\n\n\nclass Here(aip.Agent):\n"
        "    @aip.capability\n    async def node(self) -> str:\n        return os.environ['AIP_NODE_NUMBER']\n"
    )
    (tmp_path / "plan.yaml").write_text(
        "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: place}\ntogether: true\nagents:\n"
        "  a: {use: agents:Here, node: edge, density: 400}\n"
        "  b: {use: agents:Here, node: edge, density: 350}\n"
        "tasks:\n  a: {agent: a, capability: node}\n  b: {agent: b, capability: node}\n"
        "outputs: {a: '${{ tasks.a.output }}', b: '${{ tasks.b.output }}'}\n"
    )

    def where() -> int:
        run = cluster.submit(tmp_path / "plan.yaml", {})
        *_, view = cluster.watch(run)
        a, b = int(view["outputs"]["a"]), int(view["outputs"]["b"])
        assert a == b, "they are together"
        return a

    with pytest.raises(AIPError) as caught:
        where()
    assert caught.value.code == "user.unavailable.node"
    room = {"agent_slots": 0, "edge_slots": 760}
    edge = {node.number: node for node in local_nodes.start(cluster.record, OPTIONS, 2, resources=room)}
    first = where()
    local_nodes.kill(cluster.record, edge.pop(first))
    assert {where()} == edge.keys(), "both have moved, to the other edge node"


@pytest.mark.nightly
def test_draining_a_busy_node_moves_its_agents(cluster: Platform, pair: tuple[str, str]) -> None:
    """N7."""
    keeper = cluster.deploy(AGENTS, "agents:Keeper/ada")
    assert cluster.call(keeper, "hear", {"number": 0}) == [0]
    node = node_of(cluster, keeper)
    local_nodes.start(cluster.record, OPTIONS)
    with ThreadPoolExecutor(10) as pool:
        slow = pool.submit(cluster.call, keeper, "hear", {"number": 1, "seconds": 5.0}, timeout_s=200.0)
        at_work(cluster, "/ada")
        calls = [
            pool.submit(cluster.call, keeper, "hear", {"number": number}, timeout_s=200.0)
            for number in range(2, 10)
        ]
        send_away(cluster.record, node)
        until(lambda: cluster.status()["nodes"].get(node, {"state": "lost"})["state"] == "lost", 200.0)
        assert slow.result() == [0, 1]
        assert max(len(call.result()) for call in calls) == 10
    assert sorted(cluster.call(keeper, "hear", {"number": 10})) == list(range(11))
    assert node_of(cluster, keeper) != node


@pytest.mark.nightly
def test_a_lost_node_costs_no_checkpoint(cluster: Platform, pair: tuple[str, str]) -> None:
    """N6."""
    here, _ = pair
    value = cluster.call(here, "add", {"amount": 5})
    lost = node_of(cluster, here)
    local_nodes.kill(cluster.record, local_node(cluster.record, lost.removeprefix("node-")))
    local_nodes.start(cluster.record, OPTIONS)
    until(lambda: cluster.status()["nodes"][lost]["state"] == "lost")
    assert cluster.call(here, "add", {"amount": 0}, timeout_s=200.0) == value
    assert node_of(cluster, here) != lost


@pytest.mark.nightly
def test_the_console_shows_two_nodes_of_which_one_dies(cluster: Platform, pair: tuple[str, str]) -> None:
    sync_api = pytest.importorskip("playwright.sync_api")
    if not (
        chromium := shutil.which("chromium")
        or shutil.which("chromium-browser")
        or shutil.which("google-chrome")
    ):
        pytest.skip("there is no Chromium on this machine")
    for address in pair:
        cluster.call(address, "add", {"amount": 0}, timeout_s=200.0)
    dying, living = (node_of(cluster, address) for address in pair)
    command = [sys.executable, "-P", "-m", "aip.cli", "console", "--no-browser", "--port", "0"]
    environment = {**os.environ, "AIP_HOME": str(cluster.home.root), "AIP_CONTEXT": "local"}
    with (
        sync_api.sync_playwright() as playwright,
        subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, text=True) as serving,
    ):
        try:
            page = playwright.chromium.launch(
                executable_path=chromium, chromium_sandbox=os.getuid() != 0
            ).new_page()
            page.goto(serving.stdout.readline().strip())

            def shows(label: str, text: str) -> None:
                sync_api.expect(page.get_by_label(label)).to_contain_text(text, timeout=120_000)

            shows("Nodes", f"{dying} answers")
            shows("Nodes", f"{living} answers")
            local_nodes.kill(cluster.record, local_node(cluster.record, dying.removeprefix("node-")))
            shows("Problems", f"{dying} is lost")
            shows("Nodes", f"{dying} lost for")
            shows("Nodes", f"{living} answers")
            page.screenshot(path="/tmp/home-nodes.png", full_page=True)  # SHOT
            page.get_by_role("button", name="Stop…").click()
            page.fill("dialog [name=agent]", "nobody")
            page.get_by_role("button", name="Stop now").click()
            sync_api.expect(page.get_by_role("alert")).to_contain_text(
                f"{dying} cannot be reached", timeout=120_000
            )
            page.get_by_role("button", name="Lift the order on nobody").click()
            page.get_by_role("dialog").get_by_role("button", name="Lift the order").click()
            page.get_by_text("The order on nobody is lifted").wait_for()
        finally:
            serving.send_signal(signal.SIGINT)
    local_nodes.start(cluster.record, OPTIONS)


@pytest.mark.nightly
def test_a_run_that_needs_a_larger_node_says_so_and_waits_for_one_alone(cluster, tmp_path, caplog) -> None:
    (tmp_path / "agents.py").write_text(
        "import aip\n\n\nclass Large(aip.Agent):\n"
        "    @aip.capability\n    async def work(self) -> str:\n        return 'done'\n"
    )
    (tmp_path / "plan.yaml").write_text(
        "apiVersion: aip/v3\nkind: Plan\nmetadata: {name: large}\n"
        "agents:\n  large: {use: agents:Large, density: 7000}\n"
        "tasks:\n  work: {agent: large, capability: work}\n"
    )
    run = cluster.submit(tmp_path / "plan.yaml", {})
    (line,) = cluster.logs(run)
    assert "they want 7000 slots on one node, and the largest has 600" in line["text"]
    assert line["text"] in caplog.text
    assert line["text"] in " ".join(CommandLine(cluster.home)("run", "show", run).split())
    plan = (tmp_path / "plan.yaml").read_text()
    (tmp_path / "later.yaml").write_text(plan.replace("7000", "10").replace("name: large", "name: later"))
    assert cluster.result(cluster.submit(tmp_path / "later.yaml", {})) is not None
    (tmp_path / "durable.yaml").write_text(plan.replace("name: large", "name: other"))
    cancelled = cluster.submit(tmp_path / "durable.yaml", {})
    until(lambda: cluster.run(cancelled)["tasks"].get("work", {}).get("state") == "running")
    cluster.cancel(cancelled)
    until(lambda: cluster.run(cancelled)["state"] == "cancelled")
    until(lambda: '"starting"' not in json.dumps(cluster.status()["tree"]))
    local_nodes.start(cluster.record, OPTIONS, 1, resources={"agent_slots": 7000})
    *_, view = cluster.watch(run)
    assert view["state"] == "succeeded"


def test_new_cells_avoid_a_node_under_a_kill_order(tmp_path: Path) -> None:
    home, options = Home(tmp_path / "home"), LaunchOptions(nodes=2, slots_per_node=2_000)

    def started(version: str) -> str:
        shutil.copytree(AGENTS, tmp_path / version)
        (tmp_path / version / "VERSION").write_text(version)
        address = platform.deploy(tmp_path / version, "agents:Counter/a")
        assert platform.call(address, "add", {"amount": 1}, timeout_s=60.0) >= 1
        return node_of(platform, address)

    try:
        with connect(home, start=True, options=options, idle_stop_s=0) as platform:
            platform.kill(f"node:{(stopped := started('one'))}", "a test")
            assert stopped not in {started("two"), started("three")}
    finally:
        launcher.stop(home)


def test_a_call_after_the_death_of_a_node_waits_for_another_and_one_that_had_begun_fails(
    tmp_path: Path,
) -> None:
    """D5, N6."""
    home = Home(tmp_path / "home")
    try:
        with (
            connect(home, start=True, options=OPTIONS, idle_stop_s=0) as platform,
            ThreadPoolExecutor(1) as thread,
        ):
            keeper, counter = (
                platform.deploy(AGENTS, f"agents:{name}") for name in ("Keeper/ada", "Counter/new")
            )
            begun = thread.submit(
                platform.call, keeper, "hear", {"number": 1, "seconds": 300.0}, timeout_s=200.0
            )
            at_work(platform, "/ada")
            dead = node_of(platform, keeper)
            local_nodes.kill(platform.record, local_node(platform.record, dead.removeprefix("node-")))
            # The first call may leave on the old connection, before its sender has seen that end. Its failure reveals the end.
            with suppress(AgentLost):
                platform.call(counter, "add", {"amount": 0}, timeout_s=200.0)
            assert platform.call(counter, "add", {"amount": 1}, timeout_s=200.0) == 1
            with pytest.raises(AgentLost):
                begun.result()
    finally:
        launcher.stop(home)
