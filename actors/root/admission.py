"""Admits runs and manages their lifecycle: submission, queueing, start, passivation and end."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from functools import partial
from weakref import WeakValueDictionary

import msgspec

from aip.base.ids import type_of
from aip.errors import AIPError, Killed, NotFound
from aip.governance.kill.orders import PLAN
from aip.governance.projects import FairScheduler, ProjectStore, RunQueued
from aip.governance.projects.project import DEFAULT
from aip.governance.projects.quota import PoolAgents
from aip.orchestration.machine.run_lifecycle import BY_KILL_ORDER, ENDED, by_release
from aip.orchestration.stored_runs import ADMISSION, has_begun, last_view
from aip.results.platform import SlotBid
from aip.runtime.backoff import Backoff
from aip.runtime.journal.disk_space import is_no_room, with_room
from aip.runtime.ports import PlanKeys
from aip.runtime.state.version_routing import ALL
from aip.runtime.stranded import Stranded, announce
from aip.storage.settings import Home

from ..base.host import SLOTS
from ..base.process import Process, only_clients
from ..base.run_log import RunLogs
from ..clients.orchestrator import OrchestratorClient
from ..clients.registry import RegistryClient
from ..clients.run import RunClient
from ..clients.shard import ShardClient
from ..ipc.request import handles
from ..records.declarations import Declarations, Kind, RunRecord
from ..records.plan_releases import release_rules
from ..records.run_spec import Ownership, RunSpec, folder, ownership, plan_name, plans_of, read_spec
from ..records.unfinished import latest_run
from ..retention.wiring import Retention
from ..runs.service import service_pool
from ..runs.service_update import keyed_agents
from .autoscaler_hints import LINE
from .capacity import node_capacity, refuse_unplaceable, slot_requests, slots_in_reach, warn_of_size
from .pools import LOOK_EVERY_S, Pools, refuse_in_lockdown
from .project_quotas import ProjectQuotas
from .run_supervisors import RunSupervisors, journaled_bytes
from .schedules import Schedules
from .slot_markets import Money, SlotMarkets, Start
from .spreading import node_slots

START_AGAIN = Backoff(initial_s=1.0, max_s=30.0)  # The pauses between the failed starts of a run.
ERROR_CHARS_MAX = 1_000
# How long a submission waits for its run to start, if the process for the run is already up. This saves the client from
# polling.
STARTED_WITHIN_S = 1.0
NAMES_FREE_WITHIN_S = 20.0  # The timeout for an ended service to free its agents' names (usually 1 s).


@dataclass(eq=False)
class Runs:
    process: Process
    declarations: Declarations
    write: Callable[[int, bytes], None]
    durable: Callable[[], Awaitable[None]]
    supervisors: RunSupervisors
    pools: Pools
    quotas: ProjectQuotas
    retention: Retention
    money: Money
    is_unpaid: bool  # Whether some ended runs may not yet have paid for the agent slots that they used.
    admit: Callable[[], Awaitable[None]]  # Returns when new work may begin.
    schedules: Schedules
    mark_used: Callable[[], None]

    def __post_init__(self) -> None:
        home, note = self.process.site.home, self.process.feed.note
        self.slot_markets = SlotMarkets(
            home, self._start, self._slots, self.money, note, is_unpaid=self.is_unpaid
        )
        self.queue = RunQueue(home, self.slot_markets.begin, self._room, self._largest_node)
        # One lock per idempotency key, so that a second submission waits for the outcome of the first.
        self.accepting: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._home, self._active = home, self.declarations.active
        self._waking: set[str] = set()  # Passivated runs that were woken but have not started yet.
        self._locked_down: set[str] = set()  # Active runs that could not start because of a kill order.
        self._start_errors: dict[str, str] = {}  # Why the latest start of an active run has failed.
        self._retrying: set[str] = set()  # The runs that have a task which starts them again.
        self._epoch = 0  # The kill order epoch at the last check for revoked orders.

    async def keep(self) -> None:
        # The previous orchestrator may have stopped between the end of a service and the release of its names.
        for pool in list(self.pools.by_name.values()):
            if (run := pool.spec.run) and run not in self._active and await self._has_ended(run):
                self.process.task(with_room(partial(self.pools.end_service, pool)))
        await self.queue.resume(list(self._active))
        for work in [*self.declarations.failed.values()]:
            if work.held_by and work.held_by != by_release(self.process.host.release):
                self.process.task(self._wake_held(work.run))
        await self.slot_markets.keep()

    def _slots(self, kind: str) -> int:
        return slots_in_reach(self._home, self.pools.staying_nodes().values(), kind)

    def _room(self) -> int:
        return self.process.host.slots() + self.pools.cluster.room_by_processors()

    def _largest_node(self) -> float:
        """Return the slots of the largest ordinary node. Before the first one has joined, any cell may turn out to fit."""
        return max(node_slots("", self.pools.cluster.living), default=math.inf)

    @handles(OrchestratorClient.slots_of)
    async def _slots_of(self, run: str) -> SlotBid | None:
        if (row := self.slot_markets.row(run)) is not None or run not in self._active:
            return row
        try:
            problem = await self.refuse_unplaceable(await asyncio.to_thread(read_spec, self._home, run))
        except AIPError as error:  # The node that the run needs has left since its submission.
            problem = f"{error.message}: {error.hint}"
        lacks = (pool.unplaced for pool in self.pools.by_name.values() if run in pool.runs)
        problem = problem or next((f"{lack['problem']}: {lack['hint']}" for lack in lacks if lack), "")
        return {"kind": "", "bid": None, "price": None, "problem": problem} if problem else None

    @handles(OrchestratorClient.latest_run)
    async def _latest_run(self, project: str, plan: str) -> str:
        only_clients("look for a plan's runs")
        return await asyncio.to_thread(latest_run, self._home, project, plan)

    # New runs

    @handles(OrchestratorClient.submit)
    async def submit(self, spec: RunSpec, is_bound: bool = False, is_release: bool = False) -> str:
        self.mark_used()
        await self.wait_for_names(spec)
        naming = self.pools.naming if spec.serves else contextlib.nullcontext()
        async with self.accepting.setdefault(spec.idempotency_key or spec.run, asyncio.Lock()), naming:
            run = await self._accept(spec, is_bound, is_release)
        if self.supervisors.starts_at_once(run):
            with contextlib.suppress(TimeoutError):
                await self.supervisors.started(run, STARTED_WITHIN_S)
            # The caller's next request may rely on the schedules. The wait is limited, since they may be waiting for the caller.
            if spec.schedules:
                following = self.process.task(with_room(partial(self.schedules.follow, run)))
                await asyncio.wait([following], timeout=STARTED_WITHIN_S)
        return run

    async def wait_for_names(self, spec: RunSpec) -> None:
        """Wait until the service in `spec` can use its agents' names.

        An earlier service of the same plan may have ended without freeing those names yet.
        """
        if (service := service_pool(spec)) is None:
            return
        pools, earlier = self.pools, self.pools.run_of(service.spec)
        # After a timeout, the caller finds that the agents' names are still taken, and refuses the submission.
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(NAMES_FREE_WITHIN_S):
                has_ended = bool(earlier) and await self._has_ended(earlier)
                if has_ended and earlier in self._active:
                    # An ended run whose process has restarted waits for a command before it leaves. This one changes nothing.
                    with contextlib.suppress(AIPError):
                        await RunClient(self.process.peers, earlier).update()
                while service.spec.pool in pools.ending or (  # noqa: ASYNC110 - rare, and short
                    has_ended and pools.run_of(service.spec) == earlier
                ):
                    await asyncio.sleep(LOOK_EVERY_S)

    async def _has_ended(self, run: str) -> bool:
        """Return whether `run` has ended.

        A run's summary file is written some time after its end. So if the run is listed as active, ask its process first.
        """
        if run in self._active:
            with contextlib.suppress(AIPError):
                return (await RunClient(self.process.peers, run).short.within(STARTED_WITHIN_S)())[
                    "state"
                ] in ENDED
        with contextlib.suppress(AIPError):
            last = await asyncio.to_thread(last_view, self._home, run)
            return last is not None and last["state"] in ENDED
        return not folder(self._home, run).exists()  # Retention has removed it.

    async def _accept(self, run: RunSpec, is_bound: bool, is_release: bool) -> str:
        if not (run.serves and self.process.host.is_deploying):
            plans = (PLAN + name for name in plans_of(run, run.plan))
            refuse_in_lockdown(self.process.kill_check, f"run/{run.run}", *plans)
        if run.idempotency_key and (
            existing := await self.retention.keeper.run_with_key(run.idempotency_key)
        ):
            await self.durable()
            return existing
        await self.admit()
        warning = await self.refuse_unplaceable(run)
        await self.schedules.check_by_hand(run)
        returning: dict[str, list[str]] = {}
        if (service := service_pool(run)) is not None:
            await self.pools.refuse_taken_names(service.spec)
            await self.schedules.check(run)
            if returning := await self._returning_types(run):
                run = msgspec.structs.replace(run, predecessors={**run.predecessors, **returning})
        await self.quotas.accept(run, is_bound)
        if is_release:
            await self.release(run)
        for kind, later in returning.items():
            await ShardClient(self.process.peers).succeed(
                successor=kind, predecessors=later, by=run.submitted_by
            )
        self.write(Kind.RUN, msgspec.msgpack.encode(RunRecord(run.run, run.idempotency_key, time.time())))
        if service is not None:
            await self.pools.declare_service(service)
        await self.durable()
        self.warn(run.run, warning)
        await self.queue.begin(run.run)
        return run.run

    async def release(self, spec: RunSpec) -> None:
        """Let the rules in `spec` bind the earlier runs of its plans, unless a worker of a replaced release has sent it."""
        if self.process.host.code_digest in ("", spec.bundle):
            await asyncio.to_thread(release_rules, self._home, spec)

    def warn(self, run: str, text: str) -> None:
        """Write a warning to the log of a run, unless `text` is empty."""
        if text:
            logs = RunLogs(self._home.runs, self.process.clock)
            with contextlib.suppress(OSError), contextlib.closing(logs):
                logs.append(run, ADMISSION, "", "WARNING", text, ())

    async def warn_of_obstacles(self, now: float) -> None:
        """Write to the log of each run whose agents have begun to wait for a node, or for a blocked cell."""
        for pool in await self.pools.note_obstacles(now):
            for run in pool.runs:
                self.warn(run, "; ".join(pool.obstacle or ()))

    async def _returning_types(self, new: RunSpec) -> dict[str, list[str]]:
        """Map each type with a `key` in a new service to the version that the update of an ended service gave its agents.

        The new service takes those agents back, as an update to its code would. They stay with a version that is a canary,
        that is deployed without a plan, or that another service uses.
        """
        shard, kinds = ShardClient(self.process.peers), [new.types[name] for name in keyed_agents(new)]
        successors = await shard.successors([f"{kind}/any" for kind in kinds]) if kinds else []
        found = {kind: type_of(later) for kind, later in zip(kinds, successors, strict=True) if later}
        if not found:
            return {}
        records = await RegistryClient(self.process.peers).manifests()
        used = {*new.types.values(), *(record.name for record in records if not record.in_plans_only)}
        used.update(kind for kind, upgrade in (await shard.upgrades()).items() if upgrade.share < ALL)
        for run in {pool.spec.run for pool in self.pools.by_name.values()} - {""}:
            used.update((await asyncio.to_thread(read_spec, self._home, run)).types.values())
        return {kind: [later] for kind, later in found.items() if later not in used}

    async def refuse_unplaceable(self, run: RunSpec) -> str:
        """Raise if no node could take the agents of `run`. Return a warning if they need a larger node, or else ""."""
        self.process.host.check_run(run)
        density = self.process.site.limits.density
        largest = max(
            (node["Resources"].get(SLOTS, 0) for node in self.pools.cluster.living.values()), default=0
        )
        if any(
            wanted.kind or wanted.together or wanted.slots > largest for wanted in slot_requests(run, density)
        ):
            nodes = (await self.pools.cluster.now()).values()
            if (offers := await asyncio.to_thread(node_capacity, self._home, nodes)) is None:
                return warn_of_size(run, [node["Resources"] for node in nodes], density)
            return refuse_unplaceable(run, offers, density)
        return ""

    # Resuming runs

    def wake_due(self) -> None:
        """Resume the passivated runs whose timer has fired, and the runs whose kill order was revoked."""
        if (epoch := self.process.kill_check.epoch()) != self._epoch:
            self._epoch, refused, self._locked_down = epoch, self._locked_down, set()
            for run in refused.intersection(self._active):
                self.process.task(self._start(run))
            for pool in self.pools.by_name.values():
                if pool.spec.run and self.pools.order_on(pool.spec) is None:
                    self.process.task(self._serve_again(pool.spec.run))
        due = {run for run, at in self.declarations.alarms.items() if at <= time.time()}
        for run in due - self._waking:
            self._waking.add(run)  # This keeps the next call of `wake_due` from waking the run twice.
            self.process.task(with_room(partial(self._revive, run)))

    async def _wake_held(self, run: str) -> None:
        """Wake a run that an earlier release has held. The run then resumes by itself."""
        with contextlib.suppress(AIPError):  # The run stays listed.
            await self._revive(run)

    async def _serve_again(self, run: str) -> None:
        with contextlib.suppress(AIPError):  # If the restart fails, the next call to the service tries again.
            last = await asyncio.to_thread(last_view, self._home, run)
            if last is not None and (last["state"], last.get("moved_by")) == ("paused", BY_KILL_ORDER):
                await self.bring_back(run)

    @handles(OrchestratorClient.bring_back)
    async def bring_back(self, run: str) -> None:
        if run in self._active or run in self._waking:
            return
        self._waking.add(run)  # This precedes the first `await`, so that concurrent callers share one start.
        try:
            last = await asyncio.to_thread(last_view, self._home, run)
            if last is not None and last["state"] in ENDED:
                raise NotFound(
                    f"run {run} has ended: {last['state']}; it cannot be called any more",
                    hint="see `aip run list`",
                )
            project = await asyncio.to_thread(lambda: ownership(self._home, run).project)
            await self._revive(run, "call", is_bound=bool(project))
        except RunQueued, TimeoutError:
            return  # The run stays queued or keeps starting, and the caller retries.
        finally:
            self._waking.discard(run)

    @handles(OrchestratorClient.stored_keys)
    async def _stored_keys(self, run: str) -> tuple[str, PlanKeys]:
        from ..records.declared_keys import plan_keys  # Imported late: the parser of plans is slow to import.

        spec = await asyncio.to_thread(read_spec, self._home, run)
        return await asyncio.to_thread(lambda: (plan_name(spec), plan_keys(spec, self.process.host.release)))

    @handles(OrchestratorClient.revive)
    async def _revive(
        self, run: str, verb: str = "", is_bound: bool = False, usd_micro: int | None = None
    ) -> None:
        with self.retention.remover.continuing(run):
            self.mark_used()
            refuse_in_lockdown(self.process.kill_check, f"run/{run}")
            if verb not in ("", "cancel"):
                await self.quotas.goes_on(run, is_bound, usd_micro)
                try:
                    await self.queue.claim(run)
                    self.slot_markets.refuse_waiting(run)
                except RunQueued:
                    await self.quotas.ended(run)
                    raise
            if run not in self._active:
                self.write(Kind.RUN, msgspec.msgpack.encode(RunRecord(run, "", time.time())))
                await self.retention.keeper.changed(run)
            self._waking.discard(run)
            await self.durable()
            begin = self.slot_markets.begin if verb else self.queue.begin
            await (self._start(run) if verb == "cancel" else begin(run))
            await self.supervisors.started(run)

    @handles(OrchestratorClient.recode)
    async def _recode(self, spec: RunSpec, by: str) -> None:
        if (service := service_pool(spec)) is not None:
            await self.pools.declare_service(service)
        stored = await asyncio.to_thread(read_spec, self._home, spec.run)
        await self.supervisors.stop(spec.run)
        self.pools.colocation.end(spec.run)
        await asyncio.gather(*self.pools.release_agents(spec.run))
        # Keep the stored spending limit, which may have been raised since the run was submitted.
        demand = msgspec.structs.replace(spec.demand, usd_micro=stored.demand.usd_micro)
        try:
            await self.quotas.accept(msgspec.structs.replace(spec, demand=demand), is_bound=False)
            await self.release(spec)
            self.process.feed.note(
                "run.recoded", spec.run, {"by": by, "from": stored.types, "to": spec.types}
            )
        finally:
            if spec.run in self._active:
                await self._start(spec.run)

    # Processes

    async def _start(self, run: str) -> None:
        try:
            spec, journal_bytes = read_spec(self._home, run), journaled_bytes(self._home, run)
            plan = spec.plan or await asyncio.to_thread(plan_name, spec)
            # Link the run to its plan before its process starts, so that kill orders on the plan apply to the run.
            for name in plans_of(spec, plan):
                self.process.kill_check.record_spawn(PLAN + name, f"run/{run}")
            if spec.service:  # An order on a service also covers the runs of its schedules.
                self.process.kill_check.record_spawn(f"run/{spec.service}", f"run/{run}")
            await self.pools.add_for(spec)
            if spec.updated_by and (service := service_pool(spec)) and self.pools.run_of(service.spec) == run:
                # Declare the service's agents again. The orchestrator may have crashed while it was updating this service.
                await self.pools.declare_service(service)
            # Update the run's schedules in a background task. Waiting here could deadlock, because a schedule may itself be
            # waiting for this run to start.
            if spec.schedules or spec.updated_by:
                self.process.task(with_room(partial(self.schedules.follow, run)))
            # The run may have added pools, so send the current list of pools and cells to the other processes.
            self.process.task(self.pools.membership.publish_changes())
        except (AIPError, OSError) as error:
            self._note_failed_start(run, error)
            return
        self._start_errors.pop(run, None)
        await self.supervisors.start(spec, journal_bytes)

    def _note_failed_start(self, run: str, error: AIPError | OSError) -> None:
        """Have a run started again: after a kill order when that is lifted, and after any other error in a while."""
        text = (error.message if isinstance(error, AIPError) else str(error))[:ERROR_CHARS_MAX]
        if self._start_errors.pop(run, None) != text and not is_no_room(error):
            self.process.feed.note("run.not_started", run, {"error": text})
        if isinstance(error, Killed):
            self._locked_down.add(run)
            return
        self._start_errors[run] = text
        if run not in self._retrying:
            self._retrying.add(run)
            self.process.task(self._start_again(run, is_no_room(error)))

    async def _start_again(self, run: str, is_disk_full: bool) -> None:
        try:
            for failures in itertools.count(1):
                await asyncio.sleep(START_AGAIN.pause_s(1 if is_disk_full else failures, self.process.rng))
                if run not in self._active or run not in self._start_errors:
                    return
                await self._start(run)
        finally:
            self._retrying.discard(run)
            self._start_errors.pop(run, None)

    @handles(OrchestratorClient.not_started)
    async def not_started(self) -> dict[str, str]:
        errors = {
            run: text for run, text in self._start_errors.items() if not self.supervisors.has_process(run)
        }
        errors |= {
            run: str(error)[:ERROR_CHARS_MAX] for run, error in self.supervisors.start_errors().items()
        }
        return {run: text for run, text in errors.items() if run in self._active}

    @handles(OrchestratorClient.run_ended)
    async def _ended(
        self, run: str, state: str, wake_at: float = 0.0, failure: Stranded | None = None
    ) -> None:
        self.mark_used()
        task = self.process.task
        if state in ENDED and self.pools.served_by(run):
            await self.schedules.follow(run, has_ended=True)
        if run in self._active:
            # A run that had failed earlier reports that again each time it is woken, such as to remove expired results.
            if failure and failure.since_s >= self._active[run].at:
                self.write(Kind.RUN_FAILED, msgspec.msgpack.encode(failure))
                announce(failure)
            elif not failure and run in self.declarations.failed:
                self.write(Kind.RUN_UNLISTED, run.encode())
            if wake_at:
                self.write(Kind.RUN_RESTS, msgspec.msgpack.encode((run, wake_at)))
            else:
                self.write(Kind.RUN_ENDED, run.encode())
            await self.durable()
        if state in ENDED:
            for pool in self.pools.served_by(run):
                task(with_room(partial(self.pools.end_service, pool)))
        elif state == "paused":
            # Make `wake_due` reread the kill orders, by resetting the number of the last order that it saw. A kill order paused
            # this run, and may already have been revoked.
            self._epoch = 0
        self.schedules.run_ended(run)
        self.pools.colocation.end(run)
        self.slot_markets.ended(run)
        task(self.queue.ended(run))
        task(self.quotas.ended(run))
        task(self.retention.keeper.changed(run))
        self.pools.release_agents(run)
        self.supervisors.expect_end(run)


# Queues accepted runs until slots are free. Projects are served fairly (`aip/governance/projects/fair_scheduler.py`).
#
# The orchestrator enqueues each accepted run. When a run gets its slots, the queue passes it to `slot_markets.py`, which starts
# it. Some runs need no slots on ordinary nodes, and skip the queue. These are child runs, and runs whose agents use only the
# control node or special nodes.
#
# The queue is not stored. A restarted orchestrator rebuilds it from its journal. Runs that had already begun keep their slots.
#
# A run releases its slots when it ends or is passivated. To resume, it must queue again. Its caller retries `claim`, which
# raises `RunQueued` until the run gets its slots. The run loses its position if `claim` is not called for `CLAIM_S`. A run can
# be cancelled without queueing.


CLAIM_S = 10.0
CAPACITY_FRESH_S = 1.0  # How long the slot count is cached. Asking Ray takes longer than a small run does.
GROWTH = 2  # A long queue requests this multiple of the current slots, up to the maximum of the cluster.


class RunQueue:
    def __init__(
        self,
        home: Home,
        start: Start,
        capacity: Callable[[], int],
        largest_node: Callable[[], float] = lambda: math.inf,
    ) -> None:
        self._home = home
        self._projects = ProjectStore(home)
        self._start = start
        self._capacity = capacity
        self._largest_node = largest_node
        self._scheduler = FairScheduler(0)
        self._capacity_until = 0.0
        self._claimed_until: dict[str, float] = {}  # Claimed runs, and until when their place is kept.

    async def begin(self, run: str) -> None:
        """Start a run when its turn comes. Returns once it is queued or started."""
        owner = ownership(self._home, run)
        if not owner.demand.ordinary().slots:
            await self._start(run)
        elif has_begun(self._home, run):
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
        if has_begun(self._home, run):
            self._claimed_until[run] = time.monotonic() + CLAIM_S
            self._scheduler.enqueue(run, *self._scheduling_of(owner))
        await self.start_fitting()
        if not self._scheduler.holds(run):
            raise RunQueued(f"run {run} is waiting for slots that other runs hold", retry_after_s=1)
        self._claimed_until.pop(run, None)

    async def resume(self, runs: Sequence[str]) -> None:
        """Queue `runs` after the orchestrator restarts. Runs that had already started keep their slots, and go first."""
        begun = await asyncio.to_thread(lambda: [run for run in runs if has_begun(self._home, run)])
        await asyncio.gather(*(self.begin(run) for run in begun))
        for run in runs:
            if run not in begun:
                await self.begin(run)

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
        self._scheduler.node_slots = self._largest_node()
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
