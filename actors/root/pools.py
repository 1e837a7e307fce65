"""Manages the orchestrator's pools (`records/pool.py`): their declarations, their cells' supervisors, and service names."""

from __future__ import annotations

import asyncio
import contextlib
import math
import os
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any

import msgspec

from aip.base.ids import is_well_known, node_of_cell, plain_type, pool_of, project_of, project_of_pool
from aip.errors import AIPError, Corrupt, NotFound, PlatformUnavailable, UsageError
from aip.governance.kill import ENDING, LEVEL_RULES, KillCheck, KillOrder, Treatment
from aip.governance.kill.check import refusal
from aip.governance.kill.nodes import NodeReports
from aip.governance.kill.orders import PLAN
from aip.runtime.journal.disk_space import with_room
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.supervision.runner import RunningChild
from aip.runtime.supervision.supervisor import CHILDREN_MAX, ChildSpec, Strategy

from ..base.host import on_node
from ..base.process import Process, check_sender
from ..base.supervisor import Branch, Child
from ..cell.process import CellProcess
from ..clients.cell import CellClient
from ..clients.orchestrator import OrchestratorClient
from ..clients.registry import RegistryClient
from ..clients.run import run_process
from ..ipc.paths import CONTROL
from ..ipc.request import TIMEOUT_S, handles
from ..nodes.cluster import BY_PROCESSORS, SLOTS, ClusterNodes, slots_of
from ..records.declarations import Declarations, Kind
from ..records.pool import CELL_START_S, Pool, PoolSpec, make_room
from ..records.run_spec import PoolUse, RunSpec, read_spec
from ..records.services import rests_paused, service_of
from ..retention.code import CodeRemover
from ..runs.service import refuse_taken
from ..runs.service_update import older_types
from .capacity import nodes_to_add
from .colocation import Colocation, reservation
from .membership import MembershipPublisher
from .node_cells import follow_callers, may_read
from .project_quotas import ProjectQuotas
from .spreading import IdleCores, Nodes, Spreading, node_slots, resources_of
from .unplaced import ASK_RAY_AFTER_S, UNPLACED_AFTER_S, missing
from .well_known import well_known_manifests, well_known_pool

# How long a run waits for all its cells. A cloud takes about this long to start a machine.
CELLS_WITHIN_S = 120.0
LOOK_EVERY_S = 0.1
ROOM_EVERY_S = 1.0  # How often a cell without a node looks for room. The list of nodes is no fresher.
NAMED_MAX = 5  # The most agents by which a pool is named.


def refuse_in_lockdown(kill_check: KillCheck, *names: str) -> None:
    """Refuse to start a run or a cell under a lockdown. Raises `Killed`."""
    order = kill_check.order_on(*names)
    if order is not None and LEVEL_RULES[order.level].processes is Treatment.REFUSED:
        raise refusal(order)


@dataclass(eq=False)
class Pools:
    process: Process
    declarations: Declarations
    write: Callable[[int, bytes], None]
    by_name: dict[str, Pool]
    supervisors: dict[str, Branch]  # Each pool's supervisor, by pool name.
    new_supervisor: Callable[..., Branch]
    cluster: ClusterNodes
    colocation: Colocation
    membership: MembershipPublisher
    quotas: ProjectQuotas
    code: CodeRemover
    mark_used: Callable[[], None]
    # This lock makes checking that agent names are free, and declaring them, one atomic step.
    naming: asyncio.Lock = field(default_factory=asyncio.Lock)
    # The pools of ending services, whose names are being released.
    ending: set[str] = field(default_factory=set)
    _well_known: set[str] = field(default_factory=set)  # The well-known types that this process has declared.
    _idle_cores: IdleCores = field(default_factory=IdleCores)
    _awaited_since: dict[Pool, float] = field(default_factory=dict)  # The pools whose agents wait for a cell.

    @cached_property
    def spreading(self) -> Spreading:
        return Spreading(self.by_name.values(), self.cluster.is_avoided)

    # Declarations

    @handles(OrchestratorClient.declare_pool)
    async def _declare(
        self,
        spec: PoolSpec,
        manifests: Mapping[str, Any],
        predecessors: Mapping[str, Sequence[str]] | None = None,
    ) -> None:
        self.process.host.check_pool(spec)
        async with self.naming:
            for pool in self.by_name.values():
                if pool.spec.run:
                    refuse_taken(spec.types, pool.spec.types, pool.spec.run)
            await self._add(PoolUse(spec, dict(manifests)), predecessors or {})
        await self.membership.publish()

    @handles(OrchestratorClient.declared)
    async def _declared(self) -> list[PoolSpec]:
        return [pool.spec for pool in self.by_name.values()]

    async def add_for(self, spec: RunSpec) -> None:
        """Declare a run's pools, and keep them alive for the run."""
        self.colocation.begin(spec.run, spec.pools)
        for pool in self.served_by(spec.run) if spec.serves else ():
            self._read_service(pool, spec.run)  # A person may have continued the run with new code.
        older = older_types(spec)
        await asyncio.gather(
            *(
                self._add(use, older, spec.run, is_for_tasks=not spec.serves, plan=spec.plan)
                for use in spec.pools
            )
        )
        self._follow_callers()

    async def _add(
        self,
        use: PoolUse,
        predecessors: Mapping[str, Sequence[str]],
        run: str = "",
        *,
        is_for_tasks: bool = False,
        plan: str = "",
    ) -> None:
        """Declare a pool, register its types, and keep one of its cells warm."""
        self.mark_used()
        declared = use.spec
        if is_for_tasks or not self.process.host.is_deploying:
            refuse_in_lockdown(self.process.kill_check, f"pool:{declared.pool}")
        await self.code.declaring(declared)
        if declared.pool not in self.by_name:
            self.write(Kind.POOL, msgspec.msgpack.encode(declared))
        pool = self._pool(declared)
        merged = pool.spec.joined(declared)
        if merged != pool.spec:
            self.write(Kind.POOL, msgspec.msgpack.encode(merged))
            pool.spec = merged
            # Send nothing for a service's pool: the service's process reads the types from the run's specification.
            await asyncio.gather(*(self._send_types(cell, pool) for cell in pool.members if not merged.run))
        if merged.run:
            self._read_service(pool, merged.run)
        for successor in declared.types.keys() & predecessors.keys():
            known = self.declarations.predecessors.get(successor, ())
            older = tuple(dict.fromkeys([*predecessors[successor], *known]))
            if older != known:
                self.write(Kind.SUCCESSOR, msgspec.msgpack.encode((successor, older)))
        if run:
            pool.hold(run, len(use.warm))
        pool.want(use.dedicated, use.warm, time.monotonic())
        self._reconcile(pool)  # Start cells now, in parallel with the registration below.
        declare = RegistryClient(self.process.peers).declare
        await asyncio.gather(
            *(
                declare(
                    name,
                    declared.pool,
                    manifest,
                    bool(run),
                    plans={plan: [*declared.names.get(name, ())]} if plan else None,
                )
                for name, manifest in use.manifests.items()
            )
        )

    def _pool(self, spec: PoolSpec) -> Pool:
        if spec.pool not in self.by_name:
            self.by_name[spec.pool] = Pool(spec, time.monotonic(), self.process.site.limits)
            self._supervise(spec)
        return self.by_name[spec.pool]

    async def _send_types(self, cell: str, pool: Pool) -> None:
        """Send the pool's types to a cell, retrying until it has them or has exited. A restarted cell gets them at its start."""
        client, until = CellClient(self.process.peers, cell, timeout_s=1.0), time.monotonic() + TIMEOUT_S
        while cell in pool.members:
            try:
                return await client.types(pool.spec.types, pool.spec.configs)
            except PlatformUnavailable:
                if time.monotonic() > until:
                    raise
        return None

    async def _deploy_well_known(self, project: str) -> None:
        """Deploy the agents with well-known addresses in a project. Raises `NotFound` if there is no such project.

        Each orchestrator does this once, because the previous one's declarations may come from an older AIP version.
        """
        self.quotas.check_project(project)
        manifests = await asyncio.to_thread(well_known_manifests, project)
        await self._declare(well_known_pool(project), manifests)
        self._well_known.update(manifests)

    # Services

    def run_of(self, service: PoolSpec) -> str:
        """Return the id of the run that is currently running this service, or "" if there is none."""
        same = self.by_name.get(service.pool)
        return "" if same is None else same.spec.run

    def order_on(self, service: PoolSpec) -> KillOrder | None:
        """Return the kill order that stops the whole service, if there is one."""
        kind, config = next(iter(service.configs.items()))
        plan = kind.partition("@")[0].removesuffix(f".{config['agent']}")
        order = self.process.kill_check.order_on(f"run/{service.run}", f"{PLAN}{plan}")
        return order if order is not None and order.level >= ENDING else None

    def served_by(self, run: str) -> list[Pool]:
        return [pool for pool in self.by_name.values() if pool.spec.run == run]

    async def refuse_taken_names(self, service: PoolSpec, own: str = "") -> None:
        """Raise `UsageError` if the agent names of `service` are already taken, or if its plan is already running as a service.

        `own` is the id of the run that is being updated, if any. That run does not count as a conflict.
        """
        if (run := self.run_of(service)) != own:
            if run and (order := self.order_on(self.by_name[service.pool].spec)) is not None:
                raise UsageError(
                    f"cannot start a second run, since this service is paused by a kill order: {run}",
                    hint=f"resume it with `aip kill --lift {order.target}`, or end it with `aip cancel {run}`",
                )
            raise UsageError(
                f"cannot start a second run, since this service runs already: {run}",
                hint=f"update it and keep its state: aip submit --update; or end it first: aip cancel {run}; "
                "or rename the plan in `metadata.name`",
            )
        for pool in self.by_name.values():
            if pool.spec.run not in ("", own):
                refuse_taken(service.types, pool.spec.types, pool.spec.run)
        records = await RegistryClient(self.process.peers).manifests()
        names = (record.name for record in records if not record.in_plans_only)
        refuse_taken(service.types, [name for name in names if name.partition("@")[2] != service.pool])

    async def declare_service(self, service: PoolUse) -> None:
        """Register a service's agents, which its run's process hosts."""
        before = self.by_name.get(service.spec.pool)
        for kind in before.spec.types.keys() - service.spec.types.keys() if before else ():
            await RegistryClient(self.process.peers).retract(kind)
        await self._add(service, {})
        self.process.task(self.membership.publish())

    def _read_service(self, pool: Pool, run: str) -> None:
        """Describe the service for the resolver of addresses, from the specification that its run uses."""
        # A run without a readable specification cannot start, and reports that itself.
        with contextlib.suppress(NotFound, Corrupt):
            home, known = self.process.site.home, pool.service
            is_paused = known.is_paused if known and known.run == run else rests_paused(home, run)
            pool.service = msgspec.structs.replace(service_of(read_spec(home, run)), is_paused=is_paused)

    @handles(OrchestratorClient.service_paused)
    async def _service_paused(self, run: str, is_paused: bool) -> None:
        check_sender(run_process(run))
        for pool in self.served_by(run):
            if pool.service is not None and pool.service.is_paused != is_paused:
                pool.service = msgspec.structs.replace(pool.service, is_paused=is_paused)
                await self.membership.publish()

    async def end_service(self, pool: Pool) -> None:
        """Remove the agent types of a service whose run has ended, so that their names can be used again."""
        ended, empty = pool.spec, msgspec.structs.replace(pool.spec, types={}, configs={})
        self.write(Kind.POOL, msgspec.msgpack.encode(empty))
        pool.spec, pool.service = empty, None
        self.ending.add(ended.pool)
        try:
            for kind in ended.types:
                await with_room(partial(RegistryClient(self.process.peers).retract, kind))
        finally:
            self.ending.discard(ended.pool)
        await self.membership.publish()

    # Cells

    def restore(self, spec: PoolSpec, alive: Collection[str]) -> None:
        """Restore a pool from the journal, and adopt its cells that survived the previous orchestrator."""
        pool = self._pool(spec)
        if spec.run:
            self._read_service(pool, spec.run)
        pool.adopt((name for name in alive if name.startswith(f"cell-{spec.pool}-")), time.monotonic())
        self._reconcile(pool)

    def replace_supervisor(self, pool: Pool) -> None:
        self._supervise(pool.spec, after=self.supervisors[pool.spec.pool])
        self._reconcile(pool)

    def _supervise(self, spec: PoolSpec, *, after: Branch | None = None) -> None:
        self.supervisors[spec.pool] = self.new_supervisor(
            f"pool-{spec.pool}", spec.restarts_max, spec.window_s, Strategy(spec.strategy), after=after
        )
        self.supervisors[spec.pool].begin()

    def agents_of(self, pool: Pool) -> str:
        """Name a pool's agents for people: as `SERVICE.NAME`, or else by their names in plans, or else by their types."""
        services = [other.service for other in self.by_name.values() if other.service]
        kinds = pool.spec.types
        served = [
            f"{service.plan}.{name}"
            for service in services
            for name, kind in service.types.items()
            if kind in kinds
        ]
        names = sorted(
            set(served) or {(pool.spec.names.get(kind) or [plain_type(kind)])[-1] for kind in kinds}
        )
        return ", ".join(names[:NAMED_MAX]) + f" and {len(names) - NAMED_MAX} more" * (len(names) > NAMED_MAX)

    def _reconcile(self, pool: Pool) -> None:
        agents = self.agents_of(pool)
        self.supervisors[pool.spec.pool].declare(
            {
                name: Child(
                    ChildSpec(name, shutdown_s=15.0, start_s=CELL_START_S),
                    CellProcess,
                    (pool.spec, agents),
                    _ray_options(pool.spec, pool.slots(name)),
                    self.cluster.admit_cell,
                    partial(self._place, pool, name),
                )
                for name in sorted(() if pool.is_unplaceable else pool.wanted)
            }
        )

    async def _place(self, pool: Pool, cell: str) -> Mapping[str, Any]:
        if pool.spec.together:
            await self.membership.is_complete.wait()  # Wait until the other cells' nodes are known.
            options = await self.colocation.where(pool.spec, partial(self._room_by_processors, pool))
            node = self.cluster.living.get(self.colocation.last[pool.spec.together], {})
            return {**options, "resources": {}} if BY_PROCESSORS in node else options
        if home_node := node_of_cell(cell):
            await self.cluster.now()
            if home_node not in self.cluster.living:
                raise PlatformUnavailable(f"the cell cannot start, since its node {home_node} was lost")
            return on_node(self.cluster.living[home_node]["NodeID"])
        if self.cluster.is_guest and not (pool.spec.at_control or pool.spec.node):
            chosen = await self._await_room(pool, cell)
            if BY_PROCESSORS in self.cluster.living.get(chosen, ()):
                return self._without_slots(pool, cell, chosen)
        staying = self.staying_nodes()
        nodes = {name: node for name, node in staying.items() if not self.cluster.is_avoided(name)}
        # Leave a pool's only cell to Ray, which packs cells tightly so that nodes can become empty, but avoids no node.
        is_left_to_ray = len(nodes) == len(staying) and (len(nodes) < 2 or len(pool.serving()) < 2)
        if is_left_to_ray or pool.spec.at_control or not (name := self.spreading.choose(pool, cell, nodes)):
            return {}
        return on_node(nodes[name]["NodeID"], soft=True, _spill_on_unavailable=True)

    def _with_room(self, pool: Pool, needs: Mapping[str, float]) -> Nodes:
        """Return the nodes that have these resources free, without the avoided ones if others remain."""
        nodes = self.spreading.with_room(pool, needs, self.staying_nodes())
        return {name: node for name, node in nodes.items() if not self.cluster.is_avoided(name)} or nodes

    def _room_by_processors(self, pool: Pool, needs: Mapping[str, float]) -> str | None:
        nodes = self._with_room(pool, needs)
        return max((name for name in nodes if BY_PROCESSORS in nodes[name]), key=CONTROL.__ne__, default=None)

    async def _await_room(self, pool: Pool, cell: str) -> str:
        """Wait until a node has room for a cell, and return it. Return "" if the cell's start is given up.

        The cell cannot wait in Ray, which would never give it a node that declares no slots. A reservation waits there in its
        place, so that an autoscaler sees the need.
        """
        needs, until = resources_of(pool, pool.slots(cell)), time.monotonic() + CELL_START_S

        def choose() -> str:
            return self.spreading.choose(pool, cell, self._with_room(pool, needs)) or ""

        if not self.cluster.living:
            await self.cluster.now()
        if node := choose():
            return node
        reserved = {resource: amount for resource, amount in needs.items() if resource != SLOTS}
        async with reservation(needs if self.cluster.declares_slots else reserved or needs):
            while cell in pool.wanted and time.monotonic() < until and not (node := choose()):  # noqa: ASYNC110 - Ray is polled
                await asyncio.sleep(ROOM_EVERY_S)
        return node

    def _without_slots(self, pool: Pool, cell: str, node: str) -> Mapping[str, Any]:
        """Return the Ray options for a cell whose chosen node has its slots from its processors."""
        if not (pool.spec.cpu or pool.spec.memory_bytes):
            return {**on_node(self.cluster.living[node]["NodeID"]), "resources": {}}
        # Other programs may hold that node's processors, so Ray may take any other such node with room, or add one.
        usable = self._with_room(pool, resources_of(pool, pool.slots(cell)))
        others = [
            other["NodeID"]
            for name, other in self.cluster.living.items()
            if name not in usable or BY_PROCESSORS not in other
        ]
        selector = {"ray.io/node-id": f"!in({','.join(others)})"} if others else None
        return {"resources": {}, "label_selector": selector}

    async def note_obstacles(self, now: float) -> list[Pool]:
        """Find out which cells lack a node or are blocked, and tell all callers. Return the pools for which that has changed."""
        pools, nodes = self.by_name.values(), self.staying_nodes()
        self._awaited_since = {pool: self._awaited_since.get(pool, now) for pool in pools if pool.awaited()}
        late = [
            pool
            for pool, since in self._awaited_since.items()
            if now - since >= ASK_RAY_AFTER_S and (pool.spec.cpu or pool.spec.memory_bytes)
        ]
        available = await asyncio.to_thread(self.process.host.available) if late else {}
        blocked: dict[str, str] = {}
        if any(pool.members for pool in pools):
            with contextlib.suppress(OSError):  # The next look reads the reports again.
                blocked = await asyncio.to_thread(NodeReports(self.process.site.fence).blocked)
        changed = []
        for pool in pools:
            before, pool.unplaced = pool.obstacle, None
            pool.blocked_by = next((text for cell, text in blocked.items() if cell in pool.wanted), "")
            if (cells := pool.awaited()) and now - self._awaited_since.get(pool, now) >= UNPLACED_AFTER_S:
                usable = {
                    name: node for name, node in nodes.items() if name == CONTROL or not pool.spec.at_control
                }
                free = self.spreading.free(pool, usable)
                for name, left in free.items() if pool in late else ():
                    for resource in ("CPU", "memory"):
                        left[resource] = available.get(nodes[name]["NodeID"], {}).get(resource, 0)  # type: ignore[assignment]  # A `Counter` holds fractions too.
                needs = resources_of(pool, max(map(pool.slots, cells)))
                totals = {name: node["Resources"] for name, node in usable.items()}
                pool.unplaced = missing(self.agents_of(pool), needs, totals, free)
            if pool.obstacle != before:
                changed.append(pool)
        if changed:
            await self.membership.publish()
        return changed

    def _follow_callers(self) -> bool:
        """Start and stop per-node cells, so that each node with callers has one. Return whether the routing has changed."""
        pools, cluster, has_changed = self.by_name.values(), self.cluster, False
        for pool in pools if cluster.living else ():
            if pool.node_cells or (pool.spec.at_control and pool.runs and len(cluster.living) > 1):
                wanted, local = pool.wanted, pool.local
                if self.membership.is_complete.is_set():
                    follow_callers(pool, pools, cluster.living, cluster.leaving, time.monotonic())
                has_changed |= local != pool.local
                if wanted != pool.wanted:
                    self._reconcile(pool)
        return has_changed

    async def adopted(self) -> None:
        """Publish the first list of running cells.

        Some pools have one cell on each node, and those cells may have outlived the previous orchestrator. The list must
        include them, or their calls in progress would be cut off.
        """
        if any(pool.node_cells for pool in self.by_name.values()):
            await self.cluster.now()
        self.membership.is_complete.set()
        self._follow_callers()
        await self.membership.publish()

    @handles(OrchestratorClient.keep_at_control)
    async def _keep_at_control(self, cell: str, kind: str) -> None:
        check_sender(cell)
        pool = self.by_name[pool_of(cell)]
        pool.with_sessions = (pool.with_sessions | {kind}) & pool.spec.types.keys()
        self._follow_callers()
        await self.membership.publish()

    @handles(OrchestratorClient.may_read)
    async def _may_read(self, cell: str, secret: str) -> bool:
        specs = {name: pool.spec for name, pool in self.by_name.items()}
        return may_read(secret, specs.get(pool_of(cell)), specs.values())

    @handles(OrchestratorClient.start_cells)
    async def _start_cells(self, run: str) -> None:
        until = time.monotonic() + CELLS_WITHIN_S
        for pool in [
            pool for pool in self.by_name.values() if run in pool.expected and not pool.spec.at_control
        ]:
            kind = pool.spec.node
            has_new_nodes = False
            while run in pool.runs and time.monotonic() < until and not pool.spec.together:
                to_come = [slots for slots in await self._nodes_to_add(kind) or () if slots >= pool.density]
                nodes, starting = self.staying_nodes(), pool.starting()
                coming, room = pool.coming(self.cells_max()), self.spreading.cells_with_room(pool, nodes)
                fit = max(0, self.spreading.cells_to_add(pool, nodes, to_come))
                # There are two ways to get more nodes. If `is_hinted`, AIP asks the autoscaler for the slots of the new cells.
                # The autoscaler ignores a request above its maximum. Otherwise the cells start before their nodes exist, since
                # a cell without a node also makes the autoscaler add nodes.
                is_hinted = coming <= fit and not kind
                # Normally each cell starts after the earlier cells have a node, which spreads them most evenly. While nodes are
                # being added, the cells start together instead. The autoscaler would remove a new node that stayed empty.
                has_new_nodes |= bool(to_come) and room < coming + len(starting)
                placed = max(0, room - len(starting)) if has_new_nodes or not starting else 0
                if more := min(coming, fit if to_come and not is_hinted else placed):
                    pool.grow(more)
                    self._reconcile(pool)
                elif not (starting and (to_come or room)) and not (to_come and coming and fit):
                    break
                await asyncio.sleep(LOOK_EVERY_S)
        await self.membership.publish()

    async def child_changed(self, name: str, living: RunningChild | None) -> None:
        """Publish a new list of running cells if the child that started or exited is a cell or a service's process."""
        for pool in self.by_name.values():
            serves = pool.spec.run and name == run_process(pool.spec.run)
            if serves or name in pool.members or name in self.supervisors[pool.spec.pool].names:
                if living is None:
                    pool.left(name, self.declarations.active.__contains__)
                else:
                    pool.joined(name, living.info["node"], living.info["generation"])
                self._follow_callers()
                if living is not None and not serves:
                    # Types may have been declared while the cell started. If the cell has already exited, the restarted cell
                    # receives the types.
                    with contextlib.suppress(AIPError):
                        await self._send_types(name, pool)
                await self.membership.publish()
                return

    async def wake(self, address: str) -> str:
        """Start a cell for an agent and return "". For a service's agent, return the run that hosts it instead."""
        kind = address.partition("/")[0]
        if is_well_known(kind) and kind not in self._well_known:
            await self._deploy_well_known(project_of(kind))
            return ""
        pool = next((pool for pool in self.by_name.values() if kind in pool.spec.types), None)
        if pool is None:
            raise NotFound(f"no agent type {kind!r} is deployed", hint="see `aip agents list`")
        if pool.spec.run:
            if (order := self.order_on(pool.spec)) is not None:
                raise refusal(order)
            return pool.spec.run
        await self.quotas.check_cell(pool, address)
        if pool.wake(address, time.monotonic()):
            self._reconcile(pool)
        return ""

    @handles(OrchestratorClient.load)
    async def _load(
        self,
        cell: str,
        agents: int,
        turns: int = 0,
        busy: float = 0.0,
        is_accepting: bool = False,
        has_threads: bool = True,
    ) -> int:
        for pool in self.by_name.values():
            if cell in pool.members:
                # An agent can move to another cell while its long turn still runs here. Count that turn as load, or this cell
                # would look empty and be stopped.
                pool.reported(cell, agents or min(turns, 1), busy, is_accepting=is_accepting)
                (pool.out_of_threads.discard if has_threads else pool.out_of_threads.add)(cell)
                if turns:
                    self.mark_used()
        return self.membership.epoch

    def release_agents(self, run: str) -> list[asyncio.Task[None]]:
        """Stop the agents of this run, and the cells that only they used."""
        cells = [cell for pool in self.by_name.values() for cell in pool.members]
        releases = [self.process.task(self._release_run(cell, run)) for cell in cells]
        for pool in self.by_name.values():
            if pool.release(run, time.monotonic(), self.declarations.active.__contains__):
                self._reconcile(pool)
        return releases

    async def _release_run(self, cell: str, run: str) -> None:
        with contextlib.suppress(NotSent, CellLost, AIPError):  # A cell that has ended has no agents.
            await CellClient(self.process.peers, cell).release_run.once(run)

    # Sizes

    async def resize(self, now: float, waiting: Mapping[str, int]) -> None:
        """Start and stop cells as the agents need them, and replace the cells on draining nodes.

        `waiting` maps each run to the number of its calls that are waiting for a model vendor's capacity.
        """
        limit = self.cells_max()
        kinds = {
            pool.spec.node
            for pool in self.by_name.values()
            if not pool.spec.at_control
            and (pool.wanted - pool.members.keys() or pool.cells_needed(limit) > len(pool.serving()))
        }
        addable = {kind: await self._nodes_to_add(kind) for kind in kinds if limit > 1}
        draining, nodes = self._draining(), self.staying_nodes()
        self._make_room(now)
        self.spreading.short.clear()
        self._grow_busy(now)
        # If no type of node declares slots, a reservation that waits for them adds no node.
        lacks_processors = self.cluster.is_guest and not self.cluster.declares_slots
        for pool in self.by_name.values():
            if lacks_processors and pool.unplaced and pool.unplaced["resource"] == SLOTS:
                self.spreading.ask_for_node(pool, nodes)
        is_one_machine = self.cluster.has_room_here and len(nodes) < 2
        if limit > 1:  # Otherwise no pool can use an idle core.
            self._idle_cores.look(now)
        for pool in list(self.by_name.values()):
            pool.waiting = sum(calls for run, calls in waiting.items() if run in pool.runs)
            to_come = addable.get(pool.spec.node, [])
            if to_come is None:  # An unknown autoscaler is tried with one node at a time.
                to_come = [max((pool.density, *node_slots(pool.spec.node, nodes)))]
            cells_max = self.spreading.cells_max(pool, limit, nodes, now, to_come)
            if is_one_machine or pool.spec.at_control:
                cells_max = self._idle_cores.cells_max(pool, cells_max)
            has_changed = pool.resize(now, cells_max) | pool.replace_cells_on(self.cluster.leaving, now)
            if has_changed | (pool.spec.node in addable and self._fit(pool, nodes, to_come)):
                self._reconcile(pool)
        if "" in addable:
            self.spreading.give_way(nodes, addable[""] or ())
        if self._follow_callers() or self._draining() != draining:
            await self.membership.publish()

    def _grow_busy(self, now: float) -> None:
        nodes = self.staying_nodes()
        if self.cluster.has_room_here and len(nodes) < 2:
            return
        # Skip pools whose slots are limited by a quota or paid for. They were granted only enough slots for their number of
        # agents, and none for extra cells.
        pools = [
            pool
            for name, pool in self.by_name.items()
            if pool.busy
            and not (pool.spec.at_control or pool.spec.node or pool.spec.together)
            and len(pool.wanted) < self.cells_max()
            and not self.quotas.limits_slots(project_of_pool(name))
        ]
        for pool in self.spreading.grow_busy(pools, nodes, now):
            self._reconcile(pool)

    async def _nodes_to_add(self, kind: str) -> list[int] | None:
        running = node_slots(kind, self.staying_nodes())
        return await asyncio.to_thread(nodes_to_add, self.process.site.home, running, kind)

    def _fit(self, pool: Pool, nodes: Nodes, to_come: Sequence[int]) -> bool:
        """Stop waiting for the cells that no node has room for, or will have. Return whether the cells to start have changed."""
        if pool.spec.at_control or not nodes or not self.membership.is_complete.is_set():
            return False  # A cell that is still being adopted looks like a starting one.
        was_unplaceable, largest = (
            pool.is_unplaceable,
            max((*node_slots(pool.spec.node, nodes), *to_come), default=0),
        )
        pool.is_unplaceable = not (pool.members or pool.pins) and 0 < largest < pool.density
        has_withdrawn = bool(pool.starting()) and pool.withdraw(
            self.spreading.cells_with_room(pool, nodes, to_come)
        )
        return has_withdrawn or pool.is_unplaceable != was_unplaceable

    def staying_nodes(self) -> dict[str, Mapping[str, Any]]:
        return {name: node for name, node in self.cluster.living.items() if name not in self.cluster.leaving}

    def _draining(self) -> frozenset[str]:
        return frozenset(cell for pool in self.by_name.values() for cell in pool.emptying)

    def _make_room(self, now: float) -> None:
        """End idle cells where other work waits for their slots: within a project's quota, and on nodes of each kind."""
        self.quotas.make_room()
        staying = self.staying_nodes()
        elsewhere = [pool for pool in self.by_name.values() if not pool.spec.at_control]
        for kind in {pool.spec.node for pool in elsewhere} if staying else ():
            slots = node_slots(kind, staying)
            room = sum(slots)
            if not kind and self.spreading.short:  # Leave room for the next cell of a busy or overfull pool.
                room -= max(0, min(self.spreading.short.values()) - room)
            make_room(
                [pool for pool in elsewhere if pool.spec.node == kind],
                room,
                now,
                max(slots, default=math.inf),
            )

    def cells_max(self) -> int:
        """Return the maximum number of cells per pool.

        It is small on a single machine, and 1 in an embedded platform, where cells share a thread.
        """
        if self.process.site.is_embedded:
            return 1
        return max(4, 2 * (os.cpu_count() or 1)) if self.cluster.has_room_here else CHILDREN_MAX


def _ray_options(spec: PoolSpec, slots: int) -> dict[str, Any]:
    """Return the Ray options for a pool's cell. It takes slots on a node unless it runs on the control node."""
    options: dict[str, Any] = {"num_cpus": spec.cpu}
    if not spec.at_control:
        options |= {"resources": {slots_of(spec.node): slots}, "scheduling_strategy": "DEFAULT"}
    if spec.memory_bytes:
        options["memory"] = spec.memory_bytes
    if spec.runtime_env:
        options["runtime_env"] = spec.runtime_env
    return options
