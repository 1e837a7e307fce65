"""Keys that four real nodes hold, while nodes, processes and the control node's disk are lost (semantics T1 to T6)."""

from __future__ import annotations

import json
import random
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import Any

import httpx
import pytest
from ray_kit import CommandLine, kill9, pids, send_away, until

from aip import secret
from aip.actors.ipc.paths import node_name
from aip.actors.keys import files
from aip.actors.keys.client import deal
from aip.actors.launch import launcher, local_nodes
from aip.actors.launch.ray_head import LaunchOptions, free_port
from aip.actors.records import processes
from aip.actors.records.platform import nodes_of
from aip.actors.serving import deployment as gateway
from aip.actors.serving.issuer import Issuer
from aip.client import connect
from aip.errors import AIPError
from aip.governance.audit import entries, log_path
from aip.governance.audit.segments import witnessed_path
from aip.governance.audit.signed_log import witness_verifiers
from aip.governance.audit.signed_note import open_note
from aip.identity.did import keys_of
from aip.identity.proof import verify_jws
from aip.storage.at_rest import memory
from aip.storage.at_rest.sealing import HomeKeyNeeded
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

HELLO = Path(__file__).parents[2] / "examples" / "hello" / "plan.yaml"
SEALED = "at_rest: {key: nodes}\n"


@pytest.fixture
def aip(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[CommandLine]:
    monkeypatch.chdir(tmp_path)
    home = Home(tmp_path / "home")
    home.make()
    CommandLine(home)("keys", "recovery", "--need", 2, "ada", "bob", "eve")
    yield CommandLine(home)
    assert launcher.stop(home).left == ()


def start(aip: CommandLine, settings: str) -> str:
    """Start four nodes, run a plan, and return the platform's DID."""
    (aip.home.root / "aip.yaml").write_text(settings)
    aip("up", "--nodes", 4)
    assert "hello, Zuleika" in aip("submit", HELLO, "-i", 'names=["Zuleika"]')
    return aip.json("identity", "card", "greeter/ada")["owner"]


def key(aip: CommandLine, name: str = "issuing") -> dict[str, Any]:
    return next(row for row in aip.json("keys") if row["key"] == name)


def stranger(*words: object, code: int = 0) -> Any:
    other = CommandLine(Home(Path("stranger").absolute()))
    return json.loads(other("identity", "verify", *words, "-o", "json", code=code) or "null")


def issues(aip: CommandLine, did: str) -> None:
    """Another home verifies a card, a credential and a revocation."""
    for name in ("good.json", "revoked.json"):
        aip("identity", "issue", "greeter/ada", "--out", name)
    aip("identity", "revoke", "revoked.json", "--out", "status.json")
    Path("card.json").write_text(json.dumps(Issuer(aip.home).card("greeter/ada")))
    for name, code in (("card.json", 0), ("good.json", 0), ("revoked.json", 8)):
        stranger(name, "--trust", did, "--status", "status.json", code=code)


def kill_holders(aip: CommandLine, count: int) -> None:
    platform, holding = launcher.find(aip.home), {one["node"] for one in key(aip)["holders"]}
    for node in [one for one in nodes_of(platform) if node_name(one.node_id) in holding][:count]:
        local_nodes.kill(platform, node)


def is_cosigned(home: Home) -> bool:
    log = log_path(home.audit)
    witnessed = open_note(witnessed_path(log).read_text(), witness_verifiers(log)).witnessed
    return any(name.startswith("aip/issuer/") for name in witnessed)


def test_credentials_are_issued_without_one_node_and_a_stolen_home_opens_only_with_shares(
    aip: CommandLine,
) -> None:
    secret.keep_in_file("TOKEN", "marmalade", aip.home)
    did = start(aip, SEALED)
    aip("keys", "spread", "--holders", 7, code=2)
    assert aip.json("keys", "spread")["held_by"] == "3 of 4 nodes"
    assert not list(aip.home.platform.glob("*issuer*"))
    aip("keys", "spread", code=2)
    aip("keys", "refresh", "--without", "h-00000000", code=2)
    until(lambda: is_cosigned(aip.home))
    kill_holders(aip, 1)
    issues(aip, did)
    signed = [one["subject"] for one in entries(aip.home.audit) if one["kind"] == "keys.signing"]
    assert json.loads(Path("good.json").read_text())["id"] in signed

    home_key = memory.read(aip.home)
    aip("down")
    assert not memory.read(aip.home)
    copy = CommandLine(Home(shutil.copytree(aip.home.root, Path("copy").absolute())))
    for path in (*copy.home.root.rglob("*"), *Path("home.nodes").rglob("*")):
        if path.is_file() and not path.is_relative_to(copy.home.audit):
            known = ("marmalade", "Zuleika", "PRIVATE", home_key)
            assert not [one for one in known if one.encode() in path.read_bytes()], path
    with pytest.raises(HomeKeyNeeded, match="among its nodes"):
        secret.resolve("secret:TOKEN", copy.home)
    copy("keys", "recover", "ada.share", "eve.share")
    assert secret.resolve("secret:TOKEN", copy.home) == "marmalade"
    assert any(b"hello, Zuleika" in path.read_bytes() for path in copy.home.root.glob("runs/*/view.json"))
    issues(copy, did)


@pytest.mark.nightly
def test_a_lost_holder_is_replaced_and_both_keys_outlast_a_restart_and_a_restore(aip: CommandLine) -> None:
    home, did = aip.home, start(aip, SEALED + "consensus: {replicas: 3, replace_after_s: 5}")
    aip("keys", "spread")
    first = files.record_of(home, files.HOME)
    kill_holders(aip, 1)
    until(lambda: all(one.committee.epoch == 2 for one in files.records_of(home).values()))
    until(lambda: all(one["node"] for name in ("issuing", "home") for one in key(aip, name)["holders"]))
    aip("keys", "recovery", "--need", 2, "joe", "kim", "--yes")
    aip("keys", "recover", "ada.share", "bob.share", "--dry-run", code=2)
    assert aip.json("keys", "recover", "joe.share", "kim.share", "--dry-run")["keys"] == ["issuing", "home"]
    aip("down")
    files.store(home, files.HOME, first)  # As from a backup.
    aip("up")
    issues(aip, did)

    processes.signal_all(processes.owned_processes(launcher.find(home)), "kill")
    launcher.stop(home)
    shutil.rmtree(home.root)
    shutil.rmtree("home.nodes/0")
    aip("up", "--restore")
    assert len(aip.json("run", "list")) == 1
    issues(aip, did)


@pytest.mark.nightly
def test_a_gateway_signs_with_a_key_that_is_spread_and_replaced_under_it(aip: CommandLine) -> None:
    did = start(aip, "")
    (aip.home.root / "gateway.yaml").write_text("public: [greeter]")
    aip("gateway", "up", "--port", free_port())

    def serves(did: str) -> None:
        url = f"{gateway.read(aip.home).url}/a2a/greeter/.well-known/agent-card.json"
        card, again = (httpx.get(url, timeout=60).json() for _ in range(2))
        assert card == again
        verify_jws(card, card.pop("signatures")[0], keys_of(did))
        aip("identity", "issue", "greeter/ada", "--out", "good.json")
        stranger("good.json", "--trust", did)

    serves(did)
    aip("keys", "spread")
    serves(did)
    aip("keys", "replace", code=2)
    Path("endorsement.json").write_text(aip("keys", "replace", "--yes"))
    stranger("good.json", "--trust", did, code=8)
    serves(stranger("endorsement.json", "--trust", did)["subject"])
    kill_holders(aip, 2)
    aip("identity", "issue", "greeter/ada", code=7)


@pytest.mark.nightly
def test_on_another_ray_a_start_waits_for_holders_and_a_drained_one_is_replaced_at_once(
    aip: CommandLine,
) -> None:
    (aip.home.root / "aip.yaml").write_text(SEALED + "consensus: {replace_after_s: 3600}")
    host = Home(Path("host").absolute())

    def add_nodes(progress: str) -> None:
        if progress == "waiting for nodes: 3 of 4 holders":
            launcher.add_nodes(host, 2)

    try:
        ray = launcher.start(host, LaunchOptions(nodes=2))
        launcher.start(aip.home, LaunchOptions(address=ray.address), add_nodes)
        aip("up", "--address", ray.address)
        node = until(lambda: key(aip, "home")["holders"][0]["node"])
        send_away(ray, node)
        until(lambda: key(aip, "home")["epoch"] == 2)
        assert node not in {one["node"] for one in key(aip, "home")["holders"]}
    finally:
        launcher.stop(aip.home)
        launcher.stop(host)


@pytest.mark.nightly
def test_kill_9_during_dealings_loses_no_key(aip: CommandLine) -> None:
    did, rng = start(aip, ""), random.Random(1)

    def deal_on(deadline: float) -> None:
        while time.monotonic() < deadline:
            with suppress(AIPError):
                action = "refresh" if aip.home.shared_keys else "spread"
                deal(aip.home, action, holders=0, without=(), by="a test")

    with connect(aip.home) as platform, ThreadPoolExecutor(1) as thread:
        for turn in range(12):
            living = until(lambda: found if (found := pids(platform)).get("audit") else None)
            agents = [name for name, pid in living.items() if name.startswith("node-") and pid]
            dealing = thread.submit(deal_on, time.monotonic() + 1.0)
            time.sleep(rng.uniform(0.2, 1.0))
            kill9(living[rng.choice(agents) if turn % 2 else "audit"])
            dealing.result()
            issues(aip, did)
    assert key(aip)["epoch"] > 1
    assert not {"keys.holder_lied", "audit.disputed"} & {one["kind"] for one in entries(aip.home.audit)}
