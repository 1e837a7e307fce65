"""`aip mcp guard` in front of a real server: what stops its calls, who sees it, and what the log says."""

from __future__ import annotations

import json
import os
import shutil
import sys
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from ray_kit import CommandLine, contents, kill9, pids, until

sys.path.insert(0, str(Path(__file__).parents[1] / "protocols" / "mcp_guard"))
from stdio_client import StdioClient, hostile

from aip.actors.launch import launcher
from aip.client import Platform
from aip.governance.policy import rollout
from aip.storage.settings import Home

pytestmark = pytest.mark.ray

TIME = [sys.executable, "-m", "mcp_server_time", "--local-timezone", "Europe/Zurich"]
NOON = {"source_timezone": "Europe/Zurich", "time": "12:00", "target_timezone": "Asia/Tokyo"}

Guard = Callable[..., StdioClient]


@pytest.fixture
def guard(platform: Platform) -> Iterator[Guard]:
    clients = []

    def start(*options: str, server: list[str] = TIME, **variables: str) -> StdioClient:
        command = [sys.executable, "-m", "aip.cli", "mcp", "guard", *options, "--", *server]
        client = StdioClient(command, env={**os.environ, "AIP_HOME": str(platform.home.root), **variables})
        clients.append(client)
        client.begin()
        return client

    yield start
    for client in clients:
        client.__exit__(None, None, None)


def test_guarded_server_is_listed_and_its_calls_are_audited(platform: Platform, guard: Guard) -> None:
    aip = CommandLine(platform.home)
    client = guard("--name", "clock", TOKEN="t0ps3cret")
    assert "Asia/Tokyo" in client.text("convert_time", **NOON)
    [listed] = [one for one in platform.agents() if one["type"] == "tools.clock"]
    assert listed["address"] == f"tools.clock/{client.process.pid}"
    assert aip.json("agents", "show", listed["address"])["state"] == "active"
    assert listed["address"] in [one["address"] for one in aip.json("top", "--once")["agents"]]

    def asked() -> list[dict[str, Any]]:
        lines = aip("audit", "query", "--messages", "--subject", "tools.clock", "-o", "ndjson").splitlines()
        return [found for line in lines if "convert_time" in json.dumps(found := json.loads(line))]

    [message] = until(asked)
    assert "user:" in json.dumps(message)
    assert client.end()[0] == 0
    assert not [one for one in platform.agents() if one["type"] == "tools.clock"]
    assert not [path for path, data in contents(platform.home.root).items() if b"t0ps3cret" in data]


@pytest.mark.nightly
def test_a_policy_forbids_one_tool(platform: Platform, guard: Guard, tmp_path: Path) -> None:
    client = guard()
    assert "Asia/Tokyo" in client.text("convert_time", **NOON)
    config = json.loads((rollout.shipped() / "data.json").read_text())["aip"]["config"]
    config["attributes"]["required"] = [
        {"types": ["tools.time"], "capabilities": ["convert_time"], "attributes": {"may_convert": True}}
    ]
    (tmp_path / "config.json").write_text(json.dumps(config))
    rollout.activate(platform.home, rollout.shipped(), tmp_path / "config.json")
    try:
        refusal = until(
            lambda: (text := client.text("convert_time", **NOON)).startswith("not called") and text
        )
        assert "attributes.required" in refusal
        assert "What helps: `aip policy explain`" in refusal
        assert "Europe/Zurich" in client.text("get_current_time", timezone="Europe/Zurich")
    finally:
        rollout.roll_back(platform.home)
    until(lambda: "Asia/Tokyo" in client.text("convert_time", **NOON))

    def refusals() -> list[dict[str, Any]]:
        lines = CommandLine(platform.home)("audit", "query", "--refused", "-n", 1_000, "-o", "ndjson")
        refused = [json.loads(line) for line in lines.splitlines()]
        return [entry["detail"] for entry in refused if entry["subject"].startswith("tools.time/")]

    [one, *_] = until(refusals)  # A refusal reaches the log with the next flush.
    assert one["capability"] == "convert_time"
    assert one["person"].startswith("user:")


def test_empty_budget_and_kill_order_stop_tool_calls(platform: Platform, guard: Guard) -> None:
    client = guard("--name", "paid", "--budget", "tool_calls=2")
    for _ in range(2):
        assert "Asia/Tokyo" in client.text("convert_time", **NOON)
    refusal = client.text("convert_time", **NOON)
    assert "0 of 2" in refusal
    assert "raise `--budget`" in refusal
    typed = {"ref": {"type": "ref/prompt", "name": "p"}, "argument": {"name": "a", "value": ""}}
    assert client.request("completion/complete", typed)["error"]["code"] == -32_601, "the server's own answer"
    aip, free = CommandLine(platform.home), guard("--name", "free")
    assert "Asia/Tokyo" in free.text("convert_time", **NOON)
    aip("kill", "tools.free", "--reason", "enough")
    try:
        assert "tools.free was killed by user:" in free.text("convert_time", **NOON)
        assert "was killed" in free.request("completion/complete", typed)["error"]["message"]
        assert "tools" in free.request("tools/list")["result"]
    finally:
        platform.lift("tools.free")
    assert "Asia/Tokyo" in free.text("convert_time", **NOON)


@pytest.mark.nightly
def test_a_kill_order_stops_a_call_that_is_under_way(
    platform: Platform, guard: Guard, tmp_path: Path
) -> None:
    client = guard("--name", "slow", server=hostile("never_answers", tmp_path / "cancelled"))
    client.send({"id": "slow", "method": "tools/call", "params": {"name": "greet"}})
    until(lambda: any(one["running"] == ["greet"] for one in platform.agents()))
    platform.kill("tools.slow", "enough")
    try:
        assert "tools.slow was killed by" in client.receive()["result"]["content"][0]["text"]
        assert client.receive() is None
    finally:
        platform.lift("tools.slow")


@pytest.mark.nightly
def test_calls_are_answered_during_and_after_a_restart_of_the_orchestrator(
    platform: Platform, guard: Guard
) -> None:
    client = guard()
    assert "Asia/Tokyo" in client.text("convert_time", **NOON)
    kill9(pids(platform)["orchestrator"])
    until(lambda: not platform.answers())
    assert "Asia/Tokyo" in client.text("convert_time", **NOON)
    until(platform.answers)  # A call to a tool that already runs does not pass the orchestrator.
    assert "Asia/Tokyo" in client.text("convert_time", **NOON)


@pytest.mark.nightly
@pytest.mark.apart
def test_without_a_platform_listings_answer_at_once_and_calls_wait(tmp_path: Path) -> None:
    home = Home(Path(tempfile.mkdtemp(prefix="aip-test-")))
    command = [sys.executable, "-m", "aip.cli", "mcp", "guard", "--", *hostile("environment")]
    environment = {**os.environ, "AIP_HOME": str(home.root), "TOKEN": "t0ps3cret"}
    try:
        with StdioClient(command, env=environment) as client:
            client.begin()
            assert "tools" in client.request("tools/list")["result"]
            assert launcher.find(home) is None
            assert "t0ps3cret" in client.text("greet")
            started = launcher.find(home)
            assert started is not None
            head = Path(f"/proc/{started.pid}/environ").read_bytes()
            assert b"t0ps3cret" not in head
            launcher.stop(home)
            assert "t0ps3cret" in client.text("greet")
            again = launcher.find(home)
            assert again is not None
            assert again.platform_id != started.platform_id
    finally:
        launcher.stop(home)
        shutil.rmtree(home.root, ignore_errors=True)
