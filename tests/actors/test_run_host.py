"""Runs that share a process: what each costs, what it leaves behind, and that a broken one fails alone."""

from __future__ import annotations

import asyncio
import gc
import math
from types import SimpleNamespace

import psutil
import pytest
from processes_kit import PLAN, TYPES, processes

from aip.actors.clients.run import RunClient
from aip.actors.clients.run_host import RunHostClient
from aip.actors.ipc.peers import NotOpen, Peers
from aip.actors.records.run_spec import RunSpec, write_spec
from aip.actors.runs import history
from aip.actors.runs.host import RunHost
from aip.actors.runs.run import ActiveRun
from aip.client.local_runs import LiveRuns
from aip.errors import Corrupt, PlatformUnavailable
from aip.runtime import codec
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PeerIdentity
from aip.runtime.ports import CellLost

THREE = """
  a: {agent: echo, capability: echo, deadline: 1h}
  b: {agent: echo, capability: echo, needs: [a]}
  c: {agent: echo, capability: echo, needs: [b]}
"""
GATE = "  ask: {gate: {question: 'go on?'}}\n"


class Hosting:
    def __init__(self, made, host):
        self.host, self.costs, self.home = host, made.costs, made.site.home
        self.peers = host.peers_as(lambda: PeerIdentity("orchestrator", 1))
        self.client = RunHostClient(self.peers, host.name)

    async def start(self, run, tasks=THREE, generation=1, is_nested=False):
        types = {kind.partition("@")[0]: kind for kind in TYPES}
        plan = (PLAN + tasks).encode()
        write_spec(self.home, RunSpec(run, plan, "plan.yaml", codec.encode({}), types, [], "user:ada", 0.0))
        return await self.client.start(run, generation, 1, is_nested)

    async def stop(self, run, generation=1):
        await self.client.stop(run, generation)
        await self.client.until_left(run, generation)

    async def complete(self, run):
        await self.start(run)
        view = await RunClient(self.peers, run).view()
        while view["state"] == "running":
            view = await RunClient(self.peers, run).view(view["version"], 30.0)
        assert view["state"] == "succeeded"
        while not (self.home.runs / run / "view.json").exists():
            await asyncio.sleep(0.002)
        await self.stop(run)


@pytest.fixture
async def hosting(tmp_path, monkeypatch):
    monkeypatch.setattr(gc, "set_threshold", lambda *_: None)
    async with processes(tmp_path, 1, monkeypatch) as made:
        host = RunHost(made.site, "runs-0", 1)
        made._opened.append(host)
        await host.open()
        found = Hosting(made, host)
        yield found
        found.peers.close()


@pytest.mark.parametrize("count", [3, 30])
async def test_a_further_small_run_needs_no_decision_no_history_and_two_views(hosting, monkeypatch, count):
    monkeypatch.setattr(history, "FRESH_TIMES", 1e9)
    monkeypatch.setattr("aip.actors.runs.queries.VIEW_PAUSE_S_MIN", 60.0)
    await hosting.complete("r-first")
    await hosting.complete("r-second")
    costs = hosting.costs
    costs._count(monkeypatch, history, "_earlier", lambda *_: "histories")
    costs.clear()
    for number in range(count):
        await hosting.complete(f"r-{number}")
    assert costs["decisions"] <= 4, "only for a rate that the first runs did not have"
    assert (costs["histories"], costs["membership"], costs["ray"]) == (0, 0, 0)
    assert costs["view"] <= 2 * count
    assert costs["fsyncs"] <= 8 * count, (
        "three for its specification, three for a new journal, its end, its agent"
    )


async def test_runs_that_have_left_keep_no_file_socket_or_memory(hosting):
    await hosting.complete("r-first")
    files = psutil.Process().num_fds()
    for number in range(20):
        await hosting.complete(f"r-{number}")
    async with asyncio.timeout(30):
        while any(type(one) is ActiveRun and one.site is hosting.host.site for one in gc.get_objects()):
            await asyncio.sleep(0.2)
            gc.collect()
        # The other processes have connected meanwhile.
        while psutil.Process().num_fds() >= files + 20:
            await asyncio.sleep(0.2)
    assert not list(hosting.peers.socket("any").parent.glob("run-*"))


async def test_a_run_with_a_damaged_journal_fails_alone_and_releases_it(hosting):
    await hosting.start("r-bad", GATE)
    await hosting.stop("r-bad")
    (segment,) = (hosting.home.runs / "r-bad/journal").glob("segment-*")
    whole = segment.read_bytes()
    segment.write_bytes(bytes(100) + whole[100:])
    with pytest.raises(Corrupt):
        await hosting.start("r-bad", GATE, 2)
    await hosting.complete("r-good")
    segment.write_bytes(whole)
    assert await hosting.start("r-bad", GATE, 3) == 3


async def test_a_second_start_adopts_the_run_and_an_old_generation_cannot_stop_it(hosting):
    assert await hosting.start("r-1", GATE, 5) == 5
    assert await hosting.start("r-1", GATE, 6) == 5
    await hosting.stop("r-1", 4)
    assert await hosting.client.has("r-1")


async def test_a_watcher_gets_cell_lost_when_its_run_stops(hosting):
    await hosting.start("r-1", GATE)
    run = RunClient(hosting.peers, "r-1")
    watching = asyncio.ensure_future(run.view.once((await run.view())["version"], 30.0))
    await run.short()
    await hosting.stop("r-1")
    with pytest.raises(CellLost):
        await watching


async def test_a_run_that_is_passivating_refuses_decisions(hosting):
    await hosting.start("r-1", GATE)
    run, reported = hosting.host.runs["r-1"], asyncio.Event()

    async def run_ended(*_):
        reported.set()
        await asyncio.Event().wait()

    run._orchestrator = SimpleNamespace(run_ended=run_ended)
    run._busy_at_s = -math.inf
    await reported.wait()
    with pytest.raises(NotOpen):
        await RunClient(hosting.peers, "r-1").act("decide", "user:ada", task="ask")
    assert run.machine.run.state == "held"


def test_a_watcher_gets_the_end_of_a_restarted_run_under_a_version_that_it_has_seen():
    views = [{"state": "running", "version": 2}, {"state": "succeeded", "version": 2}]
    runs, answers = LiveRuns(SimpleNamespace(home=None, get=None, orchestrator=None)), iter(views)
    runs._live = lambda *_: next(answers)
    assert list(runs.watch("r-1")) == views


async def test_a_full_host_takes_only_nested_runs(hosting):
    hosting.host._runs_max = 1
    await hosting.start("r-1", GATE)
    with pytest.raises(PlatformUnavailable, match="its limit"):
        await hosting.start("r-2", GATE)
    assert await hosting.start("r-3", GATE, is_nested=True) == 1


async def test_only_the_orchestrator_starts_runs(hosting):
    peers = Peers(hosting.peers.socket("any").parent)
    with pytest.raises(SenderNotAllowed):
        await RunHostClient(peers, "runs-0").start("r-1", 1, 1, False)
    peers.close()
