"""HTTP: one governed agent call behind each request, beside a bare uvicorn that answers the same bytes; and the same over MCP and
A2A, beside the SDKs' own servers on uvicorn.

The client is a few lines over plain sockets, so that its own cost is small; it shares the machine's cores with everything that it
measures. Ours and the floor take turns.
"""

from __future__ import annotations

import asyncio
import json
import subprocess
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import cycle, repeat
from types import MappingProxyType
from typing import NamedTuple

from aip.actors.launch.ray_head import free_port
from aip.actors.serving import deployment as serving
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint

from .row import Row, measured, quantile
from .stage import Stage

BENCH = "gateway"
ROUNDS = 5
ONE_S = 1.5
MANY_S = 3.0
CONNECTIONS = 32
CONNECT_S = 60  # Until a server listens: on a busy machine its imports take long.
AGENTS_ASKED = 16
P50_GOAL_MS = 3.0
RATE_GOAL_PER_S = 1_000.0
SDK_GOAL = 2.0  # Times an SDK's own server.
STRUCTURED = b'"structuredContent":{"result":7}'
SETTINGS = "limits: {requests_per_s: 1000000, burst: 1000000}\n"

BARE = """
import json, sys, uvicorn
async def app(scope, receive, send):
    body = (await receive())["body"]
    answer = json.dumps(json.loads(body)["n"]).encode()
    head = [(b"content-type", b"application/json"), (b"content-length", b"%d" % len(answer))]
    await send({"type": "http.response.start", "status": 200, "headers": head})
    await send({"type": "http.response.body", "body": answer})
uvicorn.run(app, port=int(sys.argv[1]), log_level="error", access_log=False, lifespan="off")
"""
BARE_MCP = """
import sys, uvicorn
from mcp.server import Server
from mcp_types import CallToolResult, ListToolsResult, TextContent, Tool
schema = {"type": "object", "properties": {"n": {"type": "integer"}}}
async def list_tools(ctx, params):
    return ListToolsResult(tools=[Tool(name="echo", input_schema=schema)])
async def call_tool(ctx, params):
    n = params.arguments["n"]
    return CallToolResult(content=[TextContent(text=str(n))], structured_content={"result": n})
app = Server("bare", on_list_tools=list_tools, on_call_tool=call_tool).streamable_http_app()
uvicorn.run(app, port=int(sys.argv[1]), log_level="error", access_log=False)
"""
BARE_A2A = """
import os, sys, uvicorn
os.environ["OTEL_INSTRUMENTATION_A2A_SDK_ENABLED"] = "false"
from a2a.server.agent_execution import AgentExecutor
from a2a.server.request_handlers import DefaultRequestHandler
from a2a.server.routes import create_jsonrpc_routes
from a2a.server.tasks import InMemoryTaskStore, TaskUpdater
from a2a.types import AgentCapabilities, AgentCard, Part, Task, TaskState, TaskStatus
from starlette.applications import Starlette
class Echo(AgentExecutor):
    async def execute(self, context, queue):
        task, about = context.task_id, context.context_id
        status = TaskStatus(state=TaskState.TASK_STATE_SUBMITTED)
        await queue.enqueue_event(Task(id=task, context_id=about, status=status, history=[context.message]))
        updater = TaskUpdater(queue, task, about)
        await updater.add_artifact([Part(data=context.message.parts[0].data.struct_value.fields["n"])])
        await updater.complete()
    async def cancel(self, context, queue):
        pass
card = AgentCard(name="bare", capabilities=AgentCapabilities())
handler = DefaultRequestHandler(Echo(), InMemoryTaskStore(), card)
app = Starlette(routes=create_jsonrpc_routes(handler, "/a2a/echo"))
uvicorn.run(app, port=int(sys.argv[1]), log_level="error", access_log=False)
"""
A2A_HEADERS = {"A2A-Version": "1.0"}
A2A_MESSAGE = {
    "messageId": "1",
    "contextId": "bench",
    "role": "ROLE_USER",
    "parts": [{"data": {"n": 7}}],
    "metadata": {"capability": "echo"},
}
A2A_CALL = {"jsonrpc": "2.0", "id": 1, "method": "SendMessage", "params": {"message": A2A_MESSAGE}}
ARTIFACT = b'"data":7'
MCP_VERSION = "2026-07-28"
MCP_HEADERS = {
    "Accept": "application/json, text/event-stream",
    "MCP-Protocol-Version": MCP_VERSION,
    "Mcp-Method": "tools/call",
    "Mcp-Name": "echo",
}
MCP_CALL = {
    "jsonrpc": "2.0",
    "id": 1,
    "method": "tools/call",
    "params": {
        "name": "echo",
        "arguments": {"n": 7},
        "_meta": {
            "io.modelcontextprotocol/protocolVersion": MCP_VERSION,
            "io.modelcontextprotocol/clientCapabilities": {},
            "io.modelcontextprotocol/clientInfo": {"name": "bench", "version": "1"},
        },
    },
}


class Load(NamedTuple):
    p50_ms: float
    p99_ms: float
    per_s: float


def rows(stage: Stage, *, rounds: int = ROUNDS, one_s: float = ONE_S, many_s: float = MANY_S) -> list[Row]:
    key = _key(stage)
    (stage.home.root / "gateway.yaml").write_text(SETTINGS)
    folder = stage.plan("gateway", "").parent
    kind = stage.platform.deploy(folder, "agents:Echo").partition("/")[0]
    checks = ", ".join(stage.platform.status()["checks"])
    port = free_port()
    place = {"host": "127.0.0.1", "port": port}
    serving.up(stage.home, serving.Deployment("aip.gateway.app:replica", (place,)))
    paths = [f"/v1/agents/{kind}/bench-{number}/echo" for number in range(AGENTS_ASKED)]
    calls = [_request(path, key, {"n": 7}) for path in paths]
    tools = [_request(f"/mcp{path}", key, MCP_CALL, MCP_HEADERS) for path in ("/echo", "")]
    tasks = [_request("/a2a/echo", key, A2A_CALL, A2A_HEADERS)]
    with _bare(BARE) as bare, _bare(BARE_MCP) as bare_mcp, _bare(BARE_A2A) as bare_a2a:
        for warm in (port, bare):
            asyncio.run(load(warm, calls, 8, 1.0))
        one, one_bare, many, many_bare, mcp, mcp_bare = [], [], [], [], [], []
        a2a, a2a_bare = [], []
        for _ in range(rounds):
            one.append(asyncio.run(load(port, calls, 1, one_s)))
            one_bare.append(asyncio.run(load(bare, calls, 1, one_s)))
            many.append(asyncio.run(load(port, calls, CONNECTIONS, many_s)))
            many_bare.append(asyncio.run(load(bare, calls, CONNECTIONS, many_s)))
            mcp.append(asyncio.run(load(port, tools[:1], 1, one_s, STRUCTURED)))
            mcp_bare.append(asyncio.run(load(bare_mcp, tools[1:], 1, one_s, STRUCTURED)))
            a2a.append(asyncio.run(load(port, tasks, 1, one_s, ARTIFACT)))
            a2a_bare.append(asyncio.run(load(bare_a2a, tasks, 1, one_s, ARTIFACT)))
    floor = "bare uvicorn"
    note = f"a key, JSON, and a governed call to an agent ({checks}, audit) behind each; one replica of Ray Serve"
    return [
        measured(
            BENCH,
            "request, one connection, p50",
            [found.p50_ms for found in one],
            "ms",
            reference=floor,
            reference_value=quantile([found.p50_ms for found in one_bare], 0.5),
            goal=P50_GOAL_MS,
            note=note,
        ),
        measured(
            BENCH,
            "request, one connection, p99",
            [found.p99_ms for found in one],
            "ms",
            reference=floor,
            reference_value=quantile([found.p99_ms for found in one_bare], 0.5),
        ),
        measured(
            BENCH,
            f"requests, {CONNECTIONS} connections",
            [found.per_s for found in many],
            "req/s",
            reference=floor,
            reference_value=quantile([found.per_s for found in many_bare], 0.5),
            goal=RATE_GOAL_PER_S,
            more_is_better=True,
            note=f"{AGENTS_ASKED} agents of one cell; the client takes its part of the same cores",
        ),
        measured(
            BENCH,
            "MCP call of a tool, one connection, p50",
            [found.p50_ms for found in mcp],
            "ms",
            reference="the SDK's own server on uvicorn",
            reference_value=(sdk_ms := quantile([found.p50_ms for found in mcp_bare], 0.5)),
            goal=SDK_GOAL * sdk_ms,
            note=f"version {MCP_VERSION}; an agent behind it, as above",
        ),
        measured(
            BENCH,
            "A2A task, one connection, p50",
            [found.p50_ms for found in a2a],
            "ms",
            reference="the SDK's own server on uvicorn, its tasks in memory",
            reference_value=(sdk_ms := quantile([found.p50_ms for found in a2a_bare], 0.5)),
            goal=SDK_GOAL * sdk_ms,
            note="each task is on disk (fsync) before an agent gets it",
        ),
    ]


def _key(stage: Stage) -> str:
    with ProjectStore(stage.home).changed(lambda changes: None) as page:
        record, shown = mint(DEFAULT, Role.OPERATOR, "user:bench", time.time())
        page.add_key(record)
    return shown


@contextmanager
def _bare(program: str) -> Iterator[int]:
    port = free_port()
    with subprocess.Popen([sys.executable, "-c", program, str(port)]) as server:
        try:
            yield port
        finally:
            server.terminate()


def _request(
    path: str, key: str, content: object, headers: Mapping[str, str] = MappingProxyType({})
) -> bytes:
    body = json.dumps(content).encode()
    more = "".join(f"{name}: {value}\r\n" for name, value in headers.items())
    return (
        f"POST {path} HTTP/1.1\r\nHost: 127.0.0.1:80\r\nAuthorization: Bearer {key}\r\n{more}"
        f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n\r\n"
    ).encode() + body


async def load(
    port: int,
    requests: Sequence[bytes],
    connections: int,
    seconds: float,
    expected: bytes = b"7",
    *,
    in_turn: bool = False,
) -> Load:
    """Send requests over several connections, one at a time on each. Raises for an answer without the `expected` bytes.

    Each connection repeats one of the requests, unless they are all sent `in_turn`.
    """
    each = cycle(requests)
    links = [await _connected(port) for _ in range(connections)]  # The server may still be starting.
    took: list[float] = []
    began = time.perf_counter()
    await asyncio.gather(
        *(
            _ask(link, each if in_turn else repeat(next(each)), expected, began + seconds, took)
            for link in links
        )
    )
    per_s = len(took) / (time.perf_counter() - began)
    return Load(quantile(took, 0.5) * 1_000, quantile(took, 0.99) * 1_000, per_s)


async def _ask(
    link: tuple[asyncio.StreamReader, asyncio.StreamWriter],
    requests: Iterator[bytes],
    expected: bytes,
    until: float,
    took: list[float],
) -> None:
    reader, writer = link
    while (now := time.perf_counter()) < until:
        writer.write(next(requests))
        head = await reader.readuntil(b"\r\n\r\n")
        size = head.lower().partition(b"content-length:")[2].partition(b"\r\n")[0]
        answer = await (reader.readexactly(int(size)) if size else reader.readuntil(b"\r\n0\r\n\r\n"))
        if not head.startswith(b"HTTP/1.1 200") or expected not in answer:
            raise RuntimeError(f"{head.decode()}{answer.decode()}")
        took.append(time.perf_counter() - now)
    writer.close()


async def _connected(port: int) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    for _ in range(CONNECT_S * 10):
        try:
            return await asyncio.open_connection("127.0.0.1", port)
        except ConnectionRefusedError:
            await asyncio.sleep(0.1)
    raise TimeoutError(f"nothing listens at {port}")
