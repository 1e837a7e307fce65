"""One simulated platform from its start to its end, with the faults of its seed.

0 s         the orchestrator starts the shard, the cells and the run
1 s - 5 s   clients send, faults are injected
then        the network is calm, kill orders are lifted; everything that was begun comes to its end
at the end  what the platform promises where nothing fails (`LivenessChecks`), and nothing is left in any cell
"""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import AsyncIterator
from dataclasses import replace
from typing import Any, cast

import msgspec

from aip.agent import type_name
from aip.errors import AIPError
from aip.governance.kill import PLATFORM, KillCheck, KillOrder, KillOrders
from aip.orchestration.machine import run_messages as inp
from aip.orchestration.machine.run_lifecycle import TaskState
from aip.runtime import codec
from aip.runtime.delivery.placement import Membership
from aip.runtime.envelope import Envelope, Kind
from aip.runtime.guard.transitions import Decider, Decision
from aip.runtime.journal.replicated import Replicas, use_replicas
from aip.runtime.ports import CellLost, NotSent
from aip.runtime.state.checkpoint_records import ActivationRecord
from aip.storage.settings import DEFAULT_LIMITS

from .agents import KINDS, WORLD, read_stream, watched
from .clock import OtherClock, VirtualLoop
from .disk import SimulatedDisk
from .invariants import Checker
from .network import CALM, Network, Process
from .processes import POOL, CellProcess, CheckpointShard, Orchestrator, RunProcess, states_of
from .replica_group import MemoryTokens, ReplicatorProcess, SimulatedGroup
from .scenario import BUSY_S, PROFILES, ClientAction, Fault, Scripts, faults_of

# Small enough that a few messages reach every bound.
LIMITS = DEFAULT_LIMITS.but(
    starts_max=3, mailbox_max=4, stalled_max=24, call_timeout_s=6.0, stream_window=4, idle_passivate_s=1.0
)
UP_S = 1.0  # By then everything has come up.
HEARTBEAT_S = 1.0
LOOK_EVERY_S = 0.1
LOSS_KNOWN_S = 0.5  # From the moment that a caller knows of a death to the outcome of its calls there.
SETTLE_S = 60.0  # Longest way to rest: a hand-over that times out, then a deadline, then the run's retries.
DRAIN_S = 4.0  # Every cell knows of it by then, and the turns there are over.
REVIVE_S = 0.3
CLIENTS = 2
PERSON_EVERY_S = 0.5

# Of `LivenessChecks`.
AT_ONCE_S = 0.5
PATIENCE_S = 6.0
# "Within seconds where several chains do": a probe goes out after one, twice if it met a hand-over.
CIRCLE_S = 5.0
BOTH_BUSY_S = 0.5  # By then each chain has reached its first agent, also where that one had to be activated.
PARTS = 21  # Several windows of `LIMITS.stream_window`.
FLOOD = 30
FLOOD_AGAIN = 8  # While the first ones wait: these stand behind them.


def _stalled(process: CellProcess) -> list[Envelope]:
    stalls = process.cell.router.stalls._by_recipient
    return [envelope for stall in stalls.values() for envelope in stall.queue]


class Fence:
    """The kill fence: orders, and a revision that is raised after them."""

    def __init__(self) -> None:
        self.revision = 0
        self.history: list[KillOrder] = []

    def write(self, order: KillOrder) -> None:
        self.history.append(order)
        self.revision += 1

    def orders(self) -> KillOrders:
        orders = KillOrders()
        for order in self.history:
            orders.apply(order)
        return orders


class World:
    def __init__(self, seed: int, loop: VirtualLoop, *, many_clocks: bool = False, replicas: int = 1) -> None:
        self._replicas = replicas
        self._group: SimulatedGroup | None = None
        self._restoring: asyncio.Task[None] | None = None
        self._lost_term = 0
        self.seed = seed
        self._many_clocks = many_clocks  # Each cell of agents is on a node of its own.
        self.loop = loop
        self.profile = PROFILES[seed % len(PROFILES)]
        # The control node is lost in each seed, so no profile may count on a quiet platform.
        if replicas > 1:
            faults, most = (*self.profile.faults, "root", "member"), max(2, self.profile.faults_max)
            self.profile = replace(self.profile, strict=False, faults=faults, faults_max=most)
        self.clock = loop.clock
        self.checker = Checker(loop.time)
        self.checker.strict = self.profile.strict
        self.checker.doubtful = "root" in self.profile.faults
        self.rng = self._stream("world")
        self.network = Network(self._stream("network"), self.profile.conditions, self._broke)
        self.fence = Fence()
        self.types = {type_name(kind): kind for kind in KINDS}
        self.injected: Counter[str] = Counter()
        self.processes: dict[str, Process] = {}
        self.clients: list[CellProcess] = []
        self.scripts = Scripts(self._stream("scripts"), self.rng.randint(5, 8))
        self.plan = self.scripts.plan()
        self.runs_wanted = ["run-r1"] if self.rng.random() < 0.6 and not self.profile.strict else []
        self._disks = {
            name: SimulatedDisk(self._stream(f"disk {name}")) for name in ("root", "shard", "run-r1")
        }
        self._wanted = {f"cell-{POOL}-{n}": 4 for n in range(self.rng.randint(2, 3))}
        self._cells_named = len(self._wanted)
        self._starts = 0
        self._uids = 0
        self._sequences: Counter[str] = Counter()

    def _stream(self, name: str) -> random.Random:
        """A random stream for each part, so that a change in one part does not shift all others."""
        return random.Random(f"{self.seed} {name}")

    def _broke(self, what: str, error: BaseException) -> None:
        self.checker.violate("internal", f"{what}: {type(error).__name__}: {error}")

    def uncaught(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        self.checker.violate("internal", f"{context.get('message')}: {context.get('exception')!r}")

    # Processes --------------------------------------------------------------------------------------------------------

    @property
    def root(self) -> Orchestrator | None:
        return cast(Orchestrator | None, self.living("orchestrator"))

    @property
    def shard(self) -> CheckpointShard | None:
        return cast(CheckpointShard | None, self.living("checkpoint-0"))

    @property
    def last_shard(self) -> CheckpointShard:
        """The living shard, or the last one."""
        return cast(CheckpointShard, self.processes["checkpoint-0"])

    @property
    def run(self) -> RunProcess | None:
        return cast(RunProcess | None, self.living("run-r1"))

    @property
    def cells(self) -> list[CellProcess]:
        return [each for each in self.processes.values() if isinstance(each, CellProcess) and each.alive]

    @property
    def hosts(self) -> list[CellProcess]:
        return [each for each in self.cells if each.hosts]

    def living(self, name: str) -> Process | None:
        process = self.processes.get(name)
        return process if process is not None and process.alive else None

    def is_intent_durable(self, agent: str, key: str) -> bool:
        return self.last_shard.begun_durably(agent, key)

    def start(self, name: str, generation: int) -> Process:
        """Start a process for its supervisor."""
        self.checker.check("alive", self.living(name) is None, f"{name} is started and lives already")
        self.checker.event("process", name, generation)
        process: Process
        if name == "checkpoint-0":
            process = shard = CheckpointShard(generation, self._disk("shard"), self.checker)
            shard.begin()
        elif name.startswith("run-"):
            process = run = RunProcess(
                name, generation, plan=self.plan, disk=self._disk(name), **self._options()
            )
            self._join(run)
            run.begin()
        else:
            options = self._options()
            if self._many_clocks:
                options["clock"] = OtherClock(self.loop, self._stream(f"clock {self._starts}")).time
            process = self._join(CellProcess(name, generation, hosts=True, **options))
        self.processes[name] = process
        return process

    def _disk(self, name: str) -> SimulatedDisk:
        self._disks[name] = self._disks[name].kill()
        return self._disks[name]

    def _options(self) -> dict[str, Any]:
        self._starts += 1
        check = KillCheck(lambda: self.fence.revision, self.fence.orders)
        standing = list(check.standing) == list(self.checker.standing)
        self.checker.check("K4", standing, f"a new process knows {list(check.standing)}")
        return {
            "types": self.types,
            "network": self.network,
            "find": self.living,
            "checker": self.checker,
            "kill_check": check,
            "clock": self.clock,
            "rng": self._stream(f"process {self._starts}"),
            "limits": LIMITS,
        }

    def _join(self, process: CellProcess) -> CellProcess:
        process.task(self._heartbeat(process))
        return process

    async def _heartbeat(self, process: CellProcess) -> None:
        async def membership(target: Process) -> Membership:
            return cast(Orchestrator, target).membership()

        while True:
            try:
                found = await self.network.exchange(process, lambda: self.root, membership)
            except NotSent, CellLost:
                pass
            else:
                self.adopt(process, found)
            await asyncio.sleep(HEARTBEAT_S)

    def adopt(self, process: CellProcess, membership: Membership) -> None:
        """Give a process a membership. Its calls to dead processes must end now (D5)."""
        if not process.alive:
            return
        outs = [
            out
            for name in process.adopt(membership)
            for out in self.checker.out.values()
            if out.caller is process
            and out.served_by
            and out.served_by.name == name
            and not out.served_by.alive
        ]
        if outs:
            self.loop.call_later(LOSS_KNOWN_S, self._known_lost, [out.uid for out in outs])

    def _known_lost(self, uids: list[str]) -> None:
        for uid in uids:
            self.checker.check(
                "D5", uid not in self.checker.out, f"{uid} still waits for a process known to be dead"
            )

    def _start_root(self) -> None:
        if self.root is None and self._restoring is None:
            self._disks["root"] = self._disks["root"].kill()
            root = Orchestrator(
                self, self._disks["root"], self._stream(f"root {self._starts}"), self._lost_term
            )
            self._starts += 1
            self.checker.event("process", root.name, root.generation)
            self.processes[root.name] = root
            root.begin()

    # The course of events ---------------------------------------------------------------------------------------------

    async def live(self) -> None:
        WORLD.set(self)
        faults = faults_of(self.profile, self._stream("storm"))
        if self._replicas > 1:
            self._group = SimulatedGroup(self._stream("group"), self._replicas, lambda *_: None)
            await self._replicate(self._group, MemoryTokens(self._group.rng)).majority()
            faults = sorted(
                [*faults, Fault(UP_S + self.rng.random() * BUSY_S, "disk")], key=lambda one: one.at_s
            )
        self._start_root()
        root = self.root
        assert root is not None
        root.want(self._wanted)
        for number in range(CLIENTS):
            client = CellProcess(f"client-{number}", 1, hosts=False, **self._options())
            self.processes[client.name] = self._join(client)
            self.clients.append(client)
        watching = asyncio.ensure_future(self._look())
        actions = self.rng.randint(10, 24)
        work = [asyncio.ensure_future(self._run_client(client, actions)) for client in self.clients]
        await self._inject(faults)
        if self._restoring is not None:
            await self._restoring
        self._clear()
        _, left = await asyncio.wait(work, timeout=SETTLE_S)
        self.checker.check("D1", not left, f"calls of clients do not end: {list(self.checker.out)}")
        await self.rest("live", "the platform does not heal", self._unhealed)
        await self.rest("R1", "the run does not end", self._run_is_over)
        await self.rest("leak", "does not come to rest", self.at_rest)

        await self._epilogue()
        await self.rest("leak", "is not empty at the end", self.at_rest)
        self._account()
        watching.cancel()

    async def _epilogue(self) -> None:
        await LivenessChecks(self).run()

    async def _look(self) -> None:
        """Ten times a second, check the bounds, and decide open gates of the run as a person would."""
        while True:
            await asyncio.sleep(LOOK_EVERY_S)
            self._check_bounds()
            run = self.run
            if run is not None and not run.over and self.rng.random() < LOOK_EVERY_S / PERSON_EVERY_S:
                for task in run.machine.run.order:
                    if task.state is TaskState.WAITING:
                        run.driver.submit(
                            inp.Decide(
                                task.name,
                                Decision(self.rng.choice([True, False])),
                                Decider("ada", is_owner=True),
                            )
                        )
                        break

    def _mail_max(self) -> int:
        """A hand-over adds the old cell's mailbox to that of the new one."""
        return 2 * LIMITS.mailbox_max

    def _check_bounds(self) -> None:
        for process in self.hosts:
            for activation in process.cell.host.agents.values():
                size = len(activation.mailbox)
                self.checker.check("O3", size <= self._mail_max(), f"{activation.address} holds {size}")
            # The calls of an agent or a run wait beyond the limit, and their senders with them.
            size = sum(envelope.sender.startswith("client/") for envelope in _stalled(process))
            self.checker.check(
                "O3", size <= LIMITS.stalled_max, f"{size} messages of clients are stalled in {process.name}"
            )

    async def rest(self, row: str, text: str, reached: Any) -> None:
        deadline = self.loop.time() + SETTLE_S
        # Polled: the runtime has no event for having come to rest.
        while (left := reached()) and self.loop.time() < deadline:  # noqa: ASYNC110
            await asyncio.sleep(LOOK_EVERY_S)
        self.checker.check(row, not left, f"{text}: {left}")

    def _unhealed(self) -> list[str]:
        """Processes that are missing, unwanted, or unknown to the orchestrator."""
        root = self.root
        if root is None or self.shard is None:
            return ["no root or no shard"]
        hosts = [host.name for host in self.hosts]
        missing = [name for name in [*self._wanted, *self.runs_wanted] if self.living(name) is None]
        leaving = [name for name in hosts if name not in self._wanted]
        unknown = [name for name in hosts if root.living.get(name) is not self.living(name)]
        behind = [each.name for each in self.cells if each.placement.epoch != root.epoch]
        found = {"missing": missing, "still there": leaving, "unknown": unknown, "behind": behind}
        return [f"{what}: {names}" for what, names in found.items() if names]

    def _run_is_over(self) -> list[str]:
        if not self.runs_wanted:
            return []
        run = self.run
        if run is None:
            return ["no process"]
        if not run.over:
            return [
                f"{task.name} is {task.state}" for task in run.machine.run.order if not task.state.terminal
            ]
        missing = [name for name in self.plan.tasks if name not in run.events_checker.ends]
        return [f"{name} has no end" for name in missing]

    def at_rest(self) -> list[str]:
        late = [f"{uid} has no outcome" for uid in self.checker.out]
        return late or [left for process in self.cells for left in process.residue()]

    def _account(self) -> None:
        """Check that every tell was started, or that its loss was noted, or that it died with a process."""
        lost = [tell for tell in self.checker.tells.values() if tell.sender.alive]
        if not self.injected.keys() & {"cell", "root", "power", "run", "leave", "disk"}:
            noted = self.checker.tells_noted
            self.checker.check(
                "D2",
                len(lost) <= noted,
                f"{len(lost)} tells are gone, {noted} were noted: {[t.uid for t in lost]}",
            )
        for uid in self.checker.out:
            self.checker.violate("D1", f"{uid} has no outcome")

    # Clients ----------------------------------------------------------------------------------------------------------

    def uid(self, prefix: str) -> str:
        self._uids += 1
        return f"{prefix}{self._uids}"

    def request(
        self, client: CellProcess, to: str, capability: str, arguments: Any, kind: Kind, timeout_s: float
    ) -> Envelope:
        self._sequences[client.name] += 1
        return client.cell.request(
            f"client/{client.name}",
            self._sequences[client.name],
            to,
            capability,
            arguments,
            kind=kind,
            timeout_s=timeout_s,
        )

    async def call(
        self, client: CellProcess, to: str, script: list[Any], timeout_s: float, capability: str = "work"
    ) -> str:
        uid = self.uid("c")
        arguments = {"uid": uid} | ({"script": script} if capability == "work" else {})
        envelope = self.request(client, to, capability, arguments, Kind.CALL, timeout_s)

        async def ask() -> Any:
            return codec.decode(await client.cell.dispatch(envelope) or b"\xc0")

        return await watched(self.checker, uid, client, envelope.deadline, ask)

    async def tell(self, client: CellProcess, to: str, script: list[Any]) -> None:
        uid = self.uid("t")
        envelope = self.request(client, to, "work", {"uid": uid, "script": script}, Kind.TELL, 0.0)
        self.checker.tell_sent(uid, client)
        try:
            await client.cell.dispatch_tell(envelope)
        except AIPError as error:
            self.checker.tell_refused(uid, error.code)

    async def stream(self, client: CellProcess, to: str, count: int, take: int, timeout_s: float) -> str:
        uid = self.uid("s")
        envelope = self.request(client, to, "parts", {"uid": uid, "count": count}, Kind.STREAM, timeout_s)

        async def parts() -> AsyncIterator[int]:
            async for part in client.cell.dispatch_stream(envelope):
                yield codec.decode(part)

        async def read() -> str:
            await read_stream(self.checker, uid, parts(), count, take)
            return uid

        return await watched(self.checker, uid, client, envelope.deadline, read)

    async def _run_client(self, client: CellProcess, count: int) -> None:
        await asyncio.sleep(UP_S)
        began = self.loop.time()
        running: list[asyncio.Task[Any]] = []
        for action in self.scripts.actions(count):
            await asyncio.sleep(max(0.0, began + action.at_s - self.loop.time()))
            running.append(asyncio.ensure_future(self._act(client, action)))
        if running:
            await asyncio.wait(running)

    async def _act(self, client: CellProcess, action: ClientAction) -> None:
        work: Any
        match action.kind:
            case "call":
                work = self.call(client, action.to, action.script, action.timeout_s)
            case "compute":
                work = self.call(client, action.to, [], action.timeout_s, "compute")
            case "tell":
                work = self.tell(client, action.to, action.script)
            case _:
                work = self.stream(client, action.to, action.count, action.take, action.timeout_s)
        task = asyncio.ensure_future(work)
        if action.patience_s is not None and action.kind != "tell":
            await asyncio.wait([task], timeout=action.patience_s)
            task.cancel()
        await asyncio.wait([task])
        if not task.cancelled() and (error := task.exception()) is not None:
            self._broke(f"{action.kind} to {action.to}", error)

    # Faults -----------------------------------------------------------------------------------------------------------

    async def _inject(self, faults: list[Fault]) -> None:
        began = self.loop.time()
        for fault in faults:
            await asyncio.sleep(max(0.0, began + fault.at_s - self.loop.time()))
            self.injected[fault.kind] += 1
            self.checker.event("fault", fault.kind)
            getattr(self, f"_fault_{fault.kind}")()
        await asyncio.sleep(max(0.0, began + UP_S + BUSY_S - self.loop.time()))

    def _clear(self) -> None:
        self.network.conditions = CALM
        for target in list(self.checker.standing):
            self._order(target, lifted=True)
        self._start_root()
        self._want()
        self.checker.event("clear")

    def _fault_cell(self) -> None:
        if self.hosts:
            self.rng.choice(self.hosts).crash()

    def _fault_shard(self) -> None:
        if self.shard is not None:
            self.shard.crash()

    def _fault_run(self) -> None:
        if self.run is not None:
            self.run.crash()

    def _fault_root(self) -> None:
        if self.root is not None:
            self.root.crash()
            self.loop.call_later(REVIVE_S * (0.2 + 3 * self.rng.random()), self._start_root)

    def _fault_supervisor(self) -> None:
        if self.root is not None:
            self.root.restart_supervisor(self.rng.choice([POOL, "state", "runs"]))

    def _fault_power(self) -> None:
        """End every process on the machine, and lose what was not synced to disk."""
        if self._restoring is not None:
            return
        promised = self._end_processes()
        self._disks = {name: disk.power_cut() for name, disk in self._disks.items()}
        if self._group is not None:
            self._replicate(self._group, cast(ReplicatorProcess, self.processes["replicator"]).tokens)
        self._begin_again(promised)

    def _fault_disk(self) -> None:
        """Lose the control node with its disk and its member, and restore the home from the others."""

        async def restore(group: SimulatedGroup, promised: int) -> None:
            restored, tokens = await group.restore()
            self._disks = {name: restored[name] for name in self._disks}
            self._replicate(group, tokens)
            self._restoring = None
            self._begin_again(promised)

        assert self._group is not None
        self._lost_term = self.processes["orchestrator"].generation
        self._group.destroy(min(self._group.folders))
        self._restoring = asyncio.ensure_future(restore(self._group, self._end_processes()))

    def _fault_member(self) -> None:
        assert self._group is not None
        member = self.rng.choice(list(self._group.folders))
        self._group.stop(member)
        self.loop.call_later(REVIVE_S, self._group.start, member)

    def _replicate(self, group: SimulatedGroup, tokens: MemoryTokens) -> Replicas:
        process = self.processes["replicator"] = ReplicatorProcess(group, self._disks, tokens)
        use_replicas(process.replicas)
        return process.replicas

    def _end_processes(self) -> int:
        """End all but the clients. Returns the last record that the shard has called durable."""
        shard = self.shard
        promised = shard.durable_index if shard is not None else 0
        for process in list(self.processes.values()):
            if process not in self.clients:  # Clients are on another machine.
                process.crash()
        return promised

    def _begin_again(self, promised: int) -> None:
        left = CheckpointShard(0, self._disks["shard"].kill(), self.checker)
        left.alive = False
        self.checker.check(
            "A5", left.last_index >= promised, f"{promised} records were synced, {left.last_index} left"
        )
        incarnations = {
            r.agent: r.incarnation for r in left.records.values() if isinstance(r, ActivationRecord)
        }
        states = {agent: msgspec.msgpack.decode(state) for agent, state in states_of(left.records).items()}
        self.checker.power_cut(incarnations, states)
        self.loop.call_later(REVIVE_S, self._start_root)

    def _want(self) -> None:
        if self.root is not None:
            self.root.want(self._wanted)

    def _fault_join(self) -> None:
        if len(self._wanted) < 5:
            self._wanted[f"cell-{POOL}-{self._cells_named}"] = 4
            self._cells_named += 1
            self._want()

    def _fault_slots(self) -> None:
        self._wanted = {name: self.rng.randint(1, 8) if slots else 0 for name, slots in self._wanted.items()}
        self._want()

    def _fault_drain(self) -> None:
        able = [name for name, slots in self._wanted.items() if slots]
        if len(able) > 1:
            self._wanted[self.rng.choice(able)] = 0
            self._want()

    def _fault_leave(self) -> None:
        """Remove a cell, drained or not."""
        able = [name for name, slots in self._wanted.items() if slots]
        if len(able) > 2:
            name = self.rng.choice(able)
            self._unpin(name)
            self._wanted[name] = 0
            self._want()
            # A cell that is drained first is empty; one that leaves at once answers its waiting mail with errors.
            self.loop.call_later(DRAIN_S if self.profile.strict else 0.0, self._remove, name)

    def _drain_and_remove(self, name: str) -> None:
        """Drain a cell, and remove it once it is empty, as the orchestrator does by its heartbeats."""

        def remove_if_empty() -> None:
            if any(one.name == name and (one.cell.host.agents or one.cell.host.turns) for one in self.hosts):
                self.loop.call_later(LOOK_EVERY_S / 10, remove_if_empty)
            else:
                self._remove(name)

        self._wanted[name] = 0
        self._want()
        self.loop.call_later(LOOK_EVERY_S, remove_if_empty)

    def _remove(self, name: str) -> None:
        if self._wanted.pop(name, None) is not None:
            self._want()

    def _unpin(self, cell: str) -> None:
        if self.root is not None:
            self.root.pins = {agent: where for agent, where in self.root.pins.items() if where != cell}

    def _fault_pin(self) -> None:
        root = self.root
        if root is not None:
            agent = self.rng.choice(self.scripts.agents)
            if root.pins.pop(agent, None) is None and root.living:
                root.pins[agent] = self.rng.choice([name for name, slots in self._wanted.items() if slots])
            root.publish()

    def _order(self, target: str, *, lifted: bool = False) -> None:
        self.fence.write(KillOrder(target, self.clock(), "ada", "simulated", lifted))
        if lifted:
            self.checker.standing.pop(target, None)
        else:
            self.checker.standing[target] = None
        self.checker.event("lift" if lifted else "kill", target)

    def _fault_kill(self) -> None:
        agent = self.rng.choice(self.scripts.agents)
        self._order(self.rng.choice([agent, agent, agent, "open", "run/r1", "client/client-0", PLATFORM]))

    def _fault_lift(self) -> None:
        if self.checker.standing:
            self._order(next(iter(self.checker.standing)), lifted=True)


class LivenessChecks:
    """Guarantees of every agent once nothing fails any more (live, D3, O3, O4, O5)."""

    def __init__(self, world: World) -> None:
        self._world = world
        self._checker = world.checker
        self._one, self._other = world.clients

    async def run(self) -> None:
        self._checker.event("epilogue")
        for agent in self._world.scripts.agents:
            code = await self._world.call(self._other, agent, [], PATIENCE_S)
            self._checker.check(
                "live", code == "ok", f"{agent} answers {code} after the conditions has cleared"
            )
        await self._stream()
        await self._cancel()
        await self._circle()
        await self._flood()

    async def _stream(self) -> None:
        for agent in ("subject/0", "open/0"):
            code = await self._world.stream(self._one, agent, PARTS, PARTS + 1, PATIENCE_S)
            self._checker.check("D3", code == "ok", f"a stream of {agent} ended in {code}")

    async def _cancel(self) -> None:
        """A caller that cancels frees the agent for the next one."""
        call = asyncio.ensure_future(self._world.call(self._one, "subject/1", [["sleep", 5.0]], PATIENCE_S))
        await asyncio.sleep(0.1)
        call.cancel()
        await asyncio.wait([call])
        began = self._world.loop.time()
        code = await self._world.call(self._other, "subject/1", [], PATIENCE_S)
        took_s = self._world.loop.time() - began
        self._checker.check(
            "O5", code == "ok" and took_s < AT_ONCE_S, f"after a cancellation: {code}, {took_s:.2f} s"
        )

    async def _circle(self) -> None:
        """Two chains that wait for each other, and one that closes on itself."""
        before = self._checker.outcomes["undelivered.deadlock"]
        began = self._world.loop.time()

        def towards(other: str) -> list[list[object]]:
            return [["sleep", BOTH_BUSY_S], ["call", other, [], 30.0]]

        await asyncio.gather(
            self._world.call(self._one, "subject/0", towards("subject/1"), 30.0),
            self._world.call(self._other, "subject/1", towards("subject/0"), 30.0),
        )
        took_s = self._world.loop.time() - began
        self._checker.check("O4", took_s < CIRCLE_S, f"two chains in a circle took {took_s:.1f} s")
        found = self._checker.outcomes["undelivered.deadlock"] - before
        self._checker.check("O4", found >= 1, "a circle of two chains ended, but nobody was told")
        await self._world.rest("leak", "is busy after a circle", self._world.at_rest)
        began = self._world.loop.time()
        inner: list[list[object]] = [["call", "subject/0", [], 30.0]]
        await self._world.call(self._one, "subject/0", [["call", "subject/1", inner, 30.0]], 30.0)
        found = self._checker.outcomes["undelivered.deadlock"] - before - found
        took_s = self._world.loop.time() - began
        self._checker.check(
            "O4", found == 1 and took_s < AT_ONCE_S, f"one chain: {found} told after {took_s:.2f} s"
        )

    async def _flood(self) -> None:
        """A slow agent with far more mail than room: its senders wait, its neighbours do not, and nothing is lost."""
        world = self._world
        slow = [["sleep", 0.02]]
        calls = [asyncio.ensure_future(world.call(self._one, "subject/0", slow, 20.0)) for _ in range(FLOOD)]
        await asyncio.sleep(0.1)
        for agent in world.scripts.agents[1:]:
            began = world.loop.time()
            code = await world.call(self._one, agent, [], PATIENCE_S)
            took_s = world.loop.time() - began
            good = code == "ok" and took_s < AT_ONCE_S
            self._checker.check("O3", good, f"{agent} beside a flooded neighbour: {code}, {took_s:.2f} s")
        calls += [
            asyncio.ensure_future(world.call(self._one, "subject/0", slow, 20.0)) for _ in range(FLOOD_AGAIN)
        ]
        codes = await asyncio.gather(*calls)
        wrong = [code for code in codes if code not in ("ok", "undelivered.mailbox_full")]
        self._checker.check("O3", not wrong and "ok" in codes, f"senders to a full mailbox were told {wrong}")
