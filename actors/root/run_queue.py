"""Queues accepted runs until slots are free. Projects are served fairly (`aip/governance/projects/fair_scheduler.py`).

The orchestrator enqueues each accepted run. When a run gets its slots, the queue passes it to `slot_markets.py`, which starts
it. Some runs need no slots on ordinary nodes, and skip the queue. These are child runs, and runs whose agents use only the
control node or special nodes.

The queue is not stored. A restarted orchestrator rebuilds it from its journal. Runs that had already begun keep their slots.

A run releases its slots when it ends or is passivated. To resume, it must queue again. Its caller retries `claim`, which raises
`RunQueued` until the run gets its slots. The run loses its position if `claim` is not called for `CLAIM_S`. A run can be
cancelled without queueing.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Sequence

from aip.governance.projects import FairScheduler, ProjectStore, RunQueued
from aip.governance.projects.project import DEFAULT
from aip.governance.projects.quota import PoolAgents
from aip.storage.settings import Home

from ..records.run_spec import Ownership, folder, ownership
from .autoscaler_hints import LINE

CLAIM_S = 10.0
CAPACITY_FRESH_S = 1.0  # How long the slot count is cached. Asking Ray takes longer than a small run does.
GROWTH = 2  # A long queue requests this multiple of the current slots, up to the maximum of the cluster.

Start = Callable[[str], Awaitable[None]]


class RunQueue:
    def __init__(self, home: Home, start: Start, capacity: Callable[[], int]) -> None:
        self._home = home
        self._projects = ProjectStore(home)
        self._start = start
        self._capacity = capacity
        self._scheduler = FairScheduler(0)
        self._capacity_until = 0.0
        self._claimed_until: dict[str, float] = {}  # Claimed runs, and until when their place is kept.

    async def begin(self, run: str) -> None:
        """Start a run when its turn comes. Returns once it is queued or started."""
        owner = ownership(self._home, run)
        if not owner.demand.ordinary().slots:
            await self._start(run)
        elif self._has_begun(run):
            self._scheduler.began(run, *self._scheduling_of(owner))
            await self._start(run)
        else:
            self._scheduler.enqueue(run, *self._scheduling_of(owner))
            await self.start_fitting()

    async def claim(self, run: str) -> None:
        """Claim slots for a run that is to resume. Raises `RunQueued` if it is not yet its turn."""
        owner = ownership(self._home, run)
        if not owner.demand.ordinary().slots or (
            self._scheduler.holds(run) and run not in self._claimed_until
        ):
            return
        if self._has_begun(run):
            self._claimed_until[run] = time.monotonic() + CLAIM_S
            self._scheduler.enqueue(run, *self._scheduling_of(owner))
        await self.start_fitting()
        if not self._scheduler.holds(run):
            raise RunQueued(f"run {run} is waiting for slots that other runs hold", retry_after_s=1)
        self._claimed_until.pop(run, None)

    async def resume(self, runs: Sequence[str]) -> None:
        """Queue `runs` after the orchestrator restarts. Runs that had already started keep their slots, and go first."""
        begun = await asyncio.to_thread(lambda: [run for run in runs if self._has_begun(run)])
        await asyncio.gather(*(self.begin(run) for run in begun))
        for run in runs:
            if run not in begun:
                await self.begin(run)

    def _has_begun(self, run: str) -> bool:
        return (folder(self._home, run) / "journal").is_dir()

    async def ended(self, run: str) -> None:
        """Release the slots of a run that has ended or is passivated."""
        self._scheduler.ended(run)
        await self.start_fitting()

    @property
    def short(self) -> dict[str, int]:
        """The requests for the autoscaler. Each maps a request's name to the wanted total number of slots in the cluster.

        One request is named after the next run in the queue, and asks for enough slots to start that run. Another request
        covers the whole queue, and asks for at most twice the current capacity. Its name begins with `LINE`.
        """
        capacity = self._scheduler.capacity
        more = self._scheduler.short_within(GROWTH * capacity)
        return {**self._scheduler.short, **({f"{LINE}{capacity}": more} if more > capacity else {})}

    @property
    def has_claims(self) -> bool:
        """Whether any run is queued through `claim`. Such a run loses its place unless `claim` is called again in time."""
        return bool(self._claimed_until)

    async def start_fitting(self) -> None:
        """Start the runs that fit now, after a run has ended or a node has joined."""
        for run in [run for run, until in self._claimed_until.items() if until < time.monotonic()]:
            del self._claimed_until[run]
            self._scheduler.ended(run)
        if time.monotonic() < self._capacity_until:
            await self._start_next()
        if self._scheduler.has_waiting:
            self._scheduler.capacity = await asyncio.to_thread(self._capacity)
            self._capacity_until = time.monotonic() + CAPACITY_FRESH_S
            await self._start_next()

    async def _start_next(self) -> None:
        for run in self._scheduler.start_next():
            if run not in self._claimed_until:  # A run queued by `claim` starts at its next `claim`.
                await self._start(run)

    def _scheduling_of(self, known: Ownership) -> tuple[str, int, int, PoolAgents | None]:
        """Return a run's project, the slots that it needs, its project's scheduling weight, and its agents per pool."""
        project, demand = known.project or DEFAULT, known.demand.ordinary()
        return project, demand.slots, self._projects.weight(project), demand.rooms or None
