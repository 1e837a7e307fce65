"""The queue of accepted runs that wait for slots. Projects take fair turns (`aip/governance/projects/fair_scheduler.py`).

The orchestrator enqueues each accepted run, also after a restart. When its turn comes, a run is passed to `slot_markets.py`,
which starts it. A run that needs no ordinary slots is passed on at once: its agents run on the control node or on special
nodes, or it is part of another run. A run with a journal has begun before, and keeps its slots even when the orchestrator
restarts. The queue itself is not stored, but rebuilt from the orchestrator's journal.

A run that was passivated or has ended has released its slots. To resume, it waits in the same queue: `claim` raises `RunQueued`
and is retried until its turn comes. A place that is not claimed for `CLAIM_S` is dropped. Cancelling needs no turn.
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
        """The total cluster sizes, in slots, to request from the autoscaler, by the name of the request.

        One request is named after the next run, and is large enough for that run to start. Another, prefixed with `LINE`, is
        for the whole queue, and is at most twice the current capacity.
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
