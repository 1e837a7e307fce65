"""Writes that three replicas have synced, beside three members of etcd; and the pause in them when the leader is killed.

Only a client's writes stand beside etcd: messages to a queue, each of which passes the guard and the broker and is answered when
a majority has it. Those of etcd call `Put` at its leader by gRPC, from the same event loop.

The other writers append to a journal in the home of a real platform and wait for `durable`, as its own processes do. At the end
the home is removed and restored, and its records are counted.
"""

from __future__ import annotations

import asyncio
import json
import os
import shutil
import signal
import subprocess
import tempfile
import time
import urllib.request
from collections.abc import Awaitable, Callable, Iterator
from contextlib import AsyncExitStack, closing, contextmanager, suppress
from itertools import count
from typing import Any

from aip import client
from aip.actors.clients.client_cell import ClientCell
from aip.actors.ipc.peers import Peers
from aip.actors.ipc.platform_keys import credentials_of
from aip.actors.launch import launcher
from aip.actors.launch.ray_head import LaunchOptions, free_port
from aip.actors.records import processes
from aip.actors.records.running import sockets_of
from aip.governance.kill import Fence
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.log import open_copy
from aip.runtime.journal.replicated import Replicas, use_replicas
from aip.runtime.journal.state_journal import StateJournal

from .row import Row, measured, quantile, spread
from .stage import Stage, stage

BENCH = "consensus"
VALUE = os.urandom(256)
WRITERS = (1, 16, 64, 500)  # `etcdctl check perf` has 50 to 1,000.
BATCH, BATCHES = 64, 16
BATCH_GOAL = 10.0  # Times the rate of as many single writes.
FAILOVER_GOAL_S = 0.5
ROUNDS, ROUND_S = 3, 1.5
ETCD_WITHIN_S = 30.0
PER_QUEUE = 5_000  # Half of what may wait for one recipient.

Write = Callable[[], Awaitable[object]]


def rows(*, peers: bool, kills: int) -> Iterator[Row]:
    with stage(LaunchOptions(replicas=3)) as platform:
        platform.platform.send("queue/first", "starts the broker")
        yield from asyncio.run(_client_rows(platform, peers))
    with stage(LaunchOptions(replicas=3)) as platform:
        found, acknowledged = asyncio.run(_measure(platform, kills))
        yield from found
        home = platform.home
        processes.signal_all(processes.owned_processes(platform.record), "kill")
        launcher.stop(home)
        shutil.rmtree(home.root)
        client.connect(home, start=True, options=LaunchOptions(restore=True)).close()
        lost = max(0, acknowledged - open_copy(home.state / BENCH).last_index)
        yield Row(
            BENCH,
            "acknowledged records that a restore lacks",
            lost,
            "records",
            goal=0,
            note=f"of {acknowledged:,}",
        )


async def _measure(platform: Stage, kills: int) -> tuple[list[Row], int]:
    async with AsyncExitStack() as stack:
        peers = stack.enter_context(closing(Peers(sockets_of(platform.record))))
        use_replicas(Replicas(peers.flush_replicas))
        stack.callback(use_replicas, None)
        journal = StateJournal(DiskStorage(platform.home.state / BENCH, "a benchmark"))
        stack.push_async_callback(journal.close)

        async def write(records: int = 1) -> None:
            journal.append(*[(1, VALUE)] * records)
            await journal.durable()

        found = [
            measured(
                BENCH,
                f"single writes, {writers} under way",
                [await _rate(write, writers) for _ in range(ROUNDS)],
                "/s",
                more_is_better=True,
                note="appends to a journal, within a process of the platform",
            )
            for writers in WRITERS
        ]
        singles, rates = [], []
        for _ in range(ROUNDS):
            singles.append(await _rate(write, BATCHES))
            rates.append(BATCH * await _rate(lambda: write(BATCH), BATCHES))
        single = spread(singles).median
        beside: dict[str, Any] = {
            "reference": f"{BATCHES} single writes",
            "reference_value": single,
            "goal": single * BATCH_GOAL,
        }
        found.append(
            measured(
                BENCH, f"batches of {BATCH}, {BATCHES} under way", rates, "/s", more_is_better=True, **beside
            )
        )
        pauses = [await _pause_s(platform, write) for _ in range(kills)]
        name, note = (
            f"pause of writes after kill -9 of the leader, p99 of {kills}",
            f"p50 {spread(pauses).median:.3f} s",
        )
        found.append(Row(BENCH, name, quantile(pauses, 0.99), "s", goal=FAILOVER_GOAL_S, note=note))
        return found, journal.journal.last_index


async def _client_rows(platform: Stage, with_etcd: bool) -> list[Row]:
    """The senders share the connection that `Platform.send` uses, as those of etcd share a channel."""
    home, record, numbers, text = platform.home, platform.record, count(), VALUE.hex()[: len(VALUE)]
    fence, credentials = Fence(home.state / "kill"), credentials_of(home)
    cell = ClientCell(sockets_of(record), f"client-bench-{os.getpid()}", fence, record.in_force, credentials)

    async def write() -> None:
        await cell.send(f"queue/{next(numbers) // PER_QUEUE}", text, by="user:bench")

    found = []
    async with AsyncExitStack() as stack:
        await cell.join()
        stack.push_async_callback(cell.leave)
        put = None
        if with_etcd and shutil.which("etcd"):
            import grpc

            folder = stack.enter_context(tempfile.TemporaryDirectory(dir=platform.home.root.parent))
            channel = grpc.aio.insecure_channel(
                stack.enter_context(_etcd(folder)), [("grpc.enable_http_proxy", 0)]
            )
            put = _put(await stack.enter_async_context(channel))
        for writers in WRITERS:
            ours, theirs = [], []
            for _ in range(ROUNDS):
                ours.append(await _rate(write, writers))
                theirs += [await _rate(put, writers)] if put else []
            beside: dict[str, Any] = {"note": "no etcd: apt install etcd-server" if with_etcd else ""}
            if theirs:
                beside = {
                    "reference": "etcd",
                    "reference_value": spread(theirs).median,
                    "goal": spread(theirs).median if writers > 1 else None,
                }
            name = f"writes of a client, {writers} under way"
            found.append(measured(BENCH, name, ours, "/s", more_is_better=True, **beside))
    return found


async def _rate(write: Write, writers: int) -> float:
    began, written = time.perf_counter(), count()

    async def writer() -> None:
        while time.perf_counter() - began < ROUND_S:
            await write()
            next(written)

    await asyncio.gather(*(writer() for _ in range(writers)))
    return next(written) / (time.perf_counter() - began)


async def _pause_s(platform: Stage, write: Write) -> float:
    """From the kill of a leader with a write under way, to the end of a write that began after it."""
    while True:
        await write()
        status = platform.platform.ask("orchestrator", "status")
        roles = {
            row["member"]: row["role"]
            for row in platform.platform.ask("orchestrator", "consensus")["members"]
        }
        (branch,) = [one for one in status["tree"]["children"] if one["name"] == "consensus"]
        pids = {roles.get(child["name"]): child["pid"] for child in branch["children"]}
        if sorted(roles.values()) == ["follower", "follower", "leader"]:
            break
        await asyncio.sleep(0.2)
    under_way = asyncio.ensure_future(write())
    await asyncio.sleep(0.001)
    began = time.perf_counter()
    os.kill(pids["leader"], signal.SIGKILL)
    await asyncio.gather(under_way, write())
    return time.perf_counter() - began


def _put(channel: Any) -> Write:
    call, numbers = channel.unary_unary("/etcdserverpb.KV/Put"), count()
    # A PutRequest of etcd's rpc.proto: field 1, a key of 8 bytes; field 2, a value of 256.
    return lambda: call(b"\x0a\x08%08d\x12\x80\x02%b" % (next(numbers), VALUE))


@contextmanager
def _etcd(folder: str) -> Iterator[str]:
    """Three members with their default settings. Gives the address of the leader."""
    members = {
        f"e{n}": (f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}") for n in range(3)
    }
    cluster = ",".join(f"{name}={peer}" for name, (peer, _) in members.items())
    started = [
        subprocess.Popen(
            [
                *("etcd", f"--name={name}", f"--data-dir={folder}/{name}", f"--initial-cluster={cluster}"),
                *(f"--listen-peer-urls={peer}", f"--initial-advertise-peer-urls={peer}"),
                *(f"--listen-client-urls={url}", f"--advertise-client-urls={url}"),
            ],
            stdout=subprocess.DEVNULL,
            stderr=subprocess.DEVNULL,
        )
        for name, (peer, url) in members.items()
    ]
    try:
        yield _leader([url for _, url in members.values()]).removeprefix("http://")
    finally:
        for process in started:
            process.kill()
            process.wait()


def _leader(urls: list[str]) -> str:
    deadline, direct = (
        time.monotonic() + ETCD_WITHIN_S,
        urllib.request.build_opener(urllib.request.ProxyHandler({})),
    )
    while time.monotonic() < deadline:
        for url in urls:
            with suppress(OSError), direct.open(f"{url}/v3/maintenance/status", b"{}", 5) as answer:
                status = json.load(answer)
                if status.get("leader") == status["header"]["member_id"]:
                    return url
        time.sleep(0.2)
    raise TimeoutError("etcd has elected no leader")
