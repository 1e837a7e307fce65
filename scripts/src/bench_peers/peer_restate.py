# mypy: ignore-errors
# Runs in an environment of its own, where what it imports is; ours does not have it.
"""Restate: its server (from npm) on one node, one service process: a handler of a thousand durable steps, and a fan of calls.

With `first-calls COUNT`, ten depots call so many new keyed objects, each of which reads and writes its state once.

The service runs in a process of its own (`worker PORT`), since the server calls it over HTTP/2; this one starts both and asks.
"""

from __future__ import annotations

import asyncio
import http.client
import json
import os
import socket
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import hypercorn.asyncio
import hypercorn.config
import restate
from measurement import SMALL_STEPS, STEPS, rate, say, timed, wants_small_runs

PACKAGE = "restate_sdk"
BINARY = Path(sys.prefix) / "node_modules/@restatedev/restate-server-linux-x64/bin/restate-server"
STARTS_WITHIN_S = 60
ASKED_WITHIN_S = 300
DEPOTS, WARM_UP, SETTLE_S = 10, 100, 3.0  # As in `bench_rows/scale.py`.
NOTE = "one server with RocksDB, a service process of its own"


def worker(port: int) -> None:
    steps = restate.Service("steps")
    agent = restate.VirtualObject("agent")
    truck = restate.VirtualObject("truck")

    @steps.handler()
    async def chain(ctx: restate.Context, count: int) -> int:
        for number in range(count):
            await ctx.run_typed(f"s{number}", lambda number=number: number)
        return count

    @agent.handler()
    async def work(ctx: restate.ObjectContext, number: int) -> int:
        return number

    @steps.handler()
    async def fan(ctx: restate.Context, count: int) -> int:
        await ctx.object_call(work, key="first", arg=0)
        middle = [ctx.object_call(work, key=str(number), arg=number) for number in range(count - 2)]
        for one in middle:
            await one
        return await ctx.object_call(work, key="last", arg=count)

    @truck.handler()
    async def drive(ctx: restate.ObjectContext) -> int:
        trips = (await ctx.get("trips") or 0) + 1
        ctx.set("trips", trips)
        return trips

    @steps.handler()
    async def dispatch(ctx: restate.Context, order: dict) -> int:
        keys = (f"{order['city']}-{number}" for number in range(order["trucks"]))
        trips = [ctx.object_call(drive, key=key, arg=None) for key in keys]
        return sum([await trip for trip in trips])

    config = hypercorn.config.Config()
    config.bind = [f"127.0.0.1:{port}"]
    config.h2_max_concurrent_streams = 2 * STEPS
    config.keep_alive_max_requests = (
        2**31
    )  # After its default of 1,000 it would close the server's connection.
    asyncio.run(hypercorn.asyncio.serve(restate.app([steps, agent, truck]), config))


def free_ports(count: int) -> list[int]:
    """Asked for together, so that no two are the same."""
    sockets = [socket.socket() for _ in range(count)]
    try:
        for one in sockets:
            one.bind(("127.0.0.1", 0))
        return [one.getsockname()[1] for one in sockets]
    finally:
        for one in sockets:
            one.close()


def post(port: int, path: str, body: object) -> bytes:
    request = urllib.request.Request(
        f"http://127.0.0.1:{port}{path}", json.dumps(body).encode(), {"content-type": "application/json"}
    )
    with urllib.request.urlopen(request, timeout=ASKED_WITHIN_S) as answer:
        return answer.read()


def small_runs(port: int) -> float:
    """Each client keeps its connection, as those of the other systems do."""
    own = threading.local()

    def run() -> None:
        if not hasattr(own, "connection"):
            own.connection = http.client.HTTPConnection("127.0.0.1", port, timeout=ASKED_WITHIN_S)
        own.connection.request(
            "POST", "/steps/chain", b"%d" % SMALL_STEPS, {"content-type": "application/json"}
        )
        if (answer := json.load(own.connection.getresponse())) != SMALL_STEPS:
            raise RuntimeError(f"a run failed: {answer}")

    return rate(run)


def first_calls(port: int, count: int, pids: list[int]) -> None:
    def cpu_s() -> float:
        time.sleep(SETTLE_S)
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in pids)  # As clock_getcpuclockid(3).

    def drive(name: str, trucks: int) -> None:
        orders = [{"city": f"{name}-{number}", "trucks": trucks // DEPOTS} for number in range(DEPOTS)]
        with ThreadPoolExecutor(DEPOTS) as depots:
            trips = sum(depots.map(lambda order: int(post(port, "/steps/dispatch", order)), orders))
        if trips != trucks:
            raise SystemExit(f"{trucks} trucks have counted {trips} trips")

    drive("warm", WARM_UP)
    before_s = cpu_s()
    took_s = timed(lambda: drive("round", count))
    say("keyed objects", [1e3 * (cpu_s() - before_s) / count], "ms", PACKAGE, NOTE)
    say("all keyed objects", [took_s], "s", PACKAGE, NOTE)


def insist(port: int, path: str, body: object, process: subprocess.Popen) -> None:
    """Until it is answered: the server takes some seconds to start, and to know a new service."""
    until = time.monotonic() + STARTS_WITHIN_S
    while True:
        try:
            post(port, path, body)
        except (OSError, urllib.error.URLError) as error:
            if process.poll() is not None or time.monotonic() > until:
                raise SystemExit(f"the server does not answer {path}: {error}") from None
            time.sleep(0.2)
        else:
            return


def settings(folder: str, ingress: int, admin: int, node: int) -> dict[str, str]:
    return {
        **os.environ,
        "RESTATE_BASE_DIR": folder,
        "RESTATE_BIND_IP": "127.0.0.1",
        "RESTATE_INGRESS__BIND_ADDRESS": f"127.0.0.1:{ingress}",
        "RESTATE_ADMIN__BIND_ADDRESS": f"127.0.0.1:{admin}",
        "RESTATE_BIND_ADDRESS": f"127.0.0.1:{node}",
        "RESTATE_ADVERTISED_ADDRESS": f"http://127.0.0.1:{node}",
        "RESTATE_DISABLE_TELEMETRY": "true",
        "RUST_LOG": "error",
    }


def main() -> None:
    ingress, admin, node, service = free_ports(4)
    with tempfile.TemporaryDirectory(prefix="aip-bench-", ignore_cleanup_errors=True) as folder:
        quiet = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL, "cwd": folder}
        server = subprocess.Popen([str(BINARY)], env=settings(folder, ingress, admin, node), **quiet)
        script = str(Path(__file__).absolute())
        serving = subprocess.Popen([sys.executable, script, "worker", str(service)], **quiet)
        try:
            insist(admin, "/deployments", {"uri": f"http://127.0.0.1:{service}"}, server)
            insist(ingress, "/steps/chain", 3, server)
            if sys.argv[1:2] == ["first-calls"]:
                first_calls(ingress, int(sys.argv[2]), [server.pid, serving.pid])
                return
            if wants_small_runs():
                say("durable", [small_runs(ingress)], "runs/s", PACKAGE, NOTE)
                return
            for shape in ("chain", "fan"):
                values = [timed(lambda shape=shape: post(ingress, f"/steps/{shape}", STEPS))]
                say(f"durable {shape}", values, "s", PACKAGE, NOTE)
        finally:
            serving.kill()  # It would wait for open streams.
            server.terminate()
            try:
                server.wait(20)
            except subprocess.TimeoutExpired:
                server.kill()


if sys.argv[1:2] == ["worker"]:
    worker(int(sys.argv[2]))
else:
    main()
