"""Enforces projects' quotas on runs, agents, slots, and money per day.

`ProjectQuotas` is part of the orchestrator, which knows all runs, cells and calls.

    - A run may be submitted or resumed through the gateway. It then counts with the maximum usage that its plan allows.
    - A cell asks for permission before it starts a project's agent (`AgentQuota`). The agents of a plan count with their run.
    - Messages may be waiting for an agent that has no cell. A new cell starts only if the project has slots left.
    - A direct call to an agent spends from the daily money quota, minus the amount that runs use (`ledger.py`).

Idle cells do not count, because they are stopped when their project needs the slots. Checking a quota and adding to the usage
are one atomic step. So two concurrent requests cannot both take the last of a quota.

A project's first check reads the usage of its runs from the run catalog. From then on, the usage is kept up to date. A run
counts from its submission to its end. A child run counts as part of its parent. The parent's plan includes the child's agents,
and the parent's task pays for the child. Cells report their running agents once a second, so a restarted orchestrator can count
the agents without stopping any.

In the default project, quotas apply only to work that comes through the gateway. The platform's owner may start as many agents
as fit.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Container, Iterator, Mapping
from typing import Any

import msgspec

from aip.base.ids import pool_of, project_account, project_of_pool
from aip.base.shield import shield
from aip.base.system.listing import run_ids
from aip.errors import AIPError, ErrorRecord, NotFound, to_record
from aip.governance.projects import (
    DEFAULT,
    Demand,
    LiveAgents,
    Project,
    ProjectStore,
    ProjectUsage,
    Quota,
    QuotaExceeded,
)
from aip.governance.projects.quota import DAY_S, USD, Use, exceeded
from aip.orchestration.budget import AMOUNT_MAX
from aip.orchestration.machine.run_lifecycle import ENDED
from aip.orchestration.stored_runs import VIEW_FILE
from aip.orchestration.stored_runs.catalog import reading
from aip.runtime.delivery.frame_auth import SenderNotAllowed
from aip.runtime.delivery.peer_identity import PEER
from aip.storage.at_rest import read_file
from aip.storage.settings import Home

from ..clients.orchestrator import OrchestratorClient
from ..ipc.request import handles
from ..records.pool import Pool
from ..records.run_spec import RunSpec, folder, ownership, read_spec, write_spec
from .ledger import LedgerKeeper, Note

# How long a submission waits for an ended run's agents to stop before it is refused.
LEAVES_WITHIN_S = 10.0
# How long a submission that exceeds the quota is retried, since a run that just ended may still be counted.
ENDS_WITHIN_S = 0.5
LOOK_AGAIN_S = 0.2


class ProjectQuotas:
    def __init__(
        self,
        home: Home,
        term: int,
        pools: Mapping[str, Pool],
        store: Callable[[RunSpec], Awaitable[None]] | None = None,
        note: Note = lambda *_: None,
    ) -> None:
        """`store` writes a run's specification, and `note` writes an audit entry."""
        self._home = home
        self._store = store or (lambda run: asyncio.to_thread(write_spec, home, run))
        self._projects = ProjectStore(home)
        self._pools = pools
        self.clients: Container[str] = ()  # Cells of programs that have joined the platform.
        self.ledger = LedgerKeeper(home, term, self, self._is_there, note)
        # The usage of each project that has been checked, by tenant.
        self._usages: dict[str, asyncio.Task[ProjectUsage]] = {}
        self._agents_by_run: dict[str, Counter[str]] = {}  # Cell -> its agents by run, as last reported.

    async def close(self) -> None:
        await self.ledger.close()

    def _project(self, tenant: str) -> Project:
        return self._projects.page().project(tenant or DEFAULT)

    def check_project(self, tenant: str) -> None:
        """Raise `NotFound` if there is no such project."""
        self._project(tenant)

    async def usage(self, tenant: str) -> ProjectUsage:
        loading = self._usages.get(tenant)
        if loading is None or (loading.done() and loading.exception() is not None):
            loading = self._usages[tenant] = asyncio.ensure_future(
                asyncio.to_thread(tally_of, self._home, tenant)
            )
        usage = await shield(loading)
        usage.of_today = self.ledger.state.of_run
        return usage

    # Runs

    async def accept(self, run: RunSpec, is_bound: bool) -> None:
        """Store the specification of a submitted run, and count the run in its project's usage.

        If `is_bound`, raise `QuotaExceeded` unless the run fits its project's quota.
        """
        if is_bound:
            await self._admit(run.run, run.project, run.demand, is_bound)
        try:
            await self._store(run)
        finally:
            await self.count(run.run, run.project)

    async def goes_on(self, run: str, is_bound: bool, usd_micro: int | None) -> None:
        """Count a resumed run against its project's quota. `usd_micro`, if given, is the run's raised budget.

        If `is_bound`, raise `QuotaExceeded` unless the run fits the quota.
        """
        owner = await asyncio.to_thread(ownership, self._home, run)
        demand = owner.demand
        if owner.submitted_by.startswith("run/"):
            return  # A child run needs no quota, since it spends its parent's budget.
        if usd_micro is not None and usd_micro > (demand.usd_micro or usd_micro):
            demand = msgspec.structs.replace(demand, usd_micro=usd_micro)
        await self._admit(run, owner.project, demand, is_bound)
        if demand != owner.demand:
            await asyncio.to_thread(self._keep_demand, run, demand)

    def _keep_demand(self, run: str, demand: Demand) -> None:
        write_spec(self._home, msgspec.structs.replace(read_spec(self._home, run), demand=demand))

    async def _admit(self, run: str, tenant: str, demand: Demand, is_bound: bool) -> None:
        project, now = self._project(tenant), time.time()
        quota = project.quota if is_bound else Quota()
        if quota == Quota() and tenant not in self._usages:
            return  # The project has no quota.
        usage = await self.usage(tenant)
        if usage.demand_of(run) == demand:
            return
        began_s = time.monotonic()
        while True:
            try:
                usage.admit(
                    project.name, quota, run, demand, now, self._living(tenant), self._called(tenant, now)
                )
                break
            except QuotaExceeded as refusal:
                waits_s = LEAVES_WITHIN_S if self._is_leaving(tenant, usage) else ENDS_WITHIN_S
                if not refusal.details["retry"] or time.monotonic() - began_s > waits_s:
                    raise
            await asyncio.sleep(LOOK_AGAIN_S)

    def _is_leaving(self, tenant: str, usage: ProjectUsage) -> bool:
        """Return whether an ended run still uses quota: it is still listed as unfinished, or its agents or cells remain."""
        living = self._living(tenant)
        return (
            any(run and usage.demand_of(run) is None for run in +living.agents)
            or any(self.has_ended(run) for run in usage.unfinished)
            or any(
                not pool.runs and not any(self._agents_by_run.get(cell) for cell in pool.members)
                for pool in map(self._pools.__getitem__, +living.slots)
            )
        )

    def has_ended(self, run: str) -> bool:
        return _last_view(self._home, run) is not None

    async def ended(self, run: str) -> None:
        """Update the usage after a run has ended or been passivated."""
        if self._usages:
            await self.count(run, ownership(self._home, run).project)
        self.ledger.run_left(run)

    def cell_left(self, cell: str) -> None:
        self._agents_by_run.pop(cell, None)

    async def count(self, run: str, tenant: str) -> None:
        """Update the usage of a run from its files, if its project has been checked before."""
        if tenant in self._usages:
            count_run(self._home, run, await self.usage(tenant))

    # Agents and cells

    def _is_there(self, holder: str) -> bool:
        """Return whether the cell that holds a budget lease is still running with the same generation."""
        if holder in self.clients:
            return True
        name, _, generation = holder.partition("#")
        pool = self._pools.get(pool_of(name))
        record = None if pool is None else pool.members.get(name)
        return record is not None and f"{record.generation}" == generation

    def _living(self, tenant: str, *, warm: bool = False) -> LiveAgents:
        """Return a project's running agents by run and its slots by pool. Idle cells count only with `warm`.

        The result is empty for the default project, whose `tenant` is "".
        """
        living, now = LiveAgents(), time.monotonic()
        for name, pool in self._pools.items() if tenant else ():
            if project_of_pool(name) != tenant:
                continue
            if not pool.spec.at_control and (warm or not pool.is_idle(now)):
                living.slots[name] = sum(map(pool.slots, pool.wanted))
            for cell in pool.members:
                living.agents.update(self._agents_by_run.get(cell, {}))
        return living

    def make_room(self) -> None:
        """Stop idle cells, longest idle first, in projects where they push the slots over the quota."""
        if not self._usages:
            return
        try:
            projects = self._projects.page().projects
        except AIPError, OSError:
            return  # The project's next quota check reports the error.
        now = time.monotonic()
        for tenant, loading in self._usages.items():
            limit = projects[tenant].quota.slots if tenant in projects else None
            if limit is None or not loading.done() or loading.exception() is not None:
                continue
            usage, living = loading.result(), self._living(tenant, warm=True)
            idle = [self._pools[name] for name in living.slots if self._pools[name].is_idle(now)]
            for pool in sorted(idle, key=lambda pool: pool.idle_since):
                slots = usage.agents_and_slots(living)[1]
                if slots <= limit:
                    break
                del living.slots[pool.spec.pool]
                # Stop the pool only if that lowers the slot count. It does not if a waiting run has reserved these slots.
                if usage.agents_and_slots(living)[1] < slots:
                    pool.end_if_idle()

    @handles(OrchestratorClient.lodge)
    async def _report_agents(
        self, cell: str, inside: dict[str, int], runs: list[str]
    ) -> list[ErrorRecord | None]:
        peer = PEER.get()
        if peer is not None and peer.name != cell:
            raise SenderNotAllowed(f"{peer} may not request agent quota on behalf of another cell, {cell}")
        pool = self._pools[pool_of(cell)]
        tenant = project_of_pool(pool.spec.pool)
        counts = self._agents_by_run[cell] = Counter(inside)
        project = self._project(tenant)
        if not runs or (project.quota.agents is None and project.quota.slots is None):
            counts.update(runs)
            self._set_load(pool, cell)
            return [None] * len(runs)
        usage = await self.usage(tenant)
        here = sum(self._agents_by_run.get(name, Counter()).total() for name in pool.members)
        density = 1 if pool.spec.isolation == "process" else pool.density
        quota = (
            project.quota if not pool.spec.at_control else msgspec.structs.replace(project.quota, slots=None)
        )
        answers = usage.admit_agents(
            project.name, quota, pool.spec.pool, density, runs, self._living(tenant), here
        )
        counts.update(run for run, answer in zip(runs, answers, strict=True) if answer is None)
        self._set_load(pool, cell)
        return [None if answer is None else to_record(answer) for answer in answers]

    def _set_load(self, pool: Pool, cell: str) -> None:
        """Update a cell's agent count at once, so that the cell counts as busy as soon as it asks to start an agent."""
        if cell in pool.members:
            pool.load[cell] = self._agents_by_run[cell].total()

    def limits_slots(self, tenant: str) -> bool:
        """Return whether a project has a slot quota. If the project cannot be read, assume that it has one."""
        try:
            return bool(tenant) and self._project(tenant).quota.slots is not None
        except AIPError, OSError:
            return True

    async def check_cell(self, pool: Pool, address: str) -> None:
        """Check whether the project may have another cell for this agent's messages. Raises `QuotaExceeded`."""
        tenant = project_of_pool(pool.spec.pool)
        quota = self._project(tenant).quota if tenant else Quota()
        pinned = pool.pins.get(address)
        is_there = pinned in pool.wanted if pinned else bool(pool.wanted - set(pool.pins.values()))
        if quota.slots is None or pool.spec.at_control or is_there:
            return
        usage, living = await self.usage(tenant), self._living(tenant)
        _, used = usage.agents_and_slots(living)
        living.slots[pool.spec.pool] += 1 if pinned else pool.density
        _, then = usage.agents_and_slots(living)
        if then > max(used, quota.slots):
            raise exceeded(tenant, "slots", quota.slots, used, then - used)

    # The daily money quota

    def money(self, tenant: str, now: float) -> tuple[int, int]:
        """Return a project's daily money quota, and how much of it the project's runs use today. Await `usage` first."""
        quota = self._project(tenant).quota.usd_a_day
        return (AMOUNT_MAX, 0) if quota is None else (quota, self._usages[tenant].result().usd_micro(now))

    def left_for_calls(self, tenant: str, now: float) -> int:
        quota, of_runs = self.money(tenant, now)
        return max(0, quota - of_runs)

    def _called(self, tenant: str, now: float) -> int:
        return sum(self.ledger.state.of_calls(project_account(tenant), now))

    @handles(OrchestratorClient.project_use)
    async def _use(self, tenant: str) -> Use:
        usage, now = await self.usage(tenant), time.time()
        return usage.use(now, self._living(tenant), self._called(tenant, now))

    @handles(OrchestratorClient.money_today)
    async def _money_today(self, tenant: str) -> dict[str, int]:
        usage, now, ledger = await self.usage(tenant), time.time(), self.ledger.state
        by_run = ledger.today(now).runs
        unspent = (
            max(0, (demand.usd_micro or 0) - by_run.get(run, 0)) for run, demand in usage.unfinished.items()
        )
        return {
            "spent": ledger.spending.report(tenant, now, 1)["total"][USD],
            "reserved": sum(unspent) + ledger.of_calls(project_account(tenant), now)[1],
        }


def runs_of(home: Home, tenant: str) -> Iterator[str]:
    """Yield a project's run ids, newest first."""
    for run in reversed(run_ids(home.runs)):
        try:
            if ownership(home, run).project == tenant:
                yield run
        except NotFound:
            continue  # The run is being written: its specification appears last.


def tally_of(home: Home, tenant: str) -> ProjectUsage:
    usage, now = ProjectUsage(), time.time()
    with reading(home) as catalog:
        runs = runs_of(home, tenant) if catalog is None else catalog.open_runs(tenant)
        for run, at, usd_micro in () if catalog is None else catalog.spent_since(tenant, now - now % DAY_S):
            usage.ended(run, at, usd_micro)
    for run in runs:
        count_run(home, run, usage)
    return usage


def count_run(home: Home, run: str, usage: ProjectUsage) -> None:
    """Update `usage` for one run from its files."""
    try:
        owner = ownership(home, run)
    except NotFound:
        usage.withdrawn(run)
        return
    if owner.submitted_by.startswith("run/"):
        return
    view = _last_view(home, run)
    if view is None:
        usage.began(run, owner.demand)
    else:
        usage.ended(run, view.get("finished_at_s") or 0.0, int(view["spend"]["spent"].get(USD, 0)))


def _last_view(home: Home, run: str) -> dict[str, Any] | None:
    """Return the final view of an ended run, or None if the run is active or waiting."""
    try:
        view: dict[str, Any] = json.loads(read_file(folder(home, run) / VIEW_FILE))
    except FileNotFoundError:
        return None
    return view if view["state"] in ENDED else None
