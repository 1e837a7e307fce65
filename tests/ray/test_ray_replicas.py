"""A platform with three replicas: members die, the majority is lost, and the home is restored (semantics C1 to C7).

The tests share a platform, whose start takes many seconds. The one that restores it comes last.
"""

from __future__ import annotations

import os
import shutil
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
from ray_kit import AGENTS, CommandLine, contents, kill9, local_node, pids, until

from aip.actors.launch import launcher, local_nodes
from aip.actors.launch.ray_head import LaunchOptions
from aip.actors.records import processes
from aip.client import connect
from aip.consensus.file_table import Superseded
from aip.errors import NoMajority, NotFound, UsageError
from aip.governance.audit import entries, log_path
from aip.governance.audit.signed_log import own_checkpoint
from aip.secret import keep_in_file
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

SETTINGS = """
consensus: {replicas: 3, replace_after_s: %d}
kill: {triggers: {lost_quorum: {after_s: 2}}}
at_rest: {key: secret:REPLICAS_KEY}
limits: {frozen_s: 3600}  # A test stops members to keep the majority away.
"""
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: held}
agents: {counter: {use: "agents:Counter"}}
tasks:
  first: {agent: counter, capability: add, with: {amount: 2}}
  approve: {needs: [first], gate: {question: "Buy the marmalade factory?"}}
  second: {needs: [approve], agent: counter, capability: add, with: {amount: 3}}
outputs: {sum: "${{ tasks.second.output }}"}
"""


@contextmanager
def replicated(folder: Path, replace_after_s: int, *options: object) -> Iterator[CommandLine]:
    home = Home(folder / "home")
    home.make()
    (home.root / "aip.yaml").write_text(SETTINGS % replace_after_s)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("REPLICAS_KEY", os.urandom(32).hex())
        try:
            CommandLine(home)("up", *options)
            yield CommandLine(home)
        finally:
            assert launcher.stop(home).left == ()


@pytest.fixture(scope="module")
def aip(tmp_path_factory: pytest.TempPathFactory) -> Iterator[CommandLine]:
    with replicated(tmp_path_factory.mktemp("replicas"), 600) as command_line:
        yield command_line


def whole(aip: CommandLine) -> dict[str, dict[str, Any]]:
    """The members by name, the leader last, once all three vote."""

    def members() -> dict[str, dict[str, Any]]:
        rows = sorted(aip.json("consensus", "members"), key=lambda row: row["role"])
        return {
            row["member"]: row
            for row in rows
            if [row["role"] for row in rows] == ["follower"] * 2 + ["leader"]
        }

    return until(members)


def balance(aip: CommandLine, project: str) -> int:
    return sum(
        row["usd_micro"] for row in aip.json("bank", "accounts") if row["account"] == f"project:{project}"
    )


def lose_control_node(home: Home) -> Path:
    """Cut the power of all nodes, and take away the disk of the control node. Returns the place of its home."""
    processes.signal_all(processes.owned_processes(launcher.find(home)), "kill")
    launcher.stop(home)
    shutil.rmtree(f"{home.root}.nodes/0")
    return home.root.rename(home.root.with_name("lost"))


@pytest.mark.nightly
def test_each_member_has_its_own_node_and_leadership_can_be_transferred(aip: CommandLine) -> None:
    members = whole(aip)
    assert len({row["node"] for row in members.values()}) == 3
    assert aip("consensus", "status").startswith("holds: 3 members, 2 needed")
    assert "replicas holds" in aip("status")
    follower = next(iter(members))
    assert aip.json("consensus", "transfer", follower) == {"leader": follower}
    aip("consensus", "transfer", "m-9", code=2)
    aip("consensus", "members", "--replace", "", code=2)
    aip("up", "--restore", code=2)


def test_writes_go_on_after_leader_replicator_and_orchestrator_are_killed(aip: CommandLine) -> None:
    aip("project", "create", "acme")
    with connect(aip.home) as platform:
        for name in (list(whole(aip))[-1], "replicator", "orchestrator"):
            kill9(pids(platform)[name])
            aip("bank", "deposit", "acme", 1)
    assert balance(aip, "acme") == 3_000_000
    assert set(whole(aip)) == {"m-1", "m-2", "m-3"}


def test_without_a_majority_requests_end_in_a_retryable_error_and_kill_works(aip: CommandLine) -> None:
    """C5, C6."""
    aip("project", "create", "beta")
    with connect(aip.home) as platform, ThreadPoolExecutor() as threads:
        platform.ask("orchestrator", "want_bank")
        counter = platform.deploy(AGENTS, "agents:Counter/waits")
        assert platform.call(counter, "add", {"amount": 1}) == 1
        frozen = [pids(platform)[name] for name in list(whole(aip))[1:]]
        for pid in frozen:
            os.kill(pid, signal.SIGSTOP)
        try:
            saving = threads.submit(platform.call, counter, "add", {"amount": 1})
            assert not aip.json("kill", "counter/gone", "--reason", "no majority is needed")["replicated"]
            signing = threads.submit(platform.ask, "audit", "checkpoint")
            aip("bank", "deposit", "beta", 1, "--id", "once", code=7)
            assert isinstance(signing.exception(), NoMajority)
            assert signing.exception().retryable
            assert not saving.done() or saving.exception(), "a checkpoint needs the majority (C2)"
            assert not aip.json("consensus", "status", code=7)["holds"]
            until(lambda: len(platform.status()["kill_orders"]) == 2)
            log = log_path(aip.home.audit)
            subjects = [entry["subject"] for entry in entries(aip.home.audit)]
            assert subjects.index("counter/gone") >= own_checkpoint(log).size, "entered, and not signed"
        finally:
            for pid in frozen:
                os.kill(pid, signal.SIGCONT)
        until(lambda: [order["target"] for order in platform.status()["kill_orders"]] == ["counter/gone"])
    aip("bank", "deposit", "beta", 1, "--id", "once")
    assert balance(aip, "beta") == 1_000_000


@pytest.mark.nightly
def test_a_member_is_replaced_on_request_and_its_folder_is_deleted(aip: CommandLine) -> None:
    leader = list(whole(aip))[-1]
    aip("consensus", "members", "--replace", leader)
    assert set(whole(aip)) == {"m-1", "m-2", "m-3", "m-4"} - {leader}
    until(lambda: not list(Path(f"{aip.home.root}.nodes").glob(f"*/*/{leader}")))


def test_restored_home_has_all_acknowledged_writes(aip: CommandLine, tmp_path: Path) -> None:
    home = aip.home
    shutil.copytree(AGENTS, tmp_path / "code")
    (tmp_path / "code" / "plan.yaml").write_text(PLAN)
    keep_in_file("TOKEN", "a secret value", home)
    with connect(home) as platform:
        run = platform.submit(tmp_path / "code" / "plan.yaml", {})
        until(lambda: platform.run(run)["gates"])
    assert "replicated" in aip.json("kill", "counter/stays", "--reason", "outlives the disk")
    aip("project", "create", "gamma")
    aip("bank", "deposit", "gamma", 7)
    aip("memory", "add", "ada", "Ada likes gooseberries")
    lost = lose_control_node(home)

    on_members = b"".join(contents(Path(f"{home.root}.nodes")).values())
    for private in ("secrets/TOKEN", "keys/audit.key", "platform/effects.key"):
        assert (lost / private).read_bytes() not in on_members
    assert b"gooseberries" not in on_members, "the replicas of a sealed home are sealed"

    aip("up", "--restore")
    assert "secrets/TOKEN" in (home.root / "to-bring.txt").read_text().split()
    assert "counter/stays" in aip("kill", "--list")
    assert balance(aip, "gamma") == 7_000_000
    assert "gooseberries" in aip("memory", "search", "ada", "likes")
    aip("approve", f"{run}/approve")
    assert until(lambda: aip.run(run)["outputs"]) == {"sum": 5}
    aip("audit", "verify")
    assert "home.restored" in [entry["kind"] for entry in entries(home.audit)]


@pytest.mark.nightly
@pytest.mark.timeout(900)
def test_nodes_are_lost_and_an_old_home_returns(tmp_path: Path) -> None:
    with replicated(tmp_path, 10, "--nodes", 3) as aip:
        home, before = aip.home, whole(aip)
        aip("project", "create", "acme")
        aip("consensus", "transfer", "m-2")
        record = launcher.find(home)
        local_nodes.kill(record, local_node(record, before["m-2"]["node"].removeprefix("node-")))
        aip("bank", "deposit", "acme", 1)
        assert set(whole(aip)) == {"m-1", "m-3", "m-4"}
        lost = lose_control_node(home)

        def start(**options: Any) -> None:
            connect(home, start=True, options=LaunchOptions(**options)).close()

        with pytest.raises(UsageError, match="replicas of another home"):
            start(replicas=3)
        with pytest.raises(NotFound, match=r"keys/audit\.key"):
            start(replicas=3, restore_if_lost=True)
        (fourth,) = tmp_path.glob("home.nodes/*/*/m-4")
        fourth.rename(tmp_path / "away")
        with pytest.raises(
            NoMajority, match=r"m-1 .*m-4 "
        ):  # The folder of m-2 is there, and does not count.
            start(restore=True)
        assert not home.state.exists()
        (tmp_path / "away").rename(fourth)
        shutil.copytree(lost / "keys", home.root / "keys")
        start(replicas=3, restore_if_lost=True)
        aip("bank", "deposit", "acme", 1)
        assert set(whole(aip)) == {"m-3", "m-4", "m-5"}

        aip("down")
        shutil.rmtree(home.root)
        lost.rename(home.root)
        with pytest.raises(Superseded):
            start()
        aip("down")
        aip("up", "--restore")
        assert balance(aip, "acme") == 2_000_000
        assert list(home.root.glob("set-aside/*/state/bank"))
        aip("down")
        aip("up", "--replicas", 1)
        assert aip.json("consensus", "status")["replicas"] == 1
        aip("bank", "deposit", "acme", 1)
