"""A platform's processes in one, over their own sockets and on a real disk: only Ray is not there, nor the root's supervisors.

`Costs` counts what they do. The fsyncs that follow every 50 ms are moved out of the way, so that no count depends on time.
"""

from __future__ import annotations

import asyncio
import atexit
import functools
import itertools
import os
import shutil
import tempfile
import time
from collections import Counter
from collections.abc import AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any, ClassVar

import httpx2
import msgspec
import pytest
from fastapi import FastAPI

import aip
from aip.actors.base.process import Process
from aip.actors.cell import process as cell
from aip.actors.cell.process import CellProcess
from aip.actors.clients.orchestrator import OrchestratorClient
from aip.actors.ipc import peers
from aip.actors.ipc.link import Connection
from aip.actors.ipc.paths import NodePaths
from aip.actors.ipc.request import handlers_of, handles
from aip.actors.records.in_use import InUse
from aip.actors.records.pool import PoolSpec
from aip.actors.records.run_spec import RunSpec, write_spec
from aip.actors.registry import process as registry
from aip.actors.root.rule_memory import RuleMemoryKeeper
from aip.actors.runs import run
from aip.actors.runs.host import RunProcess
from aip.actors.shard.process import CheckpointShard
from aip.agent import manifest
from aip.gateway import service
from aip.gateway.app import application
from aip.gateway.transport.listen import Endpoint
from aip.governance.audit import Batch
from aip.governance.policy import followers, rollout
from aip.governance.policy.engine import RegoCppEngine
from aip.governance.projects import DEFAULT, ProjectStore, Role
from aip.governance.projects.project import mint
from aip.runtime import codec
from aip.runtime.delivery.placement import CellRecord, Membership, Placement
from aip.runtime.journal import state_journal
from aip.storage.settings import Home

POOL = "0123456789ab"
TYPES = {f"{name.lower()}@{POOL}": f"{__name__}:{name}" for name in ("Echo", "Asker", "Waiter", "Talker")}
ASKED_AT_ONCE = 256
PLAN = """
apiVersion: aip/v3
kind: Plan
metadata: {name: costs}
agents:
  asker: {use: "agents:Asker"}
  echo: {use: "agents:Echo", replicas: {max: 8}}
tasks:
"""


class Echo(aip.Agent):
    @aip.capability
    async def echo(self, n: int = 0) -> int:
        return n


class Asker(aip.Agent):
    @aip.capability(timeout_s=280.0)
    async def ask(self, count: int, ctx: aip.Context) -> int:
        """Ask `count` agents, once each."""
        numbers = iter(range(count))

        async def some() -> None:
            for n in numbers:
                await ctx.call(f"echo@{POOL}/live.{n}", "echo", {"n": n})

        await asyncio.gather(*(some() for _ in range(ASKED_AT_ONCE)))
        return count

    @aip.capability(timeout_s=280.0)
    async def ask_elsewhere(self, count: int, ctx: aip.Context) -> int:
        """An agent of the other cell, so many times, one after the other."""
        here = Processes.placement.locate(ctx.agent)
        others = (f"echo@{POOL}/other.{n}" for n in range(100))
        target = next(one for one in others if Processes.placement.locate(one) != here)
        for n in range(count):
            await ctx.call(target, "echo", {"n": n})
        return count

    @aip.capability
    async def post(
        self,
        to: str,
        letters: list[list[Any]],
        ctx: aip.Context,
        until: str = "",
        together: bool = False,
    ) -> list[str]:
        """Send messages, each with its capability, and return when a waiter has begun what `until` names."""
        if together:
            return await asyncio.gather(*(ctx.send(to, message, name) for name, message in letters))
        sent = [await ctx.send(to, message, capability) for capability, message in letters]
        while until and until not in Waiter.begun:
            await asyncio.sleep(0.01)
        return sent


class Waiter(aip.Agent):
    begun: ClassVar[list[str]] = []
    stopped: ClassVar[list[str]] = []  # Calls that were cancelled.

    @aip.capability
    async def wait(self, name: str) -> str:
        self.begun.append(name)
        try:
            await asyncio.Event().wait()
        except asyncio.CancelledError:
            self.stopped.append(name)
            raise
        return name

    @aip.capability
    async def order(self, text: str, ctx: aip.Context) -> Any:
        return await ctx.question(text)

    @aip.capability
    async def pay(self, tokens: int, ctx: aip.Context) -> None:
        await ctx.spend(tokens=tokens)
        self.begun.append(f"paid {tokens}")

    @aip.capability
    async def count(self, to: int, ctx: aip.Context) -> int:
        for n in range(to):
            await ctx.progress(n / to, str(n))
        return to

    @aip.capability
    async def numbers(self, name: str) -> AsyncIterator[int]:
        """All of them, until the reader leaves."""
        try:
            for n in itertools.count():
                yield n
        finally:
            self.stopped.append(name)

    async def on_start(self, ctx: aip.Context) -> None:
        self._notes = ctx.restored or []

    @aip.capability
    async def note(self, text: str, ctx: aip.Context) -> list[str]:
        self._notes.append(text)
        await ctx.checkpoint(self._notes)
        return list(self._notes)

    @aip.capability
    async def courses(self, ctx: aip.Context) -> AsyncIterator[str]:
        yield "bread"
        yield await ctx.question("And then?")


class Talker(aip.Agent):
    """Talks with people, as they say."""

    @aip.capability
    async def ask(self, message: aip.Message, ctx: aip.Context) -> Any:
        while message.text == "ask me":
            message = await ctx.question("And now?", aip.Message)
        match message.text:
            case "refuse":
                raise aip.errors.Denied("not today")
            case "fail":
                raise aip.errors.InvalidPayload("cannot")
            case "reply":
                return aip.Message([{"type": "text", "text": "a direct reply"}])
            case "wait":
                await ctx.progress(0.5, "half of it")
                await Waiter().wait(message.conversation)
        return message.parts

    @aip.capability
    async def words(self, text: str) -> AsyncIterator[str]:
        for word in text.split():
            yield f"{word} "

    @aip.capability
    async def guess(self, ctx: aip.Context) -> str:
        number = await ctx.question("Which number?", int)
        sure = await ctx.question("Sure?", bool)
        return f"{number} {sure}"


class Costs(Counter[str]):
    """`decisions` of the policy engine, `fsyncs`, calls through Ray (`ray`), and requests over sockets by their method."""

    def __init__(self, patch: pytest.MonkeyPatch) -> None:
        super().__init__()
        self._count(patch, RegoCppEngine, "evaluate", lambda *_: "decisions")
        self._count(patch, os, "fsync", lambda *_: "fsyncs")
        self._count(patch, os, "fdatasync", lambda *_: "fsyncs")
        self._count(patch, peers, "by_name", lambda *_: "ray")
        self._count(patch, Connection, "exchange", lambda _, method, payload: method)

    def _count(self, patch: pytest.MonkeyPatch, place: Any, name: str, what: Callable[..., str]) -> None:
        done = getattr(place, name)

        def counted(*arguments: Any) -> Any:
            self[what(*arguments)] += 1
            return done(*arguments)

        patch.setattr(place, name, counted)


class Root(Process):
    """The membership, and the end of each run."""

    role = "orchestrator"

    def __init__(self, site: NodePaths, cells: int) -> None:
        super().__init__(site, "orchestrator", 1)
        self.methods |= handlers_of(RuleMemoryKeeper(site.home, time.time))
        members = tuple(CellRecord(f"cell-{POOL}-{number}", POOL, site.node, 1) for number in range(cells))
        self.membership = Membership(1, {POOL: members}, dict.fromkeys(TYPES, POOL))

    @handles(OrchestratorClient.membership)
    async def _membership(self) -> Membership:
        return self.membership

    @handles(OrchestratorClient.join)
    async def _join(self, name: str, agents: int = 0) -> bytes:
        return msgspec.msgpack.encode(self.membership)

    @handles(OrchestratorClient.want_broker)
    @handles(OrchestratorClient.want_bank)
    @handles(OrchestratorClient.want_effects)
    async def _want(self) -> None:
        """Tests start it themselves."""

    @handles(OrchestratorClient.in_use)
    async def _in_use(self) -> InUse:
        return InUse()

    @handles(OrchestratorClient.load)
    async def _load(self, **load: Any) -> int:
        return 1


class Log(Process):
    """The audit log, of which only the kinds are kept."""

    role = "audit"

    async def opened(self) -> None:
        self.kinds: Counter[str] = Counter()
        self.methods["append"] = self._append

    async def _append(self, payload: bytes) -> bytes:
        self.kinds.update(note.kind for note in msgspec.msgpack.decode(payload, type=Batch).notes)
        return b""


class Registry(registry.Registry):
    """The registry, to which the types are declared."""

    async def opened(self) -> None:
        await super().opened()
        for kind, cls in zip(TYPES, (Echo, Asker, Waiter, Talker), strict=True):
            await self._declare(kind, POOL, manifest(cls), in_plans_only=False)


class Unwatched:
    """Several loops' worth of work share one here: none of them is blocked."""

    def __init__(self, *_: Any) -> None:
        pass

    def beat(self, idle_s: float = 0.0) -> None:
        pass

    leave = beat


class Processes:
    placement: ClassVar[Placement]

    def __init__(self, site: NodePaths, costs: Costs, opened: list[Process]) -> None:
        self.site = site
        self.costs = costs
        self._opened = opened
        self.registry = next(one for one in opened if isinstance(one, Registry))
        self._runs = 0

    @asynccontextmanager
    async def gateway(self, patch: pytest.MonkeyPatch) -> AsyncIterator[httpx2.AsyncClient]:
        """A client of the gateway, with a key of the home's own project."""
        async with self.gateway_app(patch) as (app, headers):
            transport = httpx2.ASGITransport(app=app, client=("192.0.2.1", 1))
            async with httpx2.AsyncClient(
                transport=transport, base_url="http://aip", headers=headers
            ) as http:
                yield http

    @asynccontextmanager
    async def gateway_app(
        self, patch: pytest.MonkeyPatch, port: int = 0, public: Sequence[str] = ()
    ) -> AsyncIterator[tuple[FastAPI, dict[str, str]]]:
        """The gateway while it is open, and headers with a key. Its own `Platform` is a stub."""
        client = self.platform = SimpleNamespace(
            record=SimpleNamespace(in_force=self.site.limits), close=lambda: None
        )
        patch.setattr(service, "connect", lambda home: client)
        patch.setattr(service, "sockets_of", lambda record: Path(self.site.sockets))
        record, shown = mint(DEFAULT, Role.OPERATOR, "user:ada", time.time())
        with ProjectStore(self.site.home).changed(lambda changes: None) as page:
            page.add_key(record)
        app = application(self.site.home, [Endpoint("127.0.0.1", port)] if port else [], public=public)
        async with app.router.lifespan_context(app):
            yield app, {"Authorization": f"Bearer {shown}"}

    def cell_processes(self) -> list[CellProcess]:
        return [one for one in self._opened if isinstance(one, CellProcess)]

    def journaled_bytes(self, name: str) -> int:
        """The size of the journal in this folder of the home."""
        return sum(segment.stat().st_size for segment in (self.site.home.root / name).glob("segment-*"))

    async def run(self, tasks: str, watch: bool = False) -> str:
        """The name of a run of these tasks, which has succeeded. `costs` begins anew with it. `watch` follows it."""
        self._runs += 1
        name = f"r-{self._runs:018}"
        types = {kind.partition("@")[0]: kind for kind in TYPES}
        plan = (PLAN + tasks).encode()
        write_spec(
            self.site.home, RunSpec(name, plan, "plan.yaml", codec.encode({}), types, [], "user:ada", 0.0)
        )
        process = RunProcess(self.site, f"run-{name}", 1, name)
        self._opened.append(process)
        self.costs.clear()
        await process.open()
        seen = {"version": -1, "state": ""}
        while watch and seen["state"] != "succeeded":
            asked = msgspec.msgpack.encode({"after": seen["version"], "wait_s": 30.0})
            seen = msgspec.msgpack.decode(await process.peers.request(process.name, "view", asked))
        while not (self.site.home.runs / name / "view.json").exists():
            await asyncio.sleep(0.01)
        assert str(process.runs[name].machine.run.state) == "succeeded", process.runs[name].machine.run.error
        return name


@functools.cache
def _home_with_policy() -> tempfile.TemporaryDirectory[str]:
    folder = tempfile.TemporaryDirectory(prefix="aip-test-")
    atexit.register(folder.cleanup)
    rollout.ensure_active(Home(Path(folder.name)))
    return folder


def activate_policy(home: Home) -> None:
    """Give a home the shipped policy as a copy: each activation would run all of its tests."""
    if not rollout.folder(home).exists():
        shutil.copytree(rollout.folder(Home(Path(_home_with_policy().name))), rollout.folder(home))


async def in_force(home: Home, folder: Path) -> None:
    """Activate the policy in a folder, and wait until each process has it."""
    rollout.activate(home, folder)
    while followers.behind(home, rollout.load_versions(rollout.folder(home)).number):
        await asyncio.sleep(0.02)


@asynccontextmanager
async def processes(folder: Path, cells: int, patch: pytest.MonkeyPatch) -> AsyncIterator[Processes]:
    patch.setattr(cell, "Watchdog", Unwatched)
    patch.setattr("aip.actors.base.ray_host.capture", lambda *_: None)
    patch.setenv("AIP_HOME", str(folder))  # Each cell sets it, and a test must leave it as it was.
    patch.setattr(state_journal, "SYNC_EVERY_S", 3_600.0)  # Only what somebody waits for is counted.
    patch.setattr(run, "LINGER_S", 3_600.0)  # Longer than the test: a process leaves through Ray.
    with tempfile.TemporaryDirectory() as sockets:  # A socket's path must be short.
        site = NodePaths("p", str(folder), sockets)
        site.home.make()
        site.health.mkdir(parents=True, exist_ok=True)
        activate_policy(site.home)
        pool = PoolSpec(POOL, TYPES, "")
        root = Root(site, cells)
        opened: list[Process] = [Log(site, "audit", 1), Registry(site, "registry", 1), root]
        opened.append(CheckpointShard(site, "checkpoint-0", 1))
        opened += [CellProcess(site, one.cell_id, 1, pool) for one in root.membership.cells()]
        try:
            for process in opened:
                await process.open()
            for one in root.membership.cells():
                await root.peers.request(one.cell_id, "membership", msgspec.msgpack.encode(root.membership))
            Processes.placement = Placement(root.membership)
            yield Processes(site, Costs(patch), opened)
        finally:
            for process in reversed(opened):
                await process.closing()
                for task in list(process._tasks):
                    task.cancel()
                await process.endpoint.close()
                process.peers.close()
