"""The processes of runs. Most runs share a `RunHost`; a service or a large run has a `RunProcess` (`root/run_supervisors.py`).

In a host, each run keeps its own identity: its name `run-RUN`, its generation, its socket and its proof of identity. So cells,
clients and sender checks need not know where a run lives. Only calls through Ray go to the host's actor.

A run that cannot start does not affect the others. If a host dies, all its runs restart from their journals.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
from collections import Counter
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field

from aip.base.shield import shield
from aip.base.system import open_files_max
from aip.errors import AIPError, PlatformUnavailable
from aip.runtime.delivery.peer_identity import PeerIdentity
from aip.runtime.delivery.placement import Membership
from aip.runtime.hosting.cell import SWEEP_S
from aip.runtime.hosting.drain import NAMED_MAX, Step, Work
from aip.runtime.tick import Ticker, next_tick
from aip.telemetry.metrics import Measure

from ..base.process import Process, check_sender
from ..clients.cell import CellClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.run import run_process
from ..clients.run_host import RunHostClient
from ..clients.worker import WorkerClient
from ..ipc.link import Endpoint
from ..ipc.paths import NodePaths
from ..ipc.peers import NotOpen
from ..ipc.request import handles
from ..records.health import BEAT_S
from ..records.membership import offer
from .run import ActiveRun
from .shared import Shared

REFRESH_EVERY_S = 2.0
WAITING_EVERY_S = 1.0
FILES_OF_RUN = 16  # Open files per run: its journal, its socket, and connections to a few cells and clients.
RUNS_MAX = 4_000  # The maximum number of runs per host. A busy host checks each run ten times a second.


async def _every(pause_s: float, work: Callable[[], Awaitable[None]]) -> None:
    while True:
        await work()
        await next_tick(pause_s)


class _WithRuns(Process):
    """The base class of processes that host runs. It does the periodic upkeep once for all of them."""

    role = "run"

    async def opened(self) -> None:
        self.runs: dict[str, ActiveRun] = {}  # The runs that have begun, by id.
        self._spent_by_ended: Counter[str] = Counter()
        self._ticker = Ticker()  # The cells of all runs share this.
        self.shared = Shared(self)
        await self.shared.open()

    def begin(self) -> None:
        self.task(self.shared.policy.follow())
        self.task(self._keep_sweeping())
        self.task(_every(REFRESH_EVERY_S, self._refresh_membership))
        self.task(_every(WAITING_EVERY_S, self._refresh_waiting))

    async def _refresh_waiting(self) -> None:
        if runs := [run for run in self.runs.values() if run.may_wait]:
            with contextlib.suppress(AIPError):
                waiting = await self.shared.orchestrator.waiting()
                for run in runs:
                    run.queries.show_waiting(waiting.get(run.run, []))

    def _add(self, run: ActiveRun) -> None:
        self.runs[run.run], run.cell.ticker = run, self._ticker
        self._ticker.wake()

    def _is_busy(self) -> bool:
        return any(run.attempts or run.cell.is_busy() for run in self.runs.values())

    async def _keep_sweeping(self) -> None:
        while True:
            self._sweep()
            await self._ticker.next(self._is_busy, SWEEP_S, BEAT_S)

    def _sweep(self) -> None:
        for run in list(self.runs.values()):
            try:
                run.sweep()
            except Exception as error:  # noqa: BLE001 - the other runs go on
                self.report_failure(run.name, error)

    async def _refresh_membership(self) -> None:
        """Fetch the list of running cells if this process missed an update. The orchestrator pushes each update only once."""
        # Collect the budget reservations first, and fetch the list of cells afterwards. In the other order, a cell that started
        # in between would be missing from the list, and its reservations would look abandoned.
        holds = {run: run.holds() for run in self.runs.values()}
        is_newest = False
        with contextlib.suppress(AIPError):
            newest = await self.shared.orchestrator.epoch()
            await self._catch_up(newest)
            is_newest = newest == self.shared.placement.epoch
        for run, held in holds.items():
            if self.runs.get(run.run) is run:
                run.task(run.refresh(held if is_newest else []))

    async def _catch_up(self, epoch: int) -> None:
        if epoch > self.shared.placement.epoch:
            self._adopt(await self.shared.orchestrator.membership())

    @handles(CellClient.membership)
    async def _membership(self, membership: bytes) -> None:
        self._adopt(membership)

    def _adopt(self, membership: Membership | bytes) -> None:
        if (gone := offer(self.shared.placement, membership)) is not None:
            for run in list(self.runs.values()):
                run.cell.moved(gone)

    @handles(WorkerClient.drain)
    async def _drain(self, step: Step) -> Work:
        works = await asyncio.gather(*(run.drain(step) for run in self.runs.values()))
        if step == Step.FLUSH:
            await self.feed.flush()
        agents = tuple(agent for work in works for agent in work.agents)[:NAMED_MAX]
        return Work(any(work.is_busy for work in works), agents, sum(work.turns_ended for work in works))

    def counts(self) -> tuple[int, int, int, int]:
        return 0, 0, 0, sum(run.attempts for run in self.runs.values())

    def measures(self) -> Iterable[Measure]:
        for state, count in Counter(run.machine.run.state for run in self.runs.values()).items():
            yield Measure("aip_runs", count, str(state))
        yield Measure("aip_attempts", self.counts()[3])
        yield Measure("aip_budget_calls_waiting", sum(run.waiting_holds for run in self.runs.values()))
        spent = self._spent_by_ended.copy()
        for run in self.runs.values():
            spent.update(run.spent())
        for unit, amount in spent.items():
            yield Measure("aip_spent_total", amount, unit)


class RunProcess(_WithRuns):
    """A process dedicated to one run, and named after it."""

    def __init__(self, site: NodePaths, name: str, generation: int, run: str) -> None:
        super().__init__(site, name, generation)
        self.run = run

    async def opened(self) -> None:
        await super().opened()
        self._run = ActiveRun(self.shared, self.run, self.generation, self.peers, self.depart)
        await self._run.open()
        self.methods |= self._run.methods

    def begin(self) -> None:
        self._run.begin()
        self._add(self._run)
        super().begin()

    async def closing(self) -> None:
        await self._run.close()


@dataclass(slots=True)
class _Hosted:
    generation: int
    begun: asyncio.Future[None]
    leaving: asyncio.Event = field(default_factory=asyncio.Event)
    left: asyncio.Event = field(default_factory=asyncio.Event)


class RunHost(_WithRuns):
    """A process that many runs share."""

    async def opened(self) -> None:
        await super().opened()
        self._hosted: dict[str, _Hosted] = {}
        self._endpoints: dict[str, Endpoint] = {}  # Each run's endpoint, by its process name.
        files_max = open_files_max(os.getpid()) or RUNS_MAX * FILES_OF_RUN
        self._runs_max = min(RUNS_MAX, files_max // FILES_OF_RUN)

    def endpoint_of(self, name: str) -> Endpoint:
        if name == self.name:
            return self.endpoint
        if name not in self._endpoints:
            raise NotOpen(f"the run {name} is not hosted in the process {self.name}")
        return self._endpoints[name]

    @handles(RunHostClient.start)
    async def _start(self, run: str, generation: int, epoch: int, is_nested: bool) -> int:
        check_sender(OrchestratorClient.process)
        await self._catch_up(epoch)
        while (hosted := self._hosted.get(run)) is not None and hosted.leaving.is_set():
            await hosted.left.wait()  # The exiting run still holds the journal.
        if hosted is None:
            # Admit a child run even beyond the limit. Otherwise waiting parents could fill the host, and never end.
            if len(self._hosted) >= self._runs_max and not is_nested:
                raise PlatformUnavailable(
                    f"{self.name} has reached its limit of {self._runs_max} runs, so this run must wait",
                    hint="raise limits.run_hosts in aip.yaml, or the limit of open files (`aip doctor`)",
                )
            hosted = self._hosted[run] = _Hosted(generation, asyncio.get_running_loop().create_future())
            self.task(self._host(run, hosted))
        await shield(hosted.begun)
        return hosted.generation

    async def _host(self, run: str, hosted: _Hosted) -> None:
        """Host a run from its start to its end, then release everything that it opened."""
        name = run_process(run)
        peers = self.peers_as(lambda: PeerIdentity(name, hosted.generation))
        active = ActiveRun(self.shared, run, hosted.generation, peers, hosted.leaving.set)
        try:
            async with contextlib.AsyncExitStack() as opened:
                opened.callback(peers.close)
                opened.push_async_callback(active.close)
                await active.open()
                endpoint = await self._listen(name, active.methods)
                opened.push_async_callback(endpoint.close)
                active.begin()
                self._add(active)
                self._endpoints[name] = endpoint
                hosted.begun.set_result(None)
                await hosted.leaving.wait()
                del self.runs[run], self._endpoints[name]
                self._spent_by_ended.update(active.spent())
        except Exception as error:
            if hosted.begun.done():
                raise
            hosted.begun.set_exception(error)
        finally:
            del self._hosted[run]
            hosted.left.set()

    @handles(RunHostClient.has)
    async def _has(self, run: str) -> bool:
        return run in self._hosted

    @handles(RunHostClient.until_left)
    async def _until_left(self, run: str, generation: int) -> None:
        if (hosted := self._hosted.get(run)) is not None and hosted.generation == generation:
            await hosted.left.wait()

    @handles(RunHostClient.stop)
    async def _stop(self, run: str, generation: int) -> None:
        check_sender(OrchestratorClient.process)
        if (hosted := self._hosted.get(run)) is not None and hosted.generation == generation:
            hosted.leaving.set()

    async def closing(self) -> None:
        for hosted in self._hosted.values():
            hosted.leaving.set()
        await asyncio.gather(*(hosted.left.wait() for hosted in self._hosted.values()))
