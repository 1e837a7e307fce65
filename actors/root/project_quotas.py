"""Quotas of projects: runs, agents, slots, and money per day. `ProjectQuotas` is in the orchestrator, which knows all runs,
cells and calls.

    a run       that is submitted or continued through the gateway is counted with all that its plan may use
    an agent    of a project needs permission before it starts (`AgentQuota`, in its cell); those of a run's plan have it already
    a cell      for waiting messages starts only if the project has slots for it
    a call      draws on the money that the project's runs leave of the day's quota (`CallLedgers`)

Idle cells that are kept warm do not count: they end when their project needs the slots. Every check and its effect on the usage
are one step, so that of two requests which fit only one at a time the second is refused.

The usage of runs is read from the catalog when a project is first checked, and kept up to date from then on. A run counts from
its submission to its end. Runs that a run starts are part of it: their agents are counted once, in the plan that names them,
and the task that started them pays for them. Running agents are reported by their cells once a second, so that a restarted
orchestrator learns of them and ends none.

The home's own project has quotas only for what comes through its gateway. Its owner starts as many agents as there is room for.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from aip.at_rest import read_file
from aip.errors import AIPError, ErrorRecord, NotFound, from_record, to_record
from aip.ids import CALLS, PROJECT_PAYS, pool_of, project_account, project_of_pool
from aip.orchestration.budget import AMOUNT_MAX, Amounts
from aip.orchestration.run_lifecycle import ENDED
from aip.projects import (
    DEFAULT,
    Demand,
    LiveAgents,
    Project,
    ProjectStore,
    ProjectUsage,
    Quota,
    QuotaExceeded,
)
from aip.projects.quota import DAY_S, USD, Use, exceeded
from aip.runtime.disk import DiskStorage
from aip.runtime.frame_auth import SenderNotAllowed
from aip.runtime.journal import open_copy
from aip.runtime.journal_format import Record
from aip.runtime.peer_identity import PEER
from aip.runtime.state_journal import StateJournal, replay
from aip.settings import Home
from aip.stored_runs import VIEW_FILE
from aip.stored_runs.catalog import reading

from ..clients.ledger import Grant, PayerClient, Release, Reserve
from ..clients.orchestrator import OrchestratorClient
from ..ipc.request import handles
from ..records.pool import Pool
from ..records.run_spec import RunSpec, folder, ownership, read_spec, write_spec
from ..runs.budget import RunLedger, cell_of

# Agents of an ended run stop within moments, so that the next submission need not be refused.
LEAVES_WITHIN_S = 3.0
LOOK_AGAIN_S = 0.2
PROXY = "proxy"  # The holder for calls through the model proxy, which settles its lost holds itself.


class ProjectQuotas:
    def __init__(
        self,
        home: Home,
        term: int,
        pools: Mapping[str, Pool],
        store: Callable[[RunSpec], Awaitable[None]] | None = None,
    ) -> None:
        """`store` writes the specification of a run."""
        self._home = home
        self._store = store or (lambda run: asyncio.to_thread(write_spec, home, run))
        self._projects = ProjectStore(home)
        self._pools = pools
        self._call_ledgers = CallLedgers(home, term, self._is_there)
        # By tenant, of projects that have been checked.
        self._usages: dict[str, asyncio.Task[ProjectUsage]] = {}
        self._agents_by_run: dict[str, Counter[str]] = {}  # Cell -> its agents by run, as last reported.

    async def close(self) -> None:
        await self._call_ledgers.close()

    def _project(self, tenant: str) -> Project:
        return self._projects.page().project(tenant or DEFAULT)

    def check_project(self, tenant: str) -> None:
        """Raise `NotFound` if there is no such project."""
        self._project(tenant)

    async def _usage(self, tenant: str) -> ProjectUsage:
        known = self._usages.get(tenant)
        if known is None or (known.done() and known.exception() is not None):
            known = self._usages[tenant] = asyncio.ensure_future(
                asyncio.to_thread(tally_of, self._home, tenant)
            )
        return await asyncio.shield(known)

    # Runs

    async def accept(self, run: RunSpec, is_bound: bool) -> None:
        """Write the specification of a submitted run.

        With `is_bound` the run must fit its project's quota. Raises `QuotaExceeded`.
        """
        if is_bound:
            await self._admit(run.run, run.project, run.demand, is_bound)
        try:
            await self._store(run)
        finally:
            await self.count(run.run, run.project)

    async def goes_on(self, run: str, is_bound: bool, usd_micro: int | None) -> None:
        """Count an ended run that continues, or a higher budget. Raises `QuotaExceeded`."""
        known = await asyncio.to_thread(ownership, self._home, run)
        demand = known.demand
        if known.submitted_by.startswith("run/"):
            return  # It is part of that run, and spends its budget.
        if usd_micro is not None and usd_micro > (demand.usd_micro or usd_micro):
            demand = msgspec.structs.replace(demand, usd_micro=usd_micro)
        await self._admit(run, known.project, demand, is_bound)
        if demand != known.demand:
            await asyncio.to_thread(self._keep_demand, run, demand)

    def _keep_demand(self, run: str, demand: Demand) -> None:
        write_spec(self._home, msgspec.structs.replace(read_spec(self._home, run), demand=demand))

    async def _admit(self, run: str, tenant: str, demand: Demand, is_bound: bool) -> None:
        project, now = self._project(tenant), time.time()
        quota = project.quota if is_bound else Quota()
        if quota == Quota() and tenant not in self._usages:
            return  # The project has no quota.
        usage = await self._usage(tenant)
        if usage.demand_of(run) == demand:
            return
        until = time.monotonic() + LEAVES_WITHIN_S
        while True:
            living, called = self._living(tenant), self._call_ledgers.taken(project.name, now)
            try:
                usage.admit(project.name, quota, run, demand, now, living, called)
                break
            except QuotaExceeded as refusal:
                is_leaving = any(one and usage.demand_of(one) is None for one in +living.agents)
                if not (refusal.details["retry"] and is_leaving) or time.monotonic() > until:
                    raise
            await asyncio.sleep(LOOK_AGAIN_S)

    async def ended(self, run: str) -> None:
        """Update the usage after a run has ended or rests."""
        if self._usages:
            await self.count(run, ownership(self._home, run).project)

    def cell_left(self, cell: str) -> None:
        self._agents_by_run.pop(cell, None)

    async def count(self, run: str, tenant: str) -> None:
        """Update the usage of a run from its files, if its project has been checked before."""
        if tenant in self._usages:
            count_run(self._home, run, await self._usage(tenant))

    # Agents and cells

    def _is_there(self, holder: str) -> bool:
        """Whether the cell that holds a budget lease is still running, in that generation."""
        if holder == PROXY:
            return True
        name, _, generation = holder.partition("#")
        pool = self._pools.get(pool_of(name))
        record = None if pool is None else pool.members.get(name)
        return record is not None and f"{record.generation}" == generation

    def _living(self, tenant: str, *, warm: bool = False) -> LiveAgents:
        """Running agents and cells of a project. Idle cells count only with `warm`, the owner's own agents never."""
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
        """End idle cells, the longest idle first, of projects that exceed their quota of slots with them."""
        if not self._usages:
            return
        try:
            projects = self._projects.page().projects
        except (AIPError, OSError):
            return  # A check of the project reports the error.
        now = time.monotonic()
        for tenant, asked in self._usages.items():
            most = projects[tenant].quota.slots if tenant in projects else None
            if most is None or not asked.done() or asked.exception() is not None:
                continue
            usage, living = asked.result(), self._living(tenant, warm=True)
            idle = [self._pools[name] for name in living.slots if self._pools[name].is_idle(now)]
            for pool in sorted(idle, key=lambda pool: pool.idle_since):
                slots = usage.agents_and_slots(living)[1]
                if slots <= most:
                    break
                del living.slots[pool.spec.pool]
                # If the number does not fall, a waiting run of the project is to use these slots.
                if usage.agents_and_slots(living)[1] < slots:
                    pool.end_if_idle()

    @handles(OrchestratorClient.lodge)
    async def _report_agents(
        self, cell: str, inside: dict[str, int], runs: list[str]
    ) -> list[ErrorRecord | None]:
        peer = PEER.get()
        if peer is not None and peer.name != cell:
            raise SenderNotAllowed(f"{peer} may not ask for agents of {cell}")
        pool = self._pools[pool_of(cell)]
        tenant = project_of_pool(pool.spec.pool)
        known = self._agents_by_run[cell] = Counter(inside)
        project = self._project(tenant)
        if not runs or (project.quota.agents is None and project.quota.slots is None):
            known.update(runs)
            self._set_load(pool, cell)
            return [None] * len(runs)
        usage = await self._usage(tenant)
        here = sum(self._agents_by_run.get(name, Counter()).total() for name in pool.members)
        density = 1 if pool.spec.isolation == "process" else pool.density
        quota = (
            project.quota if not pool.spec.at_control else msgspec.structs.replace(project.quota, slots=None)
        )
        answers = usage.admit_agents(
            project.name, quota, pool.spec.pool, density, runs, self._living(tenant), here
        )
        known.update(run for run, answer in zip(runs, answers, strict=True) if answer is None)
        self._set_load(pool, cell)
        return [None if answer is None else to_record(answer) for answer in answers]

    def _set_load(self, pool: Pool, cell: str) -> None:
        """Record the agents of a cell: it is busy from the first request on."""
        if cell in pool.members:
            pool.load[cell] = self._agents_by_run[cell].total()

    def limits_slots(self, tenant: str) -> bool:
        """Whether a project has a quota of slots. One that cannot be read may have."""
        try:
            return bool(tenant) and self._project(tenant).quota.slots is not None
        except (AIPError, OSError):
            return True

    async def check_cell(self, pool: Pool, address: str) -> None:
        """Check whether the project may have another cell for this agent's messages. Raises `QuotaExceeded`."""
        tenant = project_of_pool(pool.spec.pool)
        quota = self._project(tenant).quota if tenant else Quota()
        own = pool.pins.get(address)
        is_there = own in pool.wanted if own else bool(pool.wanted - set(pool.pins.values()))
        if quota.slots is None or pool.spec.at_control or is_there:
            return
        usage, living = await self._usage(tenant), self._living(tenant)
        _, used = usage.agents_and_slots(living)
        living.slots[pool.spec.pool] += 1 if own else pool.density
        _, then = usage.agents_and_slots(living)
        if then > max(used, quota.slots):
            raise exceeded(tenant, "slots", quota.slots, used, then - used)

    # Money of calls

    @handles(PayerClient.draw)
    async def _draw(
        self, account: str, holder: str, spent: Amounts, wanted: Amounts, at_least: Amounts
    ) -> Grant:
        project, tenant = self._payer(account, holder)
        usage, now = await self._usage(tenant), time.time()
        with self._call_ledgers.within(project, now, self._left(tenant, usage, now)) as ledger:
            granted = ledger.draw(account, holder, spent, wanted, at_least)
        refusal = self._as_quota(granted.refusal, project, tenant, usage, at_least)
        return msgspec.structs.replace(granted, refusal=refusal)

    @handles(PayerClient.holds)
    async def _holds(self, changes: list[Reserve | Release], /) -> list[ErrorRecord | None]:
        ((project, tenant),) = {self._payer(one.account, cell_of(one.name)) for one in changes}
        usage, now = await self._usage(tenant), time.time()

        def change(one: Reserve | Release) -> ErrorRecord | None:
            try:
                if isinstance(one, Reserve):
                    return self._as_quota(ledger.queue.ask(one), project, tenant, usage, one.amounts)
                ledger.unhold(one.name, one.account, one.spent)
            except AIPError as error:
                return to_record(error)
            return None

        with self._call_ledgers.within(project, now, self._left(tenant, usage, now)) as ledger:
            return [change(one) for one in changes]

    @handles(PayerClient.decided_holds)
    async def _decided_holds(self, account: str, holder: str) -> list[str]:
        return await self._call_ledgers.today(self._payer(account, holder)[0], time.time()).queue.news(holder)

    async def hold_for_proxy(self, name: str, account: str, amounts: Amounts) -> None:
        """Reserve for a call through the model proxy (`proxy_budgets.py`). Raises `QuotaExceeded`."""
        if refusal := await self._hold_of(*_owner_of(account), f"{PROXY}+{name}", account, amounts):
            raise from_record(refusal)

    def settle_for_proxy(self, name: str, account: str, spent: Amounts) -> None:
        with self._call_ledgers.changing(_owner_of(account)[0], time.time()) as ledger:
            ledger.unhold(f"{PROXY}+{name}", account, spent)

    async def _hold_of(
        self, project: str, tenant: str, name: str, account: str, amounts: Amounts
    ) -> ErrorRecord | None:
        usage, now = await self._usage(tenant), time.time()
        with self._call_ledgers.within(project, now, self._left(tenant, usage, now)) as ledger:
            refusal = ledger.hold(name, account, amounts)
        return self._as_quota(refusal, project, tenant, usage, amounts)

    def _left(self, tenant: str, usage: ProjectUsage, now: float) -> int | None:
        """The money that the project's runs leave for calls today; None without a quota."""
        quota = self._project(tenant).quota.usd_a_day
        return None if quota is None else quota - usage.usd_micro(now)

    def _as_quota(
        self, why: ErrorRecord | None, project: str, tenant: str, usage: ProjectUsage, wanted: Amounts
    ) -> ErrorRecord | None:
        """The refusal of a ledger, in the words of the quota if that is its cause."""
        quota, now = self._project(tenant).quota.usd_a_day, time.time()
        if why is None or quota is None or why.details.get("account") != project_account(tenant):
            return why
        used = usage.usd_micro(now) + self._call_ledgers.taken(project, now)
        return to_record(exceeded(project, "usd_a_day", quota, used, wanted.get(USD, 0)))

    @handles(PayerClient.settle)
    async def _settle(self, account: str, holder: str, reservation: str, spent: dict[str, int]) -> None:
        project, _ = self._payer(account, holder)
        with self._call_ledgers.changing(project, time.time()) as ledger:
            ledger.settle(account, holder, reservation, spent)

    @handles(PayerClient.split)
    async def _split(self, account: str, part: str, limits: dict[str, int]) -> None:
        project, _ = self._payer(account, str(PEER.get() or ""))
        self._call_ledgers.today(project, time.time()).split(account, part, limits)

    def _payer(self, account: str, holder: str) -> tuple[str, str]:
        """The project of this account, and its tenant. Only its own cells may spend from it, each under its own name."""
        project, tenant = _owner_of(account)
        peer = PEER.get()
        if peer is not None and (str(peer) != holder or project_of_pool(pool_of(peer.name)) != tenant):
            raise SenderNotAllowed(f"{peer} may not spend from {account} as {holder}")
        return project, tenant

    @handles(OrchestratorClient.project_use)
    async def _use(self, tenant: str) -> Use:
        usage, now = await self._usage(tenant), time.time()
        called = self._call_ledgers.taken(tenant or DEFAULT, now)
        return usage.use(now, self._living(tenant), called)


def _owner_of(account: str) -> tuple[str, str]:
    """The project of an account, and its tenant."""
    project = account.partition("/")[0].removeprefix(PROJECT_PAYS)
    return project, "" if project == DEFAULT else project


def runs_of(home: Home, tenant: str) -> Iterator[str]:
    """The runs of a project, newest first."""
    for place in sorted(home.runs.iterdir(), reverse=True) if home.runs.is_dir() else ():
        try:
            if ownership(home, place.name).project == tenant:
                yield place.name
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
    """Enter a run as its files describe it now."""
    try:
        known = ownership(home, run)
    except NotFound:
        usage.withdrawn(run)
        return
    if known.submitted_by.startswith("run/"):
        return
    view = _last_view(home, run)
    if view is None:
        usage.began(run, known.demand)
    else:
        usage.ended(run, view.get("finished_at_s") or 0.0, int(view["spend"]["spent"].get(USD, 0)))


def _last_view(home: Home, run: str) -> dict[str, Any] | None:
    """The last view of an ended run; None for one that is active or waits."""
    try:
        view: dict[str, Any] = json.loads(read_file(folder(home, run) / VIEW_FILE))
    except FileNotFoundError:
        return None
    return view if view["state"] in ENDED else None


CALLS_SPENT = 1
LEDGERS_PER_TERM = 1 << 20  # Ledgers of one orchestrator.

_encode = msgspec.msgpack.Encoder().encode
# Project, day, and what its calls have spent in it.
_calls_spent = msgspec.msgpack.Decoder(tuple[str, int, int])
_calls_spent_by_project = msgspec.msgpack.Decoder(dict[str, tuple[int, int]])


def calls_folder(home: Home) -> Path:
    return home.state / "called"


class CallsSpent:
    """The spending of each project's calls on their last day, in micro-dollars, as the journal keeps it."""

    def __init__(self) -> None:
        self.by_project: dict[str, tuple[int, int]] = {}

    def apply(self, record: Record) -> None:
        project, day, spent = _calls_spent.decode(record.payload)
        self.by_project[project] = day, spent

    def snapshot(self) -> bytes:
        return _encode(self.by_project)

    def restore(self, snapshot: bytes) -> None:
        self.by_project.update(_calls_spent_by_project.decode(snapshot))


def spent_by_calls(home: Home, project: str, now: float) -> int:
    """The spending of a project's calls today, in micro-dollars, read from the orchestrator's journal by another process."""
    found = CallsSpent()
    replay(open_copy(calls_folder(home)), found)
    day, spent = found.by_project.get(project, (0, 0))
    return spent if day == now // DAY_S else 0


class CallLedgers:
    """Ledgers for calls to agents of projects, one for each project and day (UTC).

    Calls through the gateway belong to no run that could pay for them. They name an account of their project, and cells take
    budget leases for it here, as they do from the ledger of a run. The limit is what the project's runs leave of its quota at
    that moment, so that calls and runs together never exceed it.

    Holds and returned leases are journaled before they are answered, and survive kill -9. After a restart each open lease reports
    its whole spending again, and each open hold counts in full. A cell that ends without returning a lease or a hold has spent
    all of it; `is_there` tells whether a cell is still running.
    """

    def __init__(self, home: Home, term: int, is_there: Callable[[str], bool]) -> None:
        known = CallsSpent()
        self._journal = StateJournal(
            DiskStorage(calls_folder(home), holder=OrchestratorClient.process), known
        )
        self._known = known.by_project
        self._is_there = is_there
        self._open: dict[str, tuple[int, RunLedger]] = {}
        self._lives = term * LEDGERS_PER_TERM

    async def close(self) -> None:
        await self._journal.close()

    def today(self, project: str, now: float) -> RunLedger:
        day = int(now // DAY_S)
        known = self._open.get(project)
        if known is None or known[0] != day:
            before = self._known.get(project, (0, 0))
            spent = before[1] if before[0] == day else 0
            self._lives += 1
            payer = project_account(project)
            ledger = RunLedger(payer, self._lives, {USD: AMOUNT_MAX}, {USD: spent})
            ledger.begin(f"{payer}/{CALLS}", 0, {})
            known = self._open[project] = day, ledger
        return known[1]

    def taken(self, project: str, now: float) -> int:
        """The amount that calls have spent or leased today."""
        with self.changing(project, now) as ledger:
            ledger.lost(self._is_there)
        return ledger.taken(USD)[0]

    @contextmanager
    def changing(self, project: str, now: float) -> Iterator[RunLedger]:
        """Today's ledger, for a change that is journaled."""
        yield self.today(project, now)
        self._enter(project, now)

    @contextmanager
    def within(self, project: str, now: float, limit: int | None) -> Iterator[RunLedger]:
        """`changing`, for a lease or a hold. `limit` is what the project's runs leave for calls; None without a quota."""
        with self.changing(project, now) as ledger:
            ledger.lost(self._is_there)
            ledger.set_limits({USD: AMOUNT_MAX if limit is None else max(0, limit)})
            yield ledger

    def _enter(self, project: str, now: float) -> None:
        """Journal the settled spending together with the open holds, if that has changed."""
        day, ledger = int(now // DAY_S), self.today(project, now)
        settled = ledger.taken(USD)[1] + ledger.held[USD]
        before_day, before = self._known.get(project, (0, 0))
        if settled != (before if before_day == day else 0):
            self._known[project] = day, settled
            self._journal.append((CALLS_SPENT, _encode((project, day, settled))))
