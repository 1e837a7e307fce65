"""Supervises runs, and decides which process each runs in (`runs/host.py`).

Each active run has a supervisor of its own, so that a run that keeps failing stops no other. Runs share `limits.run_hosts`
processes, by a hash of their names. A host starts with its first run, and ends after `limits.idle_pool_s` without one.

A run has a process of its own if it could hold up others:

    a service       All calls of its agents pass through it.
    a large run     Its plan and inputs, its journal or its number of agents exceed the limits below.
    a suspect run   Its host was executing it when the host died or was killed as unresponsive, so it may be the cause.
"""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection

from aip.errors import AIPError
from aip.results.platform import ProcessTree
from aip.runtime.journal.log import journal_files
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.supervision.runner import OnChange, RunningChild
from aip.runtime.supervision.supervisor import ChildSpec, Restart, SupervisorSpec
from aip.storage.settings import Home

from ..base.process import Process
from ..base.supervisor import Branch, Child
from ..clients.run import run_process
from ..clients.run_host import RunHostClient
from ..ipc.peers import RUN, RUN_HOST, host_of
from ..records.health import read_page
from ..records.run_spec import RunSpec, folder
from ..runs.host import RunHost, RunProcess
from .membership import MembershipPublisher

# A run gets a process of its own if it exceeds one of these limits. At such sizes, starting the run or taking one step blocks
# its process for some tenths of a second.
SHARED_SPEC_BYTES_MAX = 256 * 2**10
SHARED_JOURNAL_BYTES_MAX = 4 * 2**20
SHARED_AGENTS_MAX = 1_000
# The backoff keeps a run below this number of restarts, so its supervisor never gives up.
SUPERVISION = SupervisorSpec(restarts_max=10_000, ordered=False)
SHUTDOWN_S = 10.0
LOOK_AGAIN_S = 0.05


def journaled_bytes(home: Home, run: str) -> int:
    # If a file vanishes, a service is compacting its journal, so assume a large size.
    with contextlib.suppress(FileNotFoundError):
        return sum(path.stat().st_size for path in journal_files(folder(home, run) / "journal"))
    return SHARED_JOURNAL_BYTES_MAX


def needs_own_process(spec: RunSpec, journal_bytes: int) -> bool:
    return (
        bool(spec.serves)
        or len(spec.plan_source) + len(spec.inputs) > SHARED_SPEC_BYTES_MAX
        or journal_bytes > SHARED_JOURNAL_BYTES_MAX
        or spec.demand.agents > SHARED_AGENTS_MAX
    )


class RunSupervisors:
    def __init__(
        self, process: Process, hosts: Branch, membership: MembershipPublisher, on_change: OnChange
    ) -> None:
        """`on_change` is called when a run that has its own process starts or exits."""
        self.process = process
        self.hosts = hosts
        self.membership = membership
        self.on_change = on_change
        self._runs: dict[str, _Supervised] = {}
        self._survivors: set[str] = set()  # Dedicated run processes that survived the previous orchestrator.
        self._used_at: dict[str, float] = {}  # When each host was last used.
        self._first_generation = hosts.next_generation
        self.generations_used = 0  # The highest number of generations that any finished run has used.
        self._added = asyncio.Event()

    def adopt(self, alive: Collection[str]) -> None:
        """Record which actors have survived the previous orchestrator."""
        self._survivors = {name for name in alive if name.startswith(RUN)}
        for name in alive:
            if name.startswith(RUN_HOST):
                self._want_host(name)

    # Runs

    async def start(self, spec: RunSpec, journal_bytes: int) -> None:
        """Start a run, unless it is supervised already."""
        while (supervised := self._runs.get(spec.run)) is not None:
            if not supervised.is_leaving:
                return
            await supervised.ended.wait()  # The exiting process still holds the journal.
        name = run_process(spec.run)
        is_alone = name in self._survivors or needs_own_process(spec, journal_bytes)
        self._survivors.discard(name)
        # A run with a journal is restarting, and needs a higher generation number than it had before. A new run can use the
        # lowest number.
        generation = self._first_generation + (self.generations_used if journal_bytes else 0)
        self._runs[spec.run] = _Supervised(self, spec, generation, is_alone)
        added, self._added = self._added, asyncio.Event()
        added.set()

    async def started(self, run: str, timeout_s: float = 60.0) -> None:
        """Wait until a run answers requests, including any time that it spends in the queue. Raises `TimeoutError`."""
        async with asyncio.timeout(timeout_s):
            while run not in self._runs:
                await self._added.wait()
            await self._runs[run].branch.started(run_process(run), timeout_s)

    async def stop(self, run: str) -> None:
        if (supervised := self._runs.get(run)) is not None:
            await supervised.stop()

    def expect_end(self, run: str) -> None:
        """Mark the coming exit of this run's process as expected, so that it does not count as a failure."""
        if (supervised := self._runs.get(run)) is not None and supervised.living is not None:
            supervised.living.leaving = True

    def forget(self, known: _Supervised) -> None:
        used = known.branch.next_generation - self._first_generation
        self.generations_used = max(self.generations_used, used)
        self._used_at[known.host] = time.monotonic()
        self.membership.run_processes.discard(known.name)
        self.process.peers.socket(known.name).unlink(missing_ok=True)  # A killed host leaves it behind.
        del self._runs[known.run]

    def has_process(self, run: str) -> bool:
        return run in self._runs

    def start_errors(self) -> dict[str, Exception]:
        """Return the error of each run whose process has failed at its latest start. Its supervisor tries again."""
        return {
            run: error for run, known in self._runs.items() for error in known.branch.start_errors.values()
        }

    def starts_at_once(self, run: str) -> bool:
        """Return whether the run can start without waiting in a queue or for a new process."""
        supervised = self._runs.get(run)
        return supervised is not None and not supervised.is_alone and supervised.host in self.hosts.living

    # Processes

    async def living_host(self, name: str) -> RunningChild:
        """Return a running host, starting it if necessary. Raises the error of a failed start."""
        while (living := self.hosts.living.get(name)) is None or living.leaving:
            self._want_host(name)
            if living is not None:
                await asyncio.sleep(LOOK_AGAIN_S)
            with contextlib.suppress(TimeoutError):
                await self.hosts.started(name, 10 * LOOK_AGAIN_S)
            if name in self.hosts.start_errors:
                raise self.hosts.start_errors[name]
        return living

    def _want_host(self, name: str) -> None:
        self.hosts.forget_finished()
        if name not in self.hosts.names:
            self._used_at[name] = time.monotonic()
            self.membership.run_processes.add(name)
            # A host is not restarted automatically: its runs' supervisors request a new one.
            self.hosts.add(Child(ChildSpec(name, Restart.TEMPORARY, SHUTDOWN_S), RunHost))

    def end_idle_hosts(self, now: float) -> None:
        self.hosts.forget_finished()
        used = {run.host for run in self._runs.values() if not run.is_alone}
        for name in self.hosts.living.keys() - used:
            if now - self._used_at[name] > self.process.site.limits.idle_pool_s:
                self.hosts.living[name].leaving = True
                self.hosts.remove(name)

    def of_processes(self) -> list[Branch]:
        """Return the supervisors whose children are separate processes: the hosts and the dedicated runs."""
        return [self.hosts, *(run.branch for run in self._runs.values() if run.is_alone)]

    def tree(self) -> list[ProcessTree]:
        """Return the status rows of the hosts, and of each run with the pid of its process."""
        return [*self.hosts.tree(), *(row for run in self._runs.values() for row in run.branch.tree())]


class _Supervised:
    """A run and its supervisor. It serves as the supervisor's `ChildProcesses`, starting the run as an actor or in a host."""

    def __init__(self, runs: RunSupervisors, spec: RunSpec, generation: int, is_alone: bool) -> None:
        process = runs.process
        self._runs = runs
        self.run, self.name = spec.run, run_process(spec.run)
        self.host = host_of(self.name, process.site.limits.run_hosts)
        self.is_alone = is_alone
        self.living: RunningChild | None = None
        self.ended = asyncio.Event()
        self._is_stopped = False
        self._may_be_hosted = not needs_own_process(spec, 0)
        self._is_nested = spec.submitted_by.startswith("run/")
        self._actors = process.host.children(process.site)
        self._client = RunHostClient(process.peers, self.host)
        self.branch = Branch(
            "runs",
            SUPERVISION,
            self,
            first_generation=generation,
            rng=process.rng,
            clock=time.monotonic,
            on_change=self._changed,
            on_escalate=lambda *_: self.stop(),
            note=process.feed.note,
            task=process.task,
        )
        self.branch.add(Child(ChildSpec(self.name, Restart.TRANSIENT, SHUTDOWN_S), RunProcess, (self.run,)))

    @property
    def is_leaving(self) -> bool:
        return self._is_stopped or (self.living is not None and self.living.leaving)

    async def stop(self) -> None:
        self._is_stopped = True
        await self.branch.stop()
        self._end()

    def _end(self) -> None:
        if not self.ended.is_set():
            self._runs.forget(self)
            self.ended.set()

    async def _changed(self, name: str, living: RunningChild | None, reason: str) -> None:
        self.living = living or self.living
        if self.is_alone:
            await self._runs.on_change(name, living, reason)
        if living is None:
            if self.is_leaving:
                self._end()
            self.living = None

    async def adopt(self, name: str) -> RunningChild | None:
        if not self.is_alone:
            return None  # A run in a shared host has no process to adopt; `start` reconnects to it.
        if self._may_be_hosted:
            # The run's journal has grown so large that the run should get a process of its own. But the run may still be active
            # in a shared process, and then it stays there.
            with contextlib.suppress(NotSent, CellLost):
                if await self._client.has.once(self.run):
                    self.is_alone = False
                    return None
        self._runs.membership.run_processes.add(name)
        return await self._actors.adopt(name)

    async def start(
        self, child: Child, generation: int, is_wanted: Callable[[], bool]
    ) -> RunningChild | None:
        if self.is_alone:
            return await self._actors.start(child, generation, is_wanted)
        while True:
            host = await self._runs.living_host(self.host)
            if not is_wanted():
                return None
            try:
                epoch = self._runs.membership.epoch
                generation = await self._client.start.once(self.run, generation, epoch, self._is_nested)
                break
            except NotSent:  # The host has died, but its supervisor has not noticed yet.
                await asyncio.sleep(LOOK_AGAIN_S)
            except CellLost:
                self._host_died()
                raise
        living = RunningChild(host, {**host.info, "generation": generation})
        if self._is_stopped:
            await self.leave(living)
        return living if is_wanted() else None

    async def watch(self, living: RunningChild) -> str:
        if self.is_alone:
            return await self._actors.watch(living)
        try:
            await self._client.until_left.once(self.run, living.info["generation"])
        except NotSent, CellLost, AIPError:
            self._host_died()
            return f"its host {self.host} has ended"
        living.leaving = True
        return "left"

    def _host_died(self) -> None:
        site = self._runs.process.site
        page = read_page(site.health, self.host)
        is_suspect = page is not None and page.working_on == self.run
        self.is_alone = is_suspect or journaled_bytes(site.home, self.run) > SHARED_JOURNAL_BYTES_MAX

    async def leave(self, living: RunningChild) -> None:
        if self.is_alone:
            await self._actors.leave(living)
        else:
            with contextlib.suppress(NotSent, CellLost):  # `watch` reports the lost host.
                await self._client.stop.once(self.run, living.info["generation"])

    def kill(self, living: RunningChild) -> None:
        self._actors.kill(living if self.is_alone else living.handle)

    def kill_unadopted(self, name: str) -> bool:
        return self.is_alone and self._actors.kill_unadopted(name)
