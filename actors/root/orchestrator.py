"""The orchestrator: the root of the supervision tree. It declares what should run, and supervisors start it.

It is a detached, named actor, which Ray restarts however often it ends.

    orchestrator
    ├─ control   audit, kill, registry          one_for_one
    ├─ nodes     one node agent per node        one_for_one
    ├─ state     checkpoint-0                   one_for_one
    ├─ consensus replicator, m-1, m-2, …        only with replicas
    ├─ pool-…    its cells                      one_for_one, one supervisor per pool
    ├─ councils  a replica for each member      one supervisor per replica
    └─ runs      runs-0, …; each active run     one supervisor per run, transient

The orchestrator's state is a journal of what should run (`records/declarations.py`). After a restart it adopts the running
children as they are, and starts the missing ones. Most requests (`clients/orchestrator.py`) are handled by its components:
`pools.py`, `admission.py`, `service_updates.py`, `schedules.py`, `project_quotas.py` and `retention/`.

Whenever a cell starts or ends, the orchestrator publishes a new list of cells (`records/membership.py`). Messages between
agents do not pass through this process.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import time
from collections.abc import Awaitable, Collection, Iterable, Iterator
from functools import partial
from pkgutil import resolve_name
from typing import TYPE_CHECKING

import msgspec

from aip.base.shield import shield
from aip.base.system.database_health import age_of, problem_of
from aip.errors import AIPError
from aip.governance.kill.nodes import NodeReports
from aip.governance.kill.site import headquarters_status
from aip.governance.policy import rollout
from aip.migrations.stored_code import needs_survey
from aip.orchestration.stored_runs import is_asleep
from aip.results.platform import PlatformStatus, ProcessTree
from aip.runtime.hosting.drain import Drain, Drained, Role, Step, Work
from aip.runtime.journal.disk import DiskStorage
from aip.runtime.journal.later_versions import record_formats
from aip.runtime.journal.records import Record
from aip.runtime.journal.state_journal import StateJournal
from aip.runtime.partitions import process_of
from aip.runtime.supervision.runner import RunningChild
from aip.runtime.supervision.supervisor import ChildSpec, Strategy, SupervisorSpec
from aip.runtime.tick import next_tick
from aip.storage import stores
from aip.storage.settings.current import stamp
from aip.storage.stores.formats import refuse_later
from aip.telemetry.metrics import Measure

from ..audit.process import AuditLog
from ..bank.slot_payments import SlotMoney
from ..base.process import Process
from ..base.supervisor import Branch, Child
from ..clients.audit import AuditClient
from ..clients.bank import BankClient
from ..clients.broker import BrokerClient
from ..clients.effects import EffectsClient
from ..clients.kill import KillClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.registry import RegistryClient
from ..clients.run import run_process
from ..clients.shard import ShardClient
from ..clients.worker import WorkerClient
from ..councils.clerk import Clerk
from ..ipc.paths import CONTROL, NodePaths
from ..ipc.peers import RUN_HOST
from ..ipc.request import handlers_of, handles
from ..kill.enforcement import RayKillFallback
from ..kill.process import KillSwitch
from ..nodes.agent import NodeAgent
from ..nodes.cluster import ClusterNodes
from ..records.declarations import FORM, Declarations, Kind
from ..records.frozen import silent_processes
from ..records.health import read_all
from ..records.platform import read_record
from ..records.pool import Pool
from ..registry.process import Registry
from ..retention.wiring import Retention
from ..shard.process import CheckpointShard
from .admission import Runs
from .autoscaler_hints import AutoscalerRequests, needs
from .capacity import will_declare_slots
from .cleanup import keep_removing
from .colocation import Colocation, remove_reservations
from .membership import MembershipPublisher
from .pools import Pools
from .project_quotas import ProjectQuotas
from .readiness import Readiness
from .rule_memory import RuleMemoryKeeper
from .run_supervisors import RunSupervisors
from .scheduled_backups import ScheduledBackups
from .schedules import Schedules
from .service_updates import ServiceUpdates
from .stranded_work import StrandedWork
from .vendors import Vendors

if TYPE_CHECKING:
    from ..consensus.group import ConsensusGroup

NAME = OrchestratorClient.process
WATCH_EVERY_S = 1.0
GENERATIONS_PER_TERM = 1 << 20
ADOPTED_WITHIN_S = 10.0
OPEN_AGAIN_S = 1.0
POLICY_AGAIN_S = 10.0
# If the platform still runs this long after a drain, the program that requested the drain has died, and the platform stops
# itself.
ENDED_WITHIN_S = 60.0
# Children of `control` that start at their first use: a platform without effects, durable messages or payments needs none.
EFFECTS, BROKER, BANK = EffectsClient.process, BrokerClient.process, BankClient.process
# The class of each on-demand process is named as a string, so that an embedded platform imports it only at its first use.
ON_DEMAND = {
    EFFECTS: "aip.actors.effects.process:EffectGateway",
    BROKER: "aip.actors.broker.process:Broker",
    BANK: "aip.actors.bank.process:Bank",
}


class Orchestrator(Process):
    role = "orchestrator"
    watches_node_agent = True

    def __init__(self, site: NodePaths, name: str, generation: int, idle_stop_s: float) -> None:
        super().__init__(site, name, generation)
        self._idle_stop_s = idle_stop_s
        self.consensus: ConsensusGroup | None = None
        self._drained: asyncio.Task[Drained] | None = None
        self._ended_children = 0
        self.vendors = Vendors()
        if not self.host.is_embedded:
            for entry in ON_DEMAND.values():
                resolve_name(entry)
            # After a restart by Ray, no other process calls `open`.
            threading.Thread(target=self._open_after_restart, name="aip-open", daemon=True).start()

    def _open_after_restart(self) -> None:
        """Call `open` repeatedly until it takes effect: calls are lost while Ray still considers this actor dead."""
        import ray

        me = ray.get_runtime_context().current_actor
        while not self._opened:
            me.open.remote()
            time.sleep(OPEN_AGAIN_S)

    async def opened(self) -> None:
        home, note = self.site.home, self.feed.note
        refuse_later(home)
        if needs_survey(home):  # The survey comes before the new formats are recorded, so a crash repeats it.
            from aip.migrations.waiting_work import record_survey

            record_survey(home)
        await RuleMemoryKeeper(home, self.clock).name_sums()
        record_formats(home)
        self._declarations = declarations = Declarations()
        storage = DiskStorage(stores.ORCHESTRATOR.at(home), holder=f"{self.name} pid {os.getpid()}")
        self._journal = StateJournal(storage, declarations, form=FORM, start_task=self.task)
        self._pools: dict[str, Pool] = {}
        pool_supervisors: dict[str, Branch] = {}
        self.retention = Retention(
            self,
            declarations,
            self._write,
            self._journal,
            self._pools,
            pool_supervisors,
            has_process=lambda run: self.run_supervisors.has_process(run),  # noqa: PLW0108 - made later
        )
        self.schedules = Schedules(
            home,
            declarations.schedules,
            self._write,
            self._journal.durable,
            submit=lambda spec: self.runs.submit(spec, is_bound=spec.submitter is not None),
            is_active=declarations.active.__contains__,
            note=note,
            trigger=BrokerClient(self.peers).trigger,
            message=BrokerClient(self.peers).message,
        )
        self.generation = declarations.term + 1  # Ray starts every orchestrator as generation 0.
        self.feed.set_producer(f"{self.name}#{self.generation}")
        self._write(Kind.TERM, self.generation.to_bytes(8, "big"))
        # Wait only for the local sync, not for a majority of replicas, because this process has yet to start them.
        await self._journal.synced()
        self.started_at = time.time()
        self._mark_used()
        self.backups = ScheduledBackups(home, note)
        self.quotas = ProjectQuotas(home, self.generation, self._pools, self.retention.keeper.store, note)
        epoch = self.generation * GENERATIONS_PER_TERM
        self.membership = MembershipPublisher(self.peers, self._pools, declarations.predecessors, epoch)
        self.peers.where = self.membership.node_of
        self.quotas.clients = self.membership.clients
        self._set_up_tree()
        self.readiness = Readiness(self, self.control, self._journal.journal.check, self._close)
        # This must precede the first `await`, during which a child may start.
        self._set_up_pools(pool_supervisors)
        await self.readiness.look()
        self.task(self._keep_policy_active())
        await self._restore()
        self.task(self._review_effects(""))  # Effects may be in doubt after the previous orchestrator died.
        self._set_up_runs()
        self._begin()

    def _set_up_pools(self, supervisors: dict[str, Branch]) -> None:
        colocation = Colocation(
            self.cluster,
            self._pools.values,
            lambda *moved: self._write(Kind.COLOCATED, msgspec.msgpack.encode(moved)),
            self.site.limits.density,
        )
        colocation.last.update(self._declarations.nodes)
        self.pools = Pools(
            self,
            self._declarations,
            self._write,
            self._pools,
            supervisors,
            self._new_supervisor,
            self.cluster,
            colocation,
            self.membership,
            self.quotas,
            self.retention.code,
            self._mark_used,
        )

    def _set_up_runs(self) -> None:
        self.runs = Runs(
            self,
            self._declarations,
            self._write,
            self._journal.durable,
            self.run_supervisors,
            self.pools,
            self.quotas,
            self.retention,
            SlotMoney(self.site.home, self.peers, partial(self._want, BANK)),
            is_unpaid=BANK in self.control.names,
            admit=self.readiness.admit,
            schedules=self.schedules,
            mark_used=self._mark_used,
        )
        self.updates = ServiceUpdates(
            self, self._declarations.active, self.pools, self.runs, self.quotas, self.readiness.admit
        )
        self._stranded = StrandedWork(
            self, self._declarations, self.schedules, self.updates, self._write, self._journal.durable
        )

    def _begin(self) -> None:
        """Register the request handlers of all components, and start the supervisors and background tasks."""
        kill_fallback = RayKillFallback(self._supervisors, self.feed.note)
        self.methods |= {
            **handlers_of(self.pools, self.runs, self.updates, self.schedules, self.vendors),
            **handlers_of(self.readiness, self.membership, self.quotas, self.retention, self._stranded),
            **handlers_of(self.quotas.ledger, self.quotas.ledger.rules, self.updates.watch),
            **OrchestratorClient.want_effects.by(partial(self._on_demand, EFFECTS)),
            **OrchestratorClient.want_broker.by(partial(self._on_demand, BROKER)),
            **OrchestratorClient.want_bank.by(partial(self._on_demand, BANK)),
            **OrchestratorClient.run_with_key.by(self.retention.keeper.run_with_key),
            **OrchestratorClient.keep_node_agents.by(self.cluster.keep_agents),
            **OrchestratorClient.outlived.by(kill_fallback.outlived),
        }
        for supervisor in (self.control, self.nodes, self.state):
            supervisor.begin()
        self.task(self.cluster.keep())
        self._start_consensus()
        self.task(self._await_adoption())
        self.clerk = Clerk(self, self._new_supervisor)
        self.task(self.runs.keep())
        if not self.host.is_embedded:
            self.task(AutoscalerRequests(self._slots_needed, self.cluster, self.feed.note).keep())
        self.task(self._watch_over())
        self.task(self.readiness.keep())
        self.task(self.schedules.keep())
        self.task(self.backups.keep())
        self.task(self.backups.keep_measuring())
        self.task(self.updates.watch.keep())
        self.task(self.updates.old_releases.keep())
        self.task(self.quotas.ledger.keep())
        self.task(self.quotas.ledger.keep_logging())
        self.task(self.retention.keep())
        self.task(self._journal.keep_purging())
        self.task(keep_removing(self.site.health, self.peers.socket, self._supervisors))

    def _write(self, kind: int, payload: bytes) -> None:
        """Journal a record and apply it. This is the only way in which the declarations change."""
        self._journal.append((kind, payload))
        self._declarations.apply(Record(0, 0, kind, payload))

    def _close(self, is_closed: bool) -> None:
        self.membership.is_closed = is_closed
        self.task(self.membership.publish())

    # The supervision tree

    def _supervisors(self) -> Iterator[Branch]:
        yield from (self.control, self.nodes, self.state, *self.run_supervisors.of_processes())
        yield from self.pools.supervisors.values()

    def _new_supervisor(
        self,
        name: str,
        restarts_max: int,
        window_s: float = 60.0,
        strategy: Strategy = Strategy.ONE_FOR_ONE,
        *,
        after: Branch | None = None,
    ) -> Branch:
        """Create a supervisor.

        A supervisor gives each start of a child a generation number, which must never be reused. `after` is the supervisor that
        the new one replaces, if any. The new supervisor continues counting from the numbers of `after`.

        Any other supervisor begins above the numbers of the pools that retention has removed. The same code gives its cells the
        same names again, and the other processes and the audit log remember each name's generation.
        """
        unused = max(self.generation * GENERATIONS_PER_TERM, self.retention.next_generation)
        first = unused if after is None else after.next_generation
        ordered = strategy is not Strategy.ONE_FOR_ONE
        return Branch(
            name,
            SupervisorSpec(strategy, restarts_max, window_s, ordered=ordered),
            self.host.children(self.site),
            first_generation=first,
            rng=self.rng,
            clock=time.monotonic,
            on_change=self._child_changed,
            on_escalate=self._supervisor_gave_up,
            note=self.feed.note,
            task=self.task,
        )

    def _set_up_tree(self) -> None:
        self.control = self._new_supervisor("control", restarts_max=20)
        self.nodes = self._new_supervisor("nodes", restarts_max=20)
        self.state = self._new_supervisor("state", restarts_max=20)
        always = {
            AuditClient.process: AuditLog,
            KillClient.process: KillSwitch,
            RegistryClient.process: Registry,
        }
        self.control.declare({name: Child(ChildSpec(name), kind) for name, kind in always.items()})
        self.nodes.declare({CONTROL: Child(ChildSpec(CONTROL), NodeAgent)})
        self.cluster = ClusterNodes(
            self.site, self.nodes, self.feed.note, self._nodes_with_cells, self.kill_check
        )
        if (record := read_record(self.site.home)) is not None and record.is_guest:
            self.cluster.is_guest, self.cluster.declares_slots = True, will_declare_slots(self.site.home)
        self.state.declare({ShardClient.process: Child(ChildSpec(ShardClient.process), CheckpointShard)})
        hosts = self._new_supervisor("runs", restarts_max=0)
        self.run_supervisors = RunSupervisors(self, hosts, self.membership, self._child_changed)

    def _start_consensus(self) -> None:
        if self.site.is_replicated:
            from ..consensus.group import ConsensusGroup

            group = ConsensusGroup(self, self._new_supervisor("consensus", restarts_max=20), self.cluster)
            self.methods |= OrchestratorClient.consensus.by(group.status)
            self.methods |= OrchestratorClient.replace_member.by(group.replace)
            self.methods |= OrchestratorClient.transfer_lead.by(group.transfer)
            self.consensus = group
            self.task(group.keep())

    async def _keep_policy_active(self) -> None:
        """Keep a policy active, and record each new policy in the audit log."""
        logged, home = 0, self.site.home
        versions_path = rollout.folder(home) / rollout.VERSIONS
        seen, problem = None, ""
        while True:
            try:
                if (stamps := [stamp(versions_path)]) == seen:
                    await next_tick(WATCH_EVERY_S)
                    continue
                await asyncio.to_thread(rollout.ensure_active, self.site.home)
                versions = await asyncio.to_thread(rollout.load_versions, rollout.folder(self.site.home))
                if versions.active is not None and versions.number != logged:
                    logged = versions.number
                    kind = "policy.rolled_back" if versions.failed is not None else "policy.activated"
                    detail = {
                        "revision": versions.active.revision,
                        "digest": versions.active.digest,
                        "number": logged,
                    }
                    self.feed.note(kind, "policy", detail)
                seen, problem = stamps, ""
            except (AIPError, OSError) as error:
                if problem != (problem := str(error)[:1_000]):  # A lasting error is audited once.
                    self.feed.note("policy.rejected", "policy", {"error": problem})
                await asyncio.sleep(POLICY_AGAIN_S)
            await next_tick(WATCH_EVERY_S)

    async def _on_demand(self, name: str) -> None:
        """Start the process `name` at its first use. Wait first until the platform accepts new work.

        Without that wait, the start would keep failing on a full disk. The `control` supervisor would then give up and stop all
        its children.
        """
        if name not in self.control.names:
            await asyncio.to_thread(resolve_name, ON_DEMAND[name])
            await self.readiness.admit()
        await self._want(name)

    async def _want(self, name: str) -> None:
        for process in self._brokers() if name == BROKER else [name]:
            if process not in self.control.living:
                self.control.add(Child(ChildSpec(process), resolve_name(ON_DEMAND[name])))

    def _brokers(self) -> list[str]:
        return list(map(process_of, range(self.site.limits.broker_partitions)))

    async def _child_changed(self, name: str, living: RunningChild | None, reason: str) -> None:
        # Drop the connection to a child that started or exited. Keep it if the child is a process that hosts runs, because the
        # orchestrator watches those runs over this connection.
        if not name.startswith(RUN_HOST):
            self.peers.forget(name)
        if name == AuditClient.process:
            self.readiness.audit_log_changed()
        if living is None:
            self._ended_children += 1
            self.quotas.cell_left(name)
            self.vendors.gates.cell_left(name)
        if self.consensus is not None:
            self.consensus.child_changed(name, is_alive=living is not None)
        await self.pools.child_changed(name, living)
        if living is None and (name == EFFECTS or name.startswith("cell-")):
            self.task(self._review_effects(name))

    async def _review_effects(self, ended: str) -> None:
        with contextlib.suppress(AIPError):  # A restarting shard reviews all effects anyway.
            await ShardClient(self.peers).review_effects(ended)

    async def _supervisor_gave_up(self, name: str, reason: str) -> None:
        """Replace a supervisor that exceeded its restart limit, after a pause. The rest of the tree is not affected."""
        self.feed.note("supervisor.gave_up", name, {"reason": reason[:1000]})
        await asyncio.sleep(30.0)
        pool = self._pools.get(name.removeprefix("pool-"))
        if pool is not None:
            self.pools.replace_supervisor(pool)
        elif name in self.clerk.supervisors:
            self.clerk.supervise(name)
        else:
            # A core supervisor gave up, and everything depends on it. Restart the orchestrator, which adopts the running
            # actors.
            self.host.restart_orchestrator()

    async def _restore(self) -> None:
        """Restore the pools from the journal, and adopt the processes that survived the previous orchestrator."""
        pools = list(self._declarations.pools.values())
        alive = await asyncio.to_thread(self.host.survivors)
        self.cluster.adopt(alive)
        self.run_supervisors.adopt(alive)
        if not self.host.is_embedded:
            await asyncio.to_thread(remove_reservations)
        # Start the broker if it has messages to deliver, and the bank if it may have unfinished payments.
        has_work = {BROKER: stores.has_messages(self.site.home), BANK: (self.site.home.state / BANK).exists()}
        for name in ON_DEMAND:
            if name in alive or has_work.get(name):
                await self._want(name)
        # Remember the services whose processes survived: they may be handling calls, so they are adopted like cells.
        self._serving = [spec.run for spec in pools if run_process(spec.run) in alive]
        for spec in pools:
            self.pools.restore(spec, alive)
        if any(pool.wanted for pool in self._pools.values()):
            self.vendors.await_survivors()

    async def _await_adoption(self) -> None:
        """Wait for the surviving cells before publishing the first list of cells, since an unlisted cell would count as dead."""
        waiting: dict[str, Awaitable[object]] = {
            cell: self.pools.supervisors[name].started(cell, ADOPTED_WITHIN_S)
            for name, pool in self._pools.items()
            for cell in pool.wanted
        }
        for run in self._serving:
            waiting[run_process(run)] = self.run_supervisors.started(run, ADOPTED_WITHIN_S)
        for name, back in zip(
            waiting, await asyncio.gather(*waiting.values(), return_exceptions=True), strict=True
        ):
            if isinstance(back, BaseException):
                self.feed.note("cell.not_adopted", name, {"error": f"{type(back).__name__}: {back}"[:500]})
        self.membership.adopt_clients()
        await self.pools.adopted()

    # Requests that span several components

    @handles(OrchestratorClient.join)
    async def _join(self, name: str, agents: int = 0) -> bytes:
        self._mark_used()
        return await self.membership.join(name, agents)

    @handles(OrchestratorClient.wake)
    async def _wake(self, address: str) -> None:
        if run := await self.pools.wake(address):
            await self.runs.bring_back(run)

    @handles(OrchestratorClient.expect)
    async def _expect(self) -> None:
        self._mark_used()

    # Upkeep, once a second

    def _mark_used(self) -> None:
        """Restart the idle timer."""
        self._used_at = time.monotonic()

    async def _watch_over(self) -> None:
        nodes, declarations = 0, self._declarations
        while True:
            await next_tick(WATCH_EVERY_S)
            now = time.monotonic()
            if len(self.cluster.living) > nodes or self.runs.queue.has_claims:
                self.task(self.runs.queue.start_fitting())
            nodes = len(self.cluster.living)
            self.membership.end_leases(now)
            self.vendors.gates.sweep(now)
            await self.pools.resize(now, self.vendors.waiting_by_run())
            if not self.host.is_embedded:
                await self.runs.warn_of_obstacles(now)
            self.runs.wake_due()
            self.run_supervisors.end_idle_hosts(now)
            agents = any(sum(pool.load.values()) for pool in self._pools.values())
            is_scheduled = self.schedules.active or self.backups.is_on
            if declarations.active or self.membership.clients or agents or is_scheduled:
                self._used_at = now
            if self._idle_stop_s and now - self._used_at > self._idle_stop_s:
                if not any(is_asleep(self.site.home, run) for run in declarations.alarms):
                    self.host.stop_platform(self.site)
                    return
                self._used_at = now
            is_busy = bool(self.runs.accepting) or self.pools.naming.locked() or self._drained is not None
            is_due = self._ended_children >= self.site.limits.ended_processes_max and not is_busy
            # The restart frees Ray's memory, and an embedded platform has no Ray.
            is_due &= not self.host.is_embedded
            # Generations and epochs must stay below those with which the next orchestrator begins.
            epochs_used = self.membership.epoch - self.generation * GENERATIONS_PER_TERM
            if is_due or max(self.run_supervisors.generations_used, epochs_used) > GENERATIONS_PER_TERM // 2:
                await self._restart()

    async def _restart(self) -> None:
        """Exit, to free Ray's records of ended actors. Ray starts the next orchestrator, which adopts all children."""
        self.feed.note("process.recycled", self.name, {"ended_processes": self._ended_children})
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.feed.flush(), WATCH_EVERY_S)
        self.host.restart_orchestrator()

    def _slots_needed(self) -> dict[str, int]:
        return needs(
            self._pools.values(),
            self.pools.cells_max(),
            {**self.runs.queue.short, **self.pools.spreading.short},
        )

    def _nodes_with_cells(self) -> set[str]:
        return {record.node for pool in self._pools.values() for record in pool.members.values()}

    # The end of the platform

    @handles(OrchestratorClient.drain)
    async def _drain(self, finish_s: float) -> Drained:
        if self._drained is None:
            self._drained = self.task(self._drain_all(finish_s))
        return await shield(self._drained)

    async def _drain_all(self, finish_s: float) -> Drained:
        async def ask(name: str, step: Step) -> Work:
            return await WorkerClient(self.peers, name).drain.once(step)

        drained = await Drain(self._working, ask).run(finish_s)
        asyncio.get_running_loop().call_later(ENDED_WITHIN_S, self.host.stop_platform, self.site)
        if drained != Drained():
            self.feed.note("platform.cut_off", self.name, msgspec.to_builtins(drained))
        self.quotas.ledger.log_sums()  # The processes end without being closed.
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.feed.flush(), WATCH_EVERY_S)
        return drained

    def _working(self) -> dict[str, Role]:
        """Return the running processes that send or handle messages, with their role in a drain."""
        senders = [name for branch in self.run_supervisors.of_processes() for name in branch.living]
        senders += self.control.living.keys() & self._brokers()
        roles = dict.fromkeys(senders, Role.SENDER)
        for name, pool in self._pools.items():
            is_own = pool.spec.at_control and not (pool.spec.data or pool.spec.code_root)
            role = Role.OWN_AGENTS if is_own else Role.AGENTS
            roles |= dict.fromkeys(self.pools.supervisors[name].living, role)
        return roles

    # Status

    def _count_agents(self) -> int:
        """Count all agents, using health pages for local cells, the last heartbeat for remote cells, and leases for clients."""
        local = {page.name: page.agents for page in read_all(self.site.health)}
        return sum(lease.agents for lease in self.membership.clients.values()) + sum(
            local.get(cell, load) if self.membership.node_of(cell) == CONTROL else load
            for pool in self._pools.values()
            for cell, load in pool.load.items()
        )

    def measures(self) -> Iterable[Measure]:
        yield Measure("aip_root_started_seconds", self.started_at)
        if self.site.has_database:
            yield Measure("aip_database_uncommitted_seconds", age_of(problem_of(self.site.home.root)))
        yield from self.vendors.measures()
        yield from self.backups.measures()
        yield from self._stranded.measures()
        yield from self.retention.measures()
        yield from self.quotas.ledger.measures()
        if self.consensus is not None:
            yield from self.consensus.measures()

    @handles(OrchestratorClient.status)
    async def _status(self) -> PlatformStatus:
        supervisors: dict[str, Branch | RunSupervisors] = {
            "control": self.control,
            "nodes": self.nodes,
            "state": self.state,
        }
        if self.consensus is not None:
            supervisors["consensus"] = self.consensus.supervisor
        supervisors |= {
            f"pool-{name}": self.pools.supervisors[name] for name, pool in self._pools.items() if pool.wanted
        }
        supervisors["runs"] = self.run_supervisors
        children: list[ProcessTree] = [
            {"name": name, "state": "running", "pid": None, "restarts": 0, "children": supervisor.tree()}
            for name, supervisor in supervisors.items()
        ]
        problem, not_ready = self.readiness.refusal or self.readiness.stall(), None
        if problem is not None:
            not_ready = {"code": problem.code, "message": problem.message, "hint": problem.hint}
        tree = ProcessTree(
            name=NAME,
            state="running",
            pid=os.getpid(),
            restarts=self.generation - 1,
            children=children + self.clerk.tree(),
        )
        _mark_silent(tree, silent_processes(self.site.health))
        return {
            "platform_id": self.site.platform_id,
            "since_s": time.time() - self.started_at,
            "tree": tree,
            "not_ready": not_ready,
            "agents": self._count_agents(),
            "nodes": sorted(self.cluster.living),
            "clocks_off": NodeReports(self.site.fence).clocks_off(),
            "failing_updates": [work.text() for work in self.updates.watch.failing()],
            "headquarters": headquarters_status(self.site.fence, time.time()),
            "nodes_refused": self.cluster.refused,
            "consensus": None if self.consensus is None else self.consensus.summary(),
            "slot_markets": self.runs.slot_markets.rows(),
            "active_runs": sorted(self._declarations.active),
            "not_started": await self.runs.not_started(),
            "unplaced": [pool.unplaced for pool in self._pools.values() if pool.unplaced],
            "kill_orders": [msgspec.to_builtins(order) for order in self.kill_check.orders.standing.values()],
            "idle_stop_s": self._idle_stop_s,
            "epoch": self.membership.epoch,
            "checks": ["kill", "principal", "breaker", "policy", "budget"],
        }


def _mark_silent(tree: ProcessTree, silent: Collection[str]) -> None:
    if tree["pid"] and tree["name"] in silent:
        tree["state"] = "silent"
    for child in tree["children"]:
        _mark_silent(child, silent)
