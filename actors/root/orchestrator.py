"""The orchestrator: the root of the tree of actors. It declares what should run, and supervisors start it.

It is a detached, named actor, which Ray restarts however often it ends.

    orchestrator
    ├─ control   audit, kill, registry          one_for_one
    ├─ nodes     node-0, and one on each other  one_for_one
    ├─ state     checkpoint-0                   one_for_one
    ├─ consensus replicator, m-1, m-2, …        only with replicas
    ├─ pool-…    its cells                      one_for_one, one supervisor a pool
    ├─ councils  a replica for each member      one supervisor a replica
    └─ runs      one run-… per active run       one_for_one, transient

Its state is a journal of declarations (`records/declarations.py`). After a restart it adopts the running children as they are,
and starts the missing ones.

Every start and end of a cell makes a new membership (`records/membership.py`). Messages between agents do not pass through this
process.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import threading
import time
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Any
from weakref import WeakValueDictionary

import msgspec
import ray

from aip.errors import AIPError, Denied, NotFound, PlatformUnavailable, UsageError
from aip.governance.kill import LEVEL_RULES, Treatment
from aip.governance.kill.check import refusal
from aip.governance.kill.nodes import NodeReports
from aip.governance.kill.orders import PLAN
from aip.governance.kill.site import headquarters_status
from aip.governance.policy import rollout
from aip.ids import is_well_known, project_of
from aip.orchestration.run_lifecycle import ENDED
from aip.projects import RunQueued
from aip.runtime.disk import DiskStorage
from aip.runtime.disk_space import is_no_room, with_room
from aip.runtime.drain import Drain, Drained, Role, Step, Work
from aip.runtime.journal_format import Record
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.state_journal import StateJournal
from aip.runtime.supervision import CHILDREN_MAX, ChildSpec, ChildState, Restart, Strategy, SupervisorSpec
from aip.runtime.supervisor_runner import Living
from aip.stored_runs import is_asleep, last_view
from aip.telemetry.metrics import Measure

from ..audit.process import AuditLog
from ..bank.process import NAME as BANK
from ..bank.process import Bank
from ..bank.slot_payments import SlotMoney
from ..base.process import Process, rpc
from ..base.supervisor import Branch, Child, RayProcesses
from ..broker.process import NAME as BROKER
from ..broker.process import Broker
from ..cell.process import CellProcess
from ..clients.checkpoints import SHARD
from ..councils.clerk import Clerk
from ..effects.process import EffectGateway
from ..ipc.paths import CONTROL, NodePaths
from ..kill.enforcement import RayKillFallback
from ..kill.process import KillSwitch
from ..nodes.agent import NodeAgent
from ..nodes.cluster import ClusterNodes, slots_of
from ..records.declarations import FORM, Declarations, Kind, RunRecord
from ..records.health import read_all
from ..records.pool import CELL_START_S, Pool, PoolSpec, make_room
from ..records.run_spec import PoolUse, RunSpec, ownership, plan_name, read_spec
from ..registry.process import Registry
from ..retention.wiring import Retention
from ..runs.run import RunProcess
from ..runs.service import refuse_taken, service_pool
from ..runs.service_update import edited_tool_servers, keyed_successions, older_types, updated
from ..shard.process import CheckpointShard
from . import autoscaler_hints
from .capacity import node_capacity, refuse_unplaceable, slot_requests, slots_in_reach
from .colocation import Colocation, remove_reservations
from .leftovers import keep_removing
from .membership import MembershipPublisher
from .project_quotas import ProjectQuotas
from .readiness import Readiness
from .run_queue import RunQueue
from .schedules import Schedules
from .slot_markets import SlotMarkets
from .well_known import well_known_manifests, well_known_pool

if TYPE_CHECKING:
    from ..consensus.group import ConsensusGroup

NAME = "orchestrator"
WATCH_EVERY_S = 1.0
GENERATIONS_PER_TERM = 1 << 20
ADOPTED_WITHIN_S = 10.0
OPEN_AGAIN_S = 1.0
UPDATE_CELLS_S = 80.0  # For the cells of an update to start. Its client waits two minutes in all.
POLICY_AGAIN_S = 10.0
ENDED_WITHIN_S = (
    60.0  # After a drain. Then the program that asked for it has died, and the platform ends itself.
)

_encode = msgspec.msgpack.Encoder().encode


class Orchestrator(Process):
    role = "orchestrator"

    def __init__(self, site: NodePaths, name: str, generation: int, idle_stop_s: float) -> None:
        super().__init__(site, name, generation)
        self._idle_stop_s = idle_stop_s
        self.consensus: ConsensusGroup | None = None
        self._opening: asyncio.Lock | None = None
        self._drained: asyncio.Task[Drained] | None = None
        self._ended_children = 0
        # After a restart by Ray, no other process calls `open`.
        threading.Thread(target=self._open_after_restart, name="aip-open", daemon=True).start()

    def _open_after_restart(self) -> None:
        """Call `open` until it arrives: a call is lost while Ray still takes this actor for dead."""
        me = ray.get_runtime_context().current_actor
        while not self._opened:
            me.open.remote()
            time.sleep(OPEN_AGAIN_S)

    async def open(self) -> dict[str, Any]:
        if self._opening is None:
            self._opening = asyncio.Lock()
        async with self._opening:
            return await super().open()

    async def opened(self) -> None:
        folder = self.site.home.state / self.name
        self._declarations = Declarations()
        storage = DiskStorage(folder, holder=f"{self.name} pid {os.getpid()}")
        self._journal = StateJournal(storage, self._declarations, form=FORM, start_task=self.task)
        self._active, self._alarms = self._declarations.active, self._declarations.alarms
        self._pools: dict[str, Pool] = {}
        self._pool_supervisors: dict[str, Branch] = {}
        self.retention = Retention(
            self,
            self._declarations,
            self._write,
            self._journal.durable,
            self._pools,
            self._pool_supervisors,
            has_process=lambda run: f"run-{run}" in self.runs.living,
        )
        self.schedules = Schedules(
            self.site.home,
            self._declarations.schedules,
            self._write,
            self._journal.durable,
            submit=self._submit,
            is_active=self._active.__contains__,
            note=self.feed.note,
        )
        self.generation = self._declarations.term + 1
        self.feed.set_producer(
            f"{self.name}#{self.generation}"
        )  # Ray starts every orchestrator as generation 0.
        self._write(Kind.TERM, self.generation.to_bytes(8, "big"))
        await self._journal.synced()  # Not a majority: this process starts the members.
        self.started_at = time.time()
        self._used_at = time.monotonic()
        self._well_known: set[str] = set()  # Types at well-known addresses that this process has declared.
        self._waking: set[str] = set()  # Resting runs whose timer has fired, until they have started.
        # The second of two submissions under one key waits for the outcome of the first.
        self._accepting: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self._naming = asyncio.Lock()  # Held while names of agents are compared and declared.
        self.quotas = ProjectQuotas(self.site.home, self.generation, self._pools, self.retention.keeper.store)
        self.membership = MembershipPublisher(
            self.peers,
            self._pools,
            self._declarations.predecessors,
            self._active,
            epoch=self.generation * GENERATIONS_PER_TERM,
        )
        self.peers.where = self.membership.node_of
        self._set_up_tree()
        self.readiness = Readiness(self, self.control, self._journal.journal.check, self._close)
        await self.readiness.look()
        self.colocation = Colocation(
            self.cluster,
            self._pools.values,
            lambda *moved: self._write(Kind.COLOCATED, _encode(moved)),
            self.site.limits.density,
        )
        self.colocation.last.update(self._declarations.nodes)
        self.task(self._keep_policy_active())
        await self._restore_pools(dict(self._declarations.pools))
        kill_fallback = RayKillFallback(
            self.site.health, self._supervisors, lambda: bool(self.kill_check.standing), self.feed.note
        )
        self.methods.update(
            status=rpc(self._status),
            drain=rpc(self._drain),
            expect=rpc(self._restart_idle_timer),
            ready=rpc(self.readiness.ready),
            admit=rpc(self.readiness.admit),
            audited=rpc(self.readiness.audited),
            submit=rpc(self._submit),
            revive=rpc(self._continue_run),
            bring_back=rpc(self._bring_back),
            recode=rpc(self._recode),
            update=rpc(self._update),
            declare_pool=rpc(self._declare_pool),
            declared=rpc(self._list_pools),
            join=rpc(self._join),
            part=rpc(self.membership.part),
            client_cells=rpc(self.membership.client_cells),
            wake=rpc(self._wake),
            load=rpc(self._load),
            run_ended=rpc(self._run_ended),
            want_effects=rpc(partial(self._on_demand, "effects", self._want_effects)),
            want_broker=rpc(partial(self._on_demand, BROKER, self._want_broker)),
            want_bank=rpc(partial(self._on_demand, BANK, self._want_bank)),
            keep_node_agents=rpc(self.cluster.keep_agents),
            slots_of=rpc(self._slots_of),
            outlived=rpc(kill_fallback.outlived),
            membership=lambda _: self.membership.newest(),
            epoch=rpc(self._newest_epoch),
            **{name: rpc(method) for name, method in self.schedules.methods.items()},
            **{name: rpc(method) for name, method in self.quotas.methods.items()},
            **{name: rpc(method) for name, method in self.retention.methods.items()},
        )
        for supervisor in (self.control, self.nodes, self.state, self.runs):
            supervisor.begin()
        self.task(self.cluster.keep())
        self._start_consensus()
        self.task(self._await_adoption())
        self.slot_markets = SlotMarkets(
            self.site.home,
            self._start_run,
            self._slots_of_kind,
            SlotMoney(self.site.home, self.peers, self._want_bank),
            self.feed.note,
            is_unpaid=BANK in self.control.names,
        )
        self.run_queue = RunQueue(self.site.home, self.slot_markets.begin)
        self.clerk = Clerk(self, self._new_supervisor)
        self.task(self._resume_runs())
        self.task(
            autoscaler_hints.AutoscalerRequests(self._slots_needed, self.cluster.room, self.feed.note).keep()
        )
        self.task(self._watch_over())
        self.task(self.readiness.keep())
        self.task(self.schedules.keep())
        self.task(self.retention.keep())
        self.task(kill_fallback.keep())
        self.task(keep_removing(self.site.health, self.peers.socket, self._supervisors))

    def _write(self, kind: int, payload: bytes) -> None:
        """Journal a record and apply it. The declarations change in no other way."""
        self._journal.append((kind, payload))
        self._declarations.apply(Record(0, 0, kind, payload))

    def _close(self, is_closed: bool) -> None:
        self.membership.is_closed = is_closed
        self.task(self.membership.publish())

    # The tree

    def _supervisors(self) -> Iterator[Branch]:
        yield from (self.control, self.nodes, self.state, self.runs)
        yield from self._pool_supervisors.values()

    def _new_supervisor(
        self,
        name: str,
        restarts_max: int,
        window_s: float = 60.0,
        strategy: Strategy = Strategy.ONE_FOR_ONE,
        *,
        after: Branch | None = None,
    ) -> Branch:
        """Make a supervisor.

        One that comes `after` another continues its generations, since a used generation is refused for ever.
        """
        first = self.generation * GENERATIONS_PER_TERM if after is None else after.next_generation
        ordered = strategy is not Strategy.ONE_FOR_ONE
        return Branch(
            name,
            SupervisorSpec(strategy, restarts_max, window_s, ordered=ordered),
            RayProcesses(self.site),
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
        self.runs = self._new_supervisor("runs", restarts_max=50)
        self.control.declare(
            {
                "audit": Child(ChildSpec("audit"), AuditLog),
                "kill": Child(ChildSpec("kill"), KillSwitch),
                "registry": Child(ChildSpec("registry"), Registry),
            }
        )
        self.nodes.declare({CONTROL: Child(ChildSpec(CONTROL), NodeAgent)})
        self.cluster = ClusterNodes(self.site, self.nodes, self.feed.note, self._nodes_with_cells)
        self.state.declare({"checkpoint-0": Child(ChildSpec("checkpoint-0"), CheckpointShard)})

    def _start_consensus(self) -> None:
        if self.site.is_replicated:
            from ..consensus.group import ConsensusGroup

            group = ConsensusGroup(self, self._new_supervisor("consensus", restarts_max=20), self.cluster)
            self.methods.update(
                consensus=rpc(group.status),
                replace_member=rpc(group.replace),
                transfer_lead=rpc(group.transfer),
            )
            self.consensus = group
            self.task(group.keep())

    async def _keep_policy_active(self) -> None:
        """Keep a policy active, and enter each new one in the audit log."""
        noted = 0
        while True:
            try:
                await asyncio.to_thread(rollout.ensure_active, self.site.home)
                versions = await asyncio.to_thread(rollout.load_versions, rollout.folder(self.site.home))
                if versions.active is not None and versions.number != noted:
                    noted = versions.number
                    kind = "policy.rolled_back" if versions.failed is not None else "policy.activated"
                    detail = {
                        "revision": versions.active.revision,
                        "digest": versions.active.digest,
                        "number": noted,
                    }
                    self.feed.note(kind, "policy", detail)
            except (AIPError, OSError) as error:
                self.feed.note("policy.rejected", "policy", {"error": str(error)[:1_000]})
                await asyncio.sleep(POLICY_AGAIN_S)
            await asyncio.sleep(WATCH_EVERY_S)

    async def _on_demand(self, name: str, want: Callable[[], Awaitable[None]]) -> None:
        """A first start on a full disk would fail again and again, until `control` gives up all its children."""
        if name not in self.control.names:
            await self.readiness.admit()
        await want()

    async def _want_effects(self) -> None:
        """Start the effect gateway, which a platform without effects never needs."""
        if "effects" not in self.control.living:
            self.control.add(Child(ChildSpec("effects"), EffectGateway))

    async def _want_broker(self) -> None:
        """Start the broker, which a platform without messages that outlive their request never needs."""
        if BROKER not in self.control.living:
            self.control.add(Child(ChildSpec(BROKER), Broker))

    async def _want_bank(self) -> None:
        """Start the bank, which a platform whose projects pay each other nothing never needs."""
        if BANK not in self.control.living:
            self.control.add(Child(ChildSpec(BANK), Bank))

    async def _child_changed(self, name: str, living: Living | None, reason: str) -> None:
        """Handle the start or end of a child. Cells change the membership."""
        self.peers.forget(name)
        if name == "audit":
            self.readiness.audit_log_changed()
        if living is None:
            self._ended_children += 1
            self.quotas.cell_left(name)
        if self.consensus is not None:
            self.consensus.child_changed(name, is_alive=living is not None)
        for pool in self._pools.values():
            serves = pool.spec.run and name == f"run-{pool.spec.run}"
            if serves or name in pool.members or name in self._pool_supervisors[pool.spec.pool].names:
                if living is None:
                    pool.left(name, self._active.__contains__)
                else:
                    pool.joined(name, living.info["node"], living.info["generation"])
                if living is not None and not serves:
                    # Types may have been declared while the cell started. If it has ended again, its successor gets them.
                    with contextlib.suppress(AIPError):
                        await self._send_types(name, pool)
                await self.membership.publish()
                return

    async def _supervisor_gave_up(self, name: str, reason: str) -> None:
        """Replace a supervisor that gave up, after a pause. The rest of the tree is not affected."""
        self.feed.note("supervisor.gave_up", name, {"reason": reason[:1000]})
        await asyncio.sleep(30.0)
        pool = self._pools.get(name.removeprefix("pool-"))
        if pool is not None:
            given_up = self._pool_supervisors[pool.spec.pool]
            self._pool_supervisors[pool.spec.pool] = self._new_pool_supervisor(pool.spec, after=given_up)
            self._reconcile(pool)
        elif name in self.clerk.supervisors:
            self.clerk.supervise(name)
        elif name == "runs":
            self.runs = self._new_supervisor("runs", restarts_max=50, after=self.runs)
            self.runs.begin()
            await self.run_queue.resume(list(self._active))
        else:
            # Every other part depends on control and state: the orchestrator restarts itself and adopts the running actors.
            os._exit(1)

    async def _restore_pools(self, pools: dict[str, PoolSpec]) -> None:
        """Declare the pools of the journal, with the cells that survived the last orchestrator."""
        alive = await asyncio.to_thread(ray.util.list_named_actors)
        self.cluster.adopt(alive)
        await asyncio.to_thread(remove_reservations)
        if "effects" in alive:
            await self._want_effects()
        if BROKER in alive or (self.site.home.state / BROKER).exists():  # It may have messages to deliver.
            await self._want_broker()
        if BANK in alive or (self.site.home.state / BANK).exists():  # It may have settlements in doubt.
            await self._want_bank()
        # Runs that may be at work on calls from outside: they count as cells.
        self._serving = [f"run-{spec.run}" for spec in pools.values() if f"run-{spec.run}" in alive]
        for spec in pools.values():
            pool = self._pool(spec)
            pool.adopt((name for name in alive if name.startswith(f"cell-{spec.pool}-")), time.monotonic())
            self._reconcile(pool)

    async def _await_adoption(self) -> None:
        """Publish the first membership once all surviving cells are adopted: a cell missing from it would count as dead."""
        cells = {
            name: self._pool_supervisors[pool.spec.pool]
            for pool in self._pools.values()
            for name in pool.wanted
        }
        cells |= dict.fromkeys(self._serving, self.runs)
        waiting = [supervisor.started(name, ADOPTED_WITHIN_S) for name, supervisor in cells.items()]
        for name, back in zip(cells, await asyncio.gather(*waiting, return_exceptions=True), strict=True):
            if isinstance(back, BaseException):
                self.feed.note("cell.not_adopted", name, {"error": f"{type(back).__name__}: {back}"[:500]})
        self.membership.adopt_clients()
        self.membership.is_complete.set()
        await self.membership.publish()

    async def _newest_epoch(self) -> int:
        return self.membership.epoch

    async def _join(self, name: str, agents: int = 0) -> bytes:
        self._used_at = time.monotonic()
        return await self.membership.join(name, agents)

    async def _load(self, cell: str, agents: int, turns: int = 0) -> int:
        """Take a cell's heartbeat. The answer is the epoch, so that the cell notices a membership that it missed."""
        for pool in self._pools.values():
            if cell in pool.members:
                # A long turn goes on after its agent has moved, and its cell must not end for being empty.
                pool.load[cell] = agents or min(turns, 1)
                if turns:
                    self._used_at = time.monotonic()
        return self.membership.epoch

    # Pools

    def _new_pool_supervisor(self, spec: PoolSpec, *, after: Branch | None = None) -> Branch:
        strategy = Strategy(spec.strategy)
        supervisor = self._new_supervisor(
            f"pool-{spec.pool}", spec.restarts_max, spec.window_s, strategy, after=after
        )
        supervisor.begin()
        return supervisor

    def _pool(self, spec: PoolSpec) -> Pool:
        pool = self._pools.get(spec.pool)
        if pool is None:
            pool = self._pools[spec.pool] = Pool(spec, time.monotonic(), self.site.limits)
            self._pool_supervisors[spec.pool] = self._new_pool_supervisor(spec)
        return pool

    async def _declare_pool(self, **declaration: Any) -> None:
        """Make code reachable, and tell all processes. Raises `UsageError` for a name that a service has."""
        async with self._naming:
            for pool in self._pools.values():
                if pool.spec.run:
                    refuse_taken(declaration["spec"]["types"], pool.spec.types, pool.spec.run)
            await self._add_pool(**declaration)
        await self.membership.publish()

    async def _add_pool(
        self,
        spec: dict[str, Any],
        manifests: dict[str, Any],
        pins: Sequence[str] = (),
        warm: Sequence[str] = (),
        run: str = "",
        predecessors: Mapping[str, Sequence[str]] | None = None,
    ) -> None:
        """Register the types of some code, and keep one cell of it warm.

        `predecessors` has, by type, the older versions that it succeeds or is about to succeed.
        """
        self._used_at = time.monotonic()
        declared = msgspec.convert(spec, PoolSpec)
        self._refuse_in_lockdown(f"pool:{declared.pool}")
        await self.retention.code.declaring(declared)
        if declared.pool not in self._pools:
            self._write(Kind.POOL, _encode(declared))
            self._pool(declared)
        pool = self._pools[declared.pool]
        merged = pool.spec.joined(declared)
        if merged != pool.spec:
            self._write(Kind.POOL, _encode(merged))
            pool.spec = merged
            # The process of a service has its types from its specification.
            for cell in () if merged.run else pool.members:
                await self._send_types(cell, pool)
        for successor in declared.types.keys() & (predecessors or {}).keys():
            known = self._declarations.predecessors.get(successor, ())
            older = tuple(dict.fromkeys([*(predecessors or {})[successor], *known]))
            if older != known:
                self._write(Kind.SUCCESSOR, _encode((successor, older)))
        if run:
            pool.hold(run, len(warm))
        pool.want(pins, warm, time.monotonic())
        self._reconcile(pool)  # The cell starts while its types are registered.
        common = {"pool": declared.pool, "in_plans_only": bool(run)}
        types = [{"name": name, "manifest": manifest, **common} for name, manifest in manifests.items()]
        await asyncio.gather(
            *(self.peers.request_with_retry("registry", "declare", _encode(known)) for known in types)
        )

    async def _send_types(self, cell: str, pool: Pool) -> None:
        more = {"types": pool.spec.types, "configs": pool.spec.configs}
        await self.peers.request_with_retry(cell, "types", _encode(more))

    async def _list_pools(self) -> list[PoolSpec]:
        """All pools, each a version of some code, in the order in which they were declared."""
        return [pool.spec for pool in self._pools.values()]

    def _reconcile(self, pool: Pool) -> None:
        self._pool_supervisors[pool.spec.pool].declare(
            {
                name: Child(
                    ChildSpec(name, shutdown_s=15.0, start_s=CELL_START_S),
                    CellProcess,
                    (pool.spec,),
                    _ray_options(pool.spec, pool.slots(name)),
                    self.cluster.admit_cell,
                    partial(self._place, pool.spec) if pool.spec.together else None,
                )
                for name in sorted(pool.wanted)
            }
        )

    async def _place(self, spec: PoolSpec) -> Mapping[str, Any]:
        await self.membership.is_complete.wait()  # Until then the nodes of the other cells are not known.
        return await self.colocation.where(spec)

    async def _wake(self, address: str) -> None:
        """Start a cell for an agent that has messages and whose pool has none; for one of a service, the process of its run."""
        kind = address.partition("/")[0]
        if is_well_known(kind) and kind not in self._well_known:
            await self._deploy_well_known(project_of(kind))
            return
        for pool in self._pools.values():
            if kind in pool.spec.types:
                if pool.spec.run:
                    await self._bring_back(pool.spec.run)
                    return
                await self.quotas.check_cell(pool, address)
                if pool.wake(address, time.monotonic()):
                    self._reconcile(pool)
                return
        raise NotFound(f"no agent type {kind!r} is deployed", hint="see `aip agents list`")

    async def _deploy_well_known(self, project: str) -> None:
        """Deploy the agents with well-known addresses in a project. Raises `NotFound` if there is no such project.

        Each orchestrator does so once: what the last one declared may be of an older AIP.
        """
        self.quotas.check_project(project)
        manifests = await asyncio.to_thread(well_known_manifests, project)
        await self._declare_pool(spec=msgspec.to_builtins(well_known_pool(project)), manifests=manifests)
        self._well_known.update(manifests)

    # Runs

    async def _submit(self, spec: dict[str, Any], is_bound: bool = False) -> str:
        """Accept a run. Its specification is on disk and in the journal, both synced, when this returns.

        With `is_bound` the run must fit its project's quota. Raises `QuotaExceeded`.
        """
        self._used_at = time.monotonic()
        run = msgspec.convert(spec, RunSpec)
        naming = self._naming if run.serves else contextlib.nullcontext()
        async with self._accepting.setdefault(run.idempotency_key or run.run, asyncio.Lock()), naming:
            return await self._accept(run, is_bound)

    async def _accept(self, run: RunSpec, is_bound: bool) -> str:
        self._refuse_in_lockdown(f"run/{run.run}", f"{PLAN}{run.plan}")
        if run.idempotency_key and (known := await self.retention.keeper.run_with_key(run.idempotency_key)):
            await self._journal.durable()
            return known
        await self.readiness.admit()
        await self._refuse_unplaceable(run)
        if (service := service_pool(run)) is not None:
            await self._refuse_taken_names(service.spec)
        await self.quotas.accept(run, is_bound)
        record = RunRecord(run.run, run.idempotency_key, time.time())
        self._write(Kind.RUN, _encode(record))
        if service is not None:
            await self._declare_service(service)
        await self._journal.durable()
        await self.run_queue.begin(run.run)
        return run.run

    async def _refuse_unplaceable(self, run: RunSpec) -> None:
        density = self.site.limits.density
        if any(slot_requests(run, density)):
            offered = await asyncio.to_thread(
                node_capacity, self.site.home, (await self.cluster.now()).values()
            )
            refuse_unplaceable(run, offered, density)

    async def _refuse_taken_names(self, service: PoolSpec, own: str = "") -> None:
        """Raise `UsageError` if others are called by a name of a new service, or if its plan is one already.

        `own` is the run that is to be updated.
        """
        if (run := self._run_of(service)) != own:
            raise UsageError(
                f"this service runs already: {run}",
                hint=f"update it and keep its state: aip submit --update; or end it first: aip cancel {run}; "
                "or give the plan another name: metadata.name",
            )
        for pool in self._pools.values():
            if pool.spec.run not in ("", own):
                refuse_taken(service.types, pool.spec.types, pool.spec.run)
        known = msgspec.msgpack.decode(await self.peers.request_with_retry("registry", "manifests"))
        names = (one["name"] for one in known if not one["in_plans_only"])
        refuse_taken(service.types, [name for name in names if name.partition("@")[2] != service.pool])

    def _run_of(self, service: PoolSpec) -> str:
        """The run that has the names of this plan's service; "" if there is none."""
        same = self._pools.get(service.pool)
        return "" if same is None else same.spec.run

    async def _declare_service(self, service: PoolUse) -> None:
        """Make the agents of a service known, which the process of its run hosts."""
        before = self._pools.get(service.spec.pool)
        removed = before.spec.types.keys() - service.spec.types.keys() if before else ()
        for kind in removed:
            await self.peers.request_with_retry("registry", "retract", _encode({"name": kind}))
        await self._add_pool(msgspec.to_builtins(service.spec), service.manifests)
        self.task(self.membership.publish())

    async def _end_service(self, pool: Pool) -> None:
        """Forget the names of a service whose run has ended."""
        ended, empty = pool.spec, msgspec.structs.replace(pool.spec, types={}, configs={})
        self._write(Kind.POOL, _encode(empty))
        pool.spec = empty
        for kind in ended.types:
            await with_room(
                partial(self.peers.request_with_retry, "registry", "retract", _encode({"name": kind}))
            )
        await self.membership.publish()

    # Updates of services (`runs/service_update.py`)

    async def _update(self, spec: dict[str, Any], is_bound: bool = False, of_others: bool = True) -> str:
        """Let the service of this plan go on as the submission says, or start it if it does not run. Returns its run.

        Without `of_others` it must be of the same person. Raises `UsageError`, `Denied` and `QuotaExceeded`.
        """
        new = msgspec.convert(spec, RunSpec)
        if (service := service_pool(new)) is None:
            raise UsageError(
                f"{new.plan} has tasks, and only a service can be updated",
                hint="submit it as a new run; `aip resume RUN --code current` gives a run new code",
            )
        if new.idempotency_key:
            raise UsageError(
                "an update takes no idempotency key", hint="leave it out: an update is safe to repeat"
            )
        async with self._accepting.setdefault(f"update {service.spec.pool}", asyncio.Lock()):
            run = self._run_of(service.spec)
            if not run:
                return await self._submit(spec, is_bound)
            known = await asyncio.to_thread(read_spec, self.site.home, run)
            if not of_others and known.submitted_by != new.submitted_by:
                raise Denied(
                    f"the service {new.plan} belongs to {known.submitted_by}",
                    hint="ask that person or an admin of the project to update it",
                )
            await self.readiness.admit()
            fresh, current = updated(known, new), known
            self._refuse_in_lockdown(f"run/{run}", f"{PLAN}{fresh.plan}")
            await self._refuse_taken_names(service.spec, run)
            await self._refuse_unplaceable(fresh)
            try:
                await self._start_version(fresh)
                await self._switch(known, fresh, is_bound)
                current = fresh
            finally:
                self._release_version(current, known if current is fresh else fresh)
            await self._refresh_cells(known, fresh)
            return run

    async def _start_version(self, spec: RunSpec) -> None:
        """Start the cells of an update. Raises `PlatformUnavailable`."""
        self.colocation.begin(spec.run, spec.pools)
        await self._add_pools(spec)
        pools = [self._pools[use.spec.pool] for use in spec.pools]
        starting = (
            self._pool_supervisors[pool.spec.pool].started(min(pool.wanted), UPDATE_CELLS_S)
            for pool in pools
            if pool.wanted and not pool.members
        )
        try:
            await asyncio.gather(*starting)
        except TimeoutError:
            raise PlatformUnavailable(
                f"the new version of {spec.plan} did not start within {UPDATE_CELLS_S:g} s; the old one goes on",
                hint="see `aip status`",
            ) from None
        await self.membership.publish()

    async def _switch(self, known: RunSpec, fresh: RunSpec, is_bound: bool) -> None:
        """Put an update in force. It raises only while the old version is."""
        run, service = fresh.run, service_pool(fresh)
        assert service is not None
        keyed = keyed_successions(known, fresh)
        for kind, older in keyed.items():  # Refuses while a version is on trial.
            asked = {"successor": kind, "older": older, "share": 100}
            await self.peers.request_with_retry(SHARD, "versions", _encode(asked))
        async with self._naming:
            if self._run_of(service.spec) != run:
                raise UsageError(f"run {run} has ended meanwhile", hint="submit the plan again")
            await self._refuse_taken_names(service.spec, run)
            await self.quotas.accept(fresh, is_bound)
            for kind, older in keyed.items():
                asked = {"successor": kind, "predecessors": older, "by": fresh.updated_by}
                await self.peers.request_with_retry(SHARD, "succeed", _encode(asked))
            try:
                if run in self._active:
                    with contextlib.suppress(
                        PlatformUnavailable
                    ):  # Its next process reads the specification.
                        await self.peers.request_with_retry(
                            f"run-{run}", "update", timeout_s=ADOPTED_WITHIN_S
                        )
            except UsageError:  # It has begun to end.
                await self.quotas.accept(known, is_bound=False)
                raise
            await self._declare_service(service)
        self.feed.note("run.updated", run, {"by": fresh.updated_by, "from": known.types, "to": fresh.types})
        with contextlib.suppress(AIPError):  # Then the next call does.
            await self._bring_back(run)

    def _release_version(self, current: RunSpec, other: RunSpec) -> None:
        """End the cells that only another version of a service needs, as soon as they are empty."""
        run, needed = current.run, {use.spec.pool for use in current.pools}
        self.colocation.end(run)
        if run in self._active:
            self.colocation.begin(run, current.pools)
        for name in needed | {use.spec.pool for use in other.pools}:
            if (pool := self._pools.get(name)) is not None and (
                name not in needed or run not in self._active
            ):
                pool.is_replaced = name not in needed
                pool.release(run, time.monotonic(), self._active.__contains__)

    async def _refresh_cells(self, known: RunSpec, fresh: RunSpec) -> None:
        """Have cells from before an update look up the plan's names again, and end tool servers that were edited."""
        servers = await asyncio.to_thread(lambda: list(edited_tool_servers(self.site.home, known, fresh)))
        for cell in [cell for use in fresh.pools for cell in self._pools[use.spec.pool].members]:
            with contextlib.suppress(NotSent, CellLost, AIPError):  # Its successor knows neither.
                await self.peers.request(cell, "forget_plan", _encode({"run": fresh.run}))
                await self.peers.request(cell, "retire", _encode({"agents": servers}))
        await self.membership.publish()

    async def _add_pools(self, spec: RunSpec) -> None:
        older = older_types(spec)
        declared = (
            self._add_pool(
                msgspec.to_builtins(use.spec), use.manifests, use.dedicated, use.warm, spec.run, older
            )
            for use in spec.pools
        )
        await asyncio.gather(*declared)

    # Processes of runs

    async def _bring_back(self, run: str) -> None:
        """Start the process of a run that rests. Raises `NotFound` for one that has ended."""
        if run in self._active or run in self._waking:
            return
        last = await asyncio.to_thread(last_view, self.site.home, run)
        if last is not None and last["state"] in ENDED:
            raise NotFound(f"run {run} has ended: {last['state']}", hint="see `aip run list`")
        self._waking.add(run)  # Others that need it wait for the same start.
        try:
            project = await asyncio.to_thread(lambda: ownership(self.site.home, run).project)
            await self._continue_run(run, "call", is_bound=bool(project))
        except (RunQueued, TimeoutError):
            return  # It keeps its place in the queue, or goes on starting. Who needs it asks again.
        finally:
            self._waking.discard(run)

    def _refuse_in_lockdown(self, *names: str) -> None:
        """Refuse to start a run or a cell under a lockdown. Raises `Killed`."""
        order = self.kill_check.order_on(*names)
        if order is not None and LEVEL_RULES[order.level].processes is Treatment.REFUSED:
            raise refusal(order)

    async def _resume_runs(self) -> None:
        await self.run_queue.resume(list(self._active))
        await self.slot_markets.keep()

    async def _continue_run(
        self, run: str, verb: str = "", is_bound: bool = False, usd_micro: int | None = None
    ) -> None:
        """Start the process of a run again, which continues from its journal. Only a timer and `cancel` skip the queue."""
        with self.retention.remover.continuing(run):
            await self._start_again(run, verb, is_bound, usd_micro)

    async def _start_again(self, run: str, verb: str, is_bound: bool, usd_micro: int | None) -> None:
        self._used_at = time.monotonic()
        self._refuse_in_lockdown(f"run/{run}")
        if verb not in ("", "cancel"):
            await self.quotas.goes_on(run, is_bound, usd_micro)
            try:
                await self.run_queue.claim(run)
                self.slot_markets.refuse_waiting(run)
            except RunQueued:
                await self.quotas.ended(run)
                raise
        if run not in self._active:
            self._write(Kind.RUN, _encode(RunRecord(run, "", time.time())))
            await self.retention.keeper.changed(run)
        self._waking.discard(run)
        await self._journal.durable()
        begin = self.slot_markets.begin if verb else self.run_queue.begin
        await (self._start_run(run) if verb == "cancel" else begin(run))
        await self.runs.started(f"run-{run}")

    async def _recode(self, spec: dict[str, Any], by: str) -> None:
        """Continue a run with other code. Its process ends first, since it has read the former specification."""
        fresh = msgspec.convert(spec, RunSpec)
        if (service := service_pool(fresh)) is not None:
            await self._declare_service(service)
        known = await asyncio.to_thread(read_spec, self.site.home, fresh.run)
        name = f"run-{fresh.run}"
        self.runs.remove(name)
        while name in self.runs.living:  # noqa: ASYNC110 - an end that `_watch` reports
            await asyncio.sleep(0.05)
        self.colocation.end(fresh.run)
        await asyncio.gather(*self._release_agents(fresh.run))
        # The limit on money may have been raised since the run was submitted.
        demand = msgspec.structs.replace(fresh.demand, usd_micro=known.demand.usd_micro)
        try:
            await self.quotas.accept(msgspec.structs.replace(fresh, demand=demand), is_bound=False)
            self.feed.note("run.recoded", fresh.run, {"by": by, "from": known.types, "to": fresh.types})
        finally:
            if fresh.run in self._active:
                await self._start_run(fresh.run)

    async def _start_run(self, run: str) -> None:
        try:
            spec = await asyncio.to_thread(read_spec, self.site.home, run)
            plan = await asyncio.to_thread(plan_name, spec)
            # Entered before the process of the run reads the fence.
            self.kill_check.record_spawn(f"{PLAN}{plan}", f"run/{run}")
            self.colocation.begin(run, spec.pools)
            await self._add_pools(spec)
            if spec.updated_by and (service := service_pool(spec)) and self._run_of(service.spec) == run:
                await self._declare_service(service)  # The last orchestrator may have ended before it did.
            self.task(
                self.membership.publish()
            )  # The process of the run asks for the membership when it opens.
        except (AIPError, OSError) as error:
            if is_no_room(error):
                self.task(self._start_run_later(run))
            elif isinstance(error, AIPError):
                self.feed.note("run.not_started", run, {"error": error.message[:1000]})
            else:
                raise
            return
        name = f"run-{run}"
        while name in self.runs.living and self.runs.living[name].leaving:  # noqa: ASYNC110 - an end that `_watch` reports
            await asyncio.sleep(0.05)  # The last process is still leaving, and holds the journal.
        self.runs.forget_finished()
        if name not in self.runs.living and self.runs.state(name) is not ChildState.STARTING:
            self.runs.remove(name)
        child = ChildSpec(name, restart=Restart.TRANSIENT, shutdown_s=10.0)
        self.runs.add(Child(child, RunProcess, (run,)))

    async def _start_run_later(self, run: str) -> None:
        await asyncio.sleep(WATCH_EVERY_S)
        if run in self._active:
            await self._start_run(run)

    async def _run_ended(self, run: str, state: str, wake_at: float = 0.0) -> None:
        """Handle the report of a run that it has ended, or rests until `wake_at` or until a person acts."""
        self._used_at = time.monotonic()
        if run in self._active:
            if state in ENDED and any(pool.spec.run == run for pool in self._pools.values()):
                self.retention.service_ended(run)
            if wake_at:
                self._write(Kind.RUN_RESTS, _encode((run, wake_at)))
            else:
                self._write(Kind.RUN_ENDED, run.encode())
            await self._journal.durable()
        if state in ENDED:
            for pool in [pool for pool in self._pools.values() if pool.spec.run == run]:
                self.task(with_room(partial(self._end_service, pool)))
        self.schedules.run_ended(run)
        self.colocation.end(run)
        self.slot_markets.ended(run)
        self.task(self.run_queue.ended(run))
        self.task(self.quotas.ended(run))
        self.task(self.retention.keeper.changed(run))
        self._release_agents(run)
        if (process := self.runs.living.get(f"run-{run}")) is not None:
            process.leaving = True

    def _release_agents(self, run: str) -> list[asyncio.Task[None]]:
        """Stop the agents of this run, and the cells that only they used."""
        releases = [
            self.task(self._release_run(cell, run)) for pool in self._pools.values() for cell in pool.members
        ]
        for pool in self._pools.values():
            if pool.release(run, time.monotonic(), self._active.__contains__):
                self._reconcile(pool)
        return releases

    async def _release_run(self, cell: str, run: str) -> None:
        """Have one cell stop its agents of this run."""
        try:
            await self.peers.request(cell, "release_run", _encode({"run": run}))
        except (NotSent, CellLost, AIPError):
            return  # A cell that has ended has no agents.

    # Upkeep, once a second

    async def _watch_over(self) -> None:
        nodes = 0
        while True:
            await asyncio.sleep(WATCH_EVERY_S)
            now = time.monotonic()
            if len(self.cluster.living) > nodes or self.run_queue.has_claims:
                self.task(self.run_queue.start_fitting())
            nodes = len(self.cluster.living)
            self.membership.end_leases(now)
            draining = self._draining()
            self._make_room(now)
            for pool in list(self._pools.values()):
                if pool.resize(now, self._cells_max()) | pool.replace_cells_on(self.cluster.leaving, now):
                    self._reconcile(pool)
            if self._draining() != draining:
                await self.membership.publish()
            due = {run for run, at in self._alarms.items() if at <= time.time()}
            for run in due - self._waking:
                self._waking.add(run)  # The next look must not wake it again.
                self.task(with_room(partial(self._continue_run, run)))
            agents = any(sum(pool.load.values()) for pool in self._pools.values())
            if self._active or self.membership.clients or agents or self.schedules.active:
                self._used_at = now
            if self._idle_stop_s and now - self._used_at > self._idle_stop_s:
                if not any(is_asleep(self.site.home, run) for run in self._alarms):
                    self._stop_platform()
                    return
                self._used_at = now
            is_busy = bool(self._accepting) or self._naming.locked() or self._drained is not None
            if self._ended_children >= self.site.limits.ended_processes_max and not is_busy:
                await self._restart()

    async def _restart(self) -> None:
        """Exit, to free Ray's records of ended actors. Ray starts the next orchestrator, which adopts all children."""
        self.feed.note("process.recycled", self.name, {"ended_processes": self._ended_children})
        with contextlib.suppress(TimeoutError):
            await asyncio.wait_for(self.feed.flush(), WATCH_EVERY_S)
        os._exit(1)

    def _make_room(self, now: float) -> None:
        """End idle cells where other work waits for their slots: within a project's quota, and on nodes of each kind."""
        self.quotas.make_room()
        staying = self._staying_nodes()
        elsewhere = [pool for pool in self._pools.values() if not pool.spec.at_control]
        for kind in {pool.spec.node for pool in elsewhere} if staying else ():
            room = int(sum(node["Resources"].get(slots_of(kind), 0) for node in staying))
            make_room([pool for pool in elsewhere if pool.spec.node == kind], room, now)

    def _slots_of_kind(self, kind: str) -> int:
        return slots_in_reach(self.site.home, self._staying_nodes(), kind)

    def _staying_nodes(self) -> list[Mapping[str, Any]]:
        return [node for name, node in self.cluster.living.items() if name not in self.cluster.leaving]

    def _cells_max(self) -> int:
        return _cells_here_max() if self.cluster.has_room_here else CHILDREN_MAX

    def _slots_needed(self) -> dict[str, int]:
        return autoscaler_hints.needs(self._pools.values(), self._cells_max(), self.run_queue.short)

    def _nodes_with_cells(self) -> set[str]:
        return {record.node for pool in self._pools.values() for record in pool.members.values()}

    def _draining(self) -> frozenset[str]:
        return frozenset(cell for pool in self._pools.values() for cell in pool.emptying)

    async def _drain(self, finish_s: float) -> Drained:
        """Prepare the end of the platform (`aip/runtime/drain.py`). A second request gets the answer of the first."""
        if self._drained is None:
            self._drained = self.task(self._drain_all(finish_s))
        return await asyncio.shield(self._drained)

    async def _drain_all(self, finish_s: float) -> Drained:
        async def ask(name: str, step: Step) -> Work:
            answer = await self.peers.request(name, "drain", _encode({"step": step}))
            return msgspec.msgpack.decode(answer, type=Work)

        drained = await Drain(self._working, ask).run(finish_s)
        asyncio.get_running_loop().call_later(ENDED_WITHIN_S, self._stop_platform)
        if drained != Drained():
            self.feed.note("platform.cut_off", self.name, msgspec.to_builtins(drained))
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self.feed.flush(), WATCH_EVERY_S)
        return drained

    def _working(self) -> dict[str, Role]:
        """The living processes that send or handle messages."""
        found = dict.fromkeys([*self.runs.living, *({BROKER} & self.control.living.keys())], Role.SENDER)
        for name, pool in self._pools.items():
            role = Role.OWN_AGENTS if pool.spec.at_control else Role.AGENTS
            found |= dict.fromkeys(self._pool_supervisors[name].living, role)
        return found

    def _stop_platform(self) -> None:
        from ..records.processes import stop_from_inside

        stop_from_inside(self.site.home)

    def _count_agents(self) -> int:
        """Agents on this node by their cells' health pages, on others by the last heartbeat; and those of clients."""
        here = {page.name: page.agents for page in read_all(self.site.health)}
        return sum(lease.agents for lease in self.membership.clients.values()) + sum(
            here.get(cell, load) if self.membership.node_of(cell) == CONTROL else load
            for pool in self._pools.values()
            for cell, load in pool.load.items()
        )

    def measures(self) -> Iterable[Measure]:
        yield Measure("aip_root_started_seconds", self.started_at)
        if self.consensus is not None:
            yield from self.consensus.measures()

    async def _slots_of(self, run: str) -> dict[str, Any] | None:
        """The bid and the price of a run for slots on nodes of a kind."""
        return self.slot_markets.row(run)

    async def _restart_idle_timer(self) -> None:
        """Restart the idle timer for a program that is about to use the platform. Reading its status does not."""
        self._used_at = time.monotonic()

    async def _status(self) -> dict[str, Any]:
        supervisors = {"control": self.control, "nodes": self.nodes, "state": self.state}
        if self.consensus is not None:
            supervisors["consensus"] = self.consensus.supervisor
        supervisors |= {
            f"pool-{name}": self._pool_supervisors[name] for name, pool in self._pools.items() if pool.wanted
        }
        supervisors["runs"] = self.runs
        children = [
            {"name": name, "state": "running", "pid": None, "restarts": 0, "children": supervisor.tree()}
            for name, supervisor in supervisors.items()
        ]
        problem = self.readiness.refusal
        own = {"name": NAME, "state": "running", "pid": os.getpid(), "restarts": self.generation - 1}
        return {
            "platform_id": self.site.platform_id,
            "since_s": time.time() - self.started_at,
            "tree": {**own, "children": children + self.clerk.tree()},
            "not_ready": problem and {"code": problem.code, "message": problem.message, "hint": problem.hint},
            "agents": self._count_agents(),
            "nodes": sorted(self.cluster.living),
            "clocks_off": NodeReports(self.site.fence).clocks_off(),
            "headquarters": headquarters_status(self.site.fence, time.time()),
            "nodes_refused": self.cluster.refused,
            "consensus": None if self.consensus is None else self.consensus.summary(),
            "slot_markets": self.slot_markets.rows(),
            "active_runs": sorted(self._active),
            "kill_orders": [msgspec.to_builtins(order) for order in self.kill_check.orders.standing.values()],
            "idle_stop_s": self._idle_stop_s,
            "epoch": self.membership.epoch,
            "checks": ["kill", "principal", "breaker", "policy", "budget"],
        }


def _ray_options(spec: PoolSpec, slots: int) -> dict[str, Any]:
    """Ray's options for a cell of a pool: slots on a node, or a place on the control node."""
    options: dict[str, Any] = {"num_cpus": spec.cpu}
    if not spec.at_control:
        options |= {"resources": {slots_of(spec.node): slots}, "scheduling_strategy": "DEFAULT"}
    if spec.memory_bytes:
        options["memory"] = spec.memory_bytes
    if spec.runtime_env:
        options["runtime_env"] = spec.runtime_env
    return options


def _cells_here_max() -> int:
    """A few cells share the cores of an embedded platform; more would only add processes."""
    return max(4, 2 * (os.cpu_count() or 1))
