"""Models and remote tool servers are called from the nodes of their callers, under one gate and one budget (N11, L7)."""

from __future__ import annotations

import json
import threading
from collections import Counter
from collections.abc import Iterator
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import psutil
import pytest
from ray_kit import kill9, pids, until

from aip.actors.launch import launcher
from aip.actors.launch.ray_head import LaunchOptions
from aip.base.ids import node_of_cell
from aip.client import Platform, connect
from aip.models.chat import Request
from aip.models.config import ModelConfig
from aip.models.meter import bound
from aip.secret import keep_in_file
from aip.storage.settings import Home

pytestmark = [pytest.mark.ray, pytest.mark.apart, pytest.mark.slow]

ITEMS = 40
AGENTS = """
import aip
from aip import secret


class Clerk(aip.Agent):
    @aip.capability(durable=True)
    async def ask(self, ctx: aip.Context) -> str:
        return (await ctx.model("writer").chat(messages=[{"role": "user", "content": "Hi"}]))["text"]

    @aip.capability
    async def look(self, ctx: aip.Context) -> None:
        await ctx.tool("records").look()

    @aip.capability
    async def read_key(self) -> str:
        return secret.resolve("secret:WRITER")
"""
MCP = {
    "initialize": {
        "protocolVersion": "2025-11-25",
        "capabilities": {"tools": {}},
        "serverInfo": {"name": "t", "version": "1"},
    },
    "tools/list": {"tools": [{"name": "look", "inputSchema": {"type": "object"}}]},
    "tools/call": {"content": []},
}


class Vendor(ThreadingHTTPServer):
    """A model and a tool server, whose calls wait for `go`. `ports` are those of their clients."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.go = threading.Event()
        self.ports: list[int] = []

    def callers(self, cluster: Platform) -> Counter[str]:
        cells = {}
        for name, pid in pids(cluster).items():
            with suppress(psutil.NoSuchProcess):  # That of an earlier run may end just now.
                cells |= (
                    {name: psutil.Process(pid).net_connections()} if name.startswith("cell-") and pid else {}
                )
        return Counter(
            name
            for name, connections in cells.items()
            for one in connections
            if one.laddr.port in self.ports and one.raddr[1:] == (self.server_port,)
        )


class Handler(BaseHTTPRequestHandler):
    server: Vendor

    def log_message(self, *_: Any) -> None:
        """Tests read `ports` instead."""

    def do_POST(self) -> None:
        asked = json.loads(self.rfile.read(int(self.headers["content-length"])))
        if (method := asked.get("method")) in (None, "tools/call"):
            self.server.ports.append(self.client_address[1])
            self.server.go.wait(120)
        said = {
            "choices": [{"message": {"content": "Hello"}, "finish_reason": "stop"}],
            "usage": {"prompt_tokens": 9, "completion_tokens": 1},
        }
        answer = {"jsonrpc": "2.0", "id": asked.get("id"), "result": MCP.get(method, {})} if method else said
        with suppress(OSError):  # Its caller was killed.
            self.send_response(202 if method and "id" not in asked else 200)
            self.send_header("content-type", "application/json")
            if self.path == "/session":
                self.send_header("mcp-session-id", "one")
            self.end_headers()
            self.wfile.write(json.dumps(answer).encode())


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Platform]:
    home = Home(tmp_path_factory.mktemp("cluster"))
    with connect(
        home, start=True, options=LaunchOptions(nodes=2, slots_per_node=2_000), idle_stop_s=0
    ) as platform:
        keep_in_file("WRITER", "sk-of-the-model", home)
        yield platform
    assert launcher.stop(home).left == ()


@pytest.fixture
def vendor() -> Iterator[Vendor]:
    with Vendor() as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.go.set()
        server.shutdown()


def submit(
    cluster: Platform, folder: Path, vendor: Vendor, capability: str, path: str = "", **model: Any
) -> str:
    plan = {
        "apiVersion": "aip/v3",
        "kind": "Plan",
        "metadata": {"name": "clerks"},
        "untrusted": "allow",
        "inputs": {"items": {"type": "array"}},
        "limits": {"budget": {"tokens": 10**7}},
        "models": {"writer": {"base_url": vendor.url, "model": "m", "api_key": "secret:WRITER", **model}},
        "agents": {"clerk": {"use": "clerks:Clerk", "replicas": ITEMS, "density": ITEMS // 2}},
        "tasks": {"work": {"for_each": "${{ inputs.items }}", "agent": "clerk", "capability": capability}},
    }
    if path:
        server = {"url": vendor.url + path, "allow": ["look"], "protocol": "2025-11-25"}
        plan["tools"] = {"records": {**server, "concurrency": ITEMS - 2, "timeout": "2m"}}
    (folder / "clerks.py").write_text(AGENTS)
    (folder / "plan.yaml").write_text(json.dumps(plan))
    return cluster.submit(folder / "plan.yaml", {"items": list(range(ITEMS))})


def end_of(cluster: Platform, run: str) -> Any:
    return list(cluster.watch(run))[-1]


def test_calls_leave_from_each_node_and_a_lost_one_is_charged_in_full(
    cluster: Platform, vendor: Vendor, tmp_path: Path
) -> None:
    run = submit(cluster, tmp_path, vendor, "ask", concurrency=ITEMS - 2)
    waiting = [{"name": "models.writer", "reason": "concurrency", "calls": 2}]
    until(lambda: cluster.run(run).get("waiting") == waiting and len(vendor.ports) == ITEMS - 2)
    until(lambda: ("aip_vendor_calls_waiting", 2, "concurrency") in map(tuple, cluster.metrics()["node-0"]))
    callers = vendor.callers(cluster)
    assert set(map(node_of_cell, callers)) == set(cluster.status()["nodes"]) - {"node-0"}
    held = bound(
        Request(({"role": "user", "content": "Hi"},)), ModelConfig(base_url=vendor.url, model="m")
    ).tokens
    lost, calls = callers.popitem()
    kill9(pids(cluster)[lost])
    until(lambda: cluster.run(run)["spend"]["spent"].get("tokens") or len(vendor.ports) > ITEMS)
    vendor.go.set()
    view = end_of(cluster, run)
    assert (view["state"], len(vendor.ports)) == ("succeeded", ITEMS + calls)
    assert view["spend"]["spent"]["tokens"] == 10 * ITEMS + held * calls


@pytest.mark.nightly
def test_a_kill_order_ends_the_waiting_calls_of_all_nodes(
    cluster: Platform, vendor: Vendor, tmp_path: Path
) -> None:
    run = submit(cluster, tmp_path, vendor, "ask", concurrency=3)
    until(lambda: len(vendor.ports) == 3 and cluster.run(run).get("waiting"))
    cluster.kill(f"run/{run}", "a test")
    assert end_of(cluster, run)["state"] == "killed"
    until(lambda: not cluster.ask("orchestrator", "waiting"))
    assert len(vendor.ports) == 3


def test_agent_on_another_node_cannot_read_a_models_key(
    cluster: Platform, vendor: Vendor, tmp_path: Path
) -> None:
    assert (
        "is the key of a model"
        in end_of(cluster, submit(cluster, tmp_path, vendor, "read_key"))["error"]["message"]
    )


@pytest.mark.nightly
@pytest.mark.parametrize(("path", "on_nodes"), [("/stateless", [True, True]), ("/session", [False])])
def test_a_tool_server_is_called_from_each_node_unless_it_has_sessions(
    cluster: Platform, vendor: Vendor, tmp_path: Path, path: str, on_nodes: list[bool]
) -> None:
    run = submit(cluster, tmp_path, vendor, "look", path)
    waiting = [{"name": "tools.records", "reason": "concurrency", "calls": 2}]
    until(lambda: cluster.run(run).get("waiting") == waiting and len(vendor.ports) == ITEMS - 2)
    assert [bool(node_of_cell(cell)) for cell in vendor.callers(cluster)] == on_nodes
    vendor.go.set()
    view = end_of(cluster, run)
    assert (view["state"], view["tasks"]["work"]["attempts"], len(vendor.ports)) == (
        "succeeded",
        ITEMS,
        ITEMS,
    )


@pytest.mark.nightly
def test_calls_and_their_limit_outlast_the_orchestrator(
    cluster: Platform, vendor: Vendor, tmp_path: Path
) -> None:
    run = submit(cluster, tmp_path, vendor, "ask", concurrency=5)
    until(lambda: len(vendor.ports) == 5)
    kill9(pids(cluster)["orchestrator"])
    until(lambda: cluster.status()["since_s"] > 15)
    assert len(vendor.ports) == 5
    vendor.go.set()
    view = end_of(cluster, run)
    assert (view["state"], len(vendor.ports), view["spend"]["spent"]["tokens"]) == (
        "succeeded",
        ITEMS,
        10 * ITEMS,
    )
